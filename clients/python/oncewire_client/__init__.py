"""Oncewire's client for back ends and workers. Start with `Hub`, or with `AsyncHub`
under asyncio.
"""

from ._blocking import Hub
from ._errors import (
    Compacted,
    LeaseLost,
    NotFound,
    OncewireError,
    OutcomeUnknown,
    PayloadMismatch,
    Refused,
    StreamEnded,
    Unauthorized,
    Unavailable,
    WorkerStuck,
)
from ._hub import AsyncHub, SubscriptionSettings
from ._job import AsyncJob, Job
from ._message import Message, stream_texts

__all__ = [
    "AsyncHub",
    "AsyncJob",
    "Compacted",
    "Hub",
    "Job",
    "LeaseLost",
    "Message",
    "NotFound",
    "OncewireError",
    "OutcomeUnknown",
    "PayloadMismatch",
    "Refused",
    "StreamEnded",
    "SubscriptionSettings",
    "Unauthorized",
    "Unavailable",
    "WorkerStuck",
    "stream_texts",
]
