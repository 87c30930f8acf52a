"""Oncewire's client for back ends and workers. Start with `Hub`, or with `AsyncHub`
under asyncio. A program without the access key uses `Client` or `AsyncClient`.
"""

from ._client.api import AsyncClient, AsyncFailedMessage, Client, FailedMessage
from ._client.reader import AsyncReader, AsyncReceivedMessage, Reader, ReceivedMessage
from ._errors import (
    AccessDenied,
    Closed,
    Compacted,
    LeaseLost,
    NotFound,
    OncewireError,
    OutcomeUnknown,
    PayloadMismatch,
    QueueFull,
    Refused,
    StoreError,
    StreamEnded,
    Unauthorized,
    Unavailable,
    WorkerStuck,
)
from ._hub.api import AsyncHub, Hub
from ._hub.job import AsyncJob, Job
from ._hub.operations import SubscriptionSettings
from ._message import Message, stream_texts

__all__ = [
    "AccessDenied",
    "AsyncClient",
    "AsyncFailedMessage",
    "AsyncHub",
    "AsyncJob",
    "AsyncReader",
    "AsyncReceivedMessage",
    "Client",
    "Closed",
    "Compacted",
    "FailedMessage",
    "Hub",
    "Job",
    "LeaseLost",
    "Message",
    "NotFound",
    "OncewireError",
    "OutcomeUnknown",
    "PayloadMismatch",
    "QueueFull",
    "Reader",
    "ReceivedMessage",
    "Refused",
    "StoreError",
    "StreamEnded",
    "SubscriptionSettings",
    "Unauthorized",
    "Unavailable",
    "WorkerStuck",
    "stream_texts",
]
