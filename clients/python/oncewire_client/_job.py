"""A message that a worker holds under a lease."""

import asyncio
import contextlib
import enum
import math
import threading
from collections.abc import Iterator, Mapping
from typing import Any

from ._errors import STALE_CODE, LeaseLost, Refused
from ._message import MESSAGE_ID_KEY, Message, decode_data, encode_message
from ._rest import RESPONSE_SECONDS_MAX, Rest, segment
from ._stream import Chunks, StreamWriter

# The gateway refuses a longer reason.
REASON_BYTES_MAX = 1024
RENEWALS_PER_LEASE = 3


class State(enum.Enum):
    """The state of a lease.

    HELD <--> SETTLING --> SETTLED
      |          |
      `--> LOST <'

    SETTLING lasts for a request, or for a whole stream. If that fails without ending
    the lease, the job is HELD again.
    """

    HELD = enum.auto()
    SETTLING = enum.auto()
    SETTLED = enum.auto()
    LOST = enum.auto()


class Lease:
    """Renews and settles one delivery. It retries without a limit, because a lease
    outlasts an outage of the gateway.
    """

    def __init__(self, rest: Rest, delivery: Mapping[str, Any]) -> None:
        self.rest = rest
        self.fields = {
            "subscription": delivery["subscription"],
            "delivery": delivery["id"],
        }
        self.state = State.HELD
        self.cancelled = threading.Event()
        # True if the failure of the job's stream has abandoned it.
        self.is_aborted = False
        self._seconds: int = delivery["waitSeconds"]
        self._path = f"subscriptions/{segment(delivery['subscription'])}/:settle"

    async def renew_until_lost(self) -> None:
        interval = self._seconds / RENEWALS_PER_LEASE
        # A renewal that gets no response must be repeated while the lease lasts.
        timeout = min(max(interval, 1), RESPONSE_SECONDS_MAX)
        body = {**self.fields, "outcome": "renew"}
        while self.state is not State.LOST:
            await asyncio.sleep(interval)
            if self.state is State.SETTLED:
                continue
            try:
                await self.rest.send(
                    "POST",
                    self._path,
                    body,
                    may_repeat=True,
                    retry_seconds=math.inf,
                    response_seconds=timeout,
                )
            except Refused as error:
                # During a settlement, the lease may have ended by that very settlement.
                # Only its response can tell.
                if error.code is not None and self.state is State.HELD:
                    self.lose()

    @contextlib.contextmanager
    def settling(self) -> Iterator[None]:
        """Wraps the requests that settle the job. The job is settled if the block ends
        without an exception.
        """
        self.raise_if_lost()
        if self.state is not State.HELD:
            raise RuntimeError(
                "a job is settled once, and its stream settles it too: publish a result before the iterator ends"
            )
        self.state = State.SETTLING
        try:
            yield
        except LeaseLost:
            self.lose()
            raise
        else:
            self.state = State.SETTLED
        finally:
            if self.state is State.SETTLING:
                self.state = State.HELD

    async def settle(
        self, outcome: str, reason: str | None = None, delay_seconds: int | None = None
    ) -> None:
        body = {**self.fields, "outcome": outcome}
        if reason:
            body["reason"] = reason.encode(errors="replace")[:REASON_BYTES_MAX].decode(
                errors="ignore"
            )
        if delay_seconds is not None:
            body["delaySeconds"] = delay_seconds
        await self.rest.send("POST", self._path, body, retry_seconds=math.inf)

    def raise_if_lost(self) -> None:
        if self.state is State.LOST:
            raise LeaseLost(
                409, {"code": STALE_CODE, "message": "The lease has ended."}
            )

    def lose(self) -> None:
        self.state = State.LOST
        self.cancelled.set()


class JobFields:
    """The attributes that `Job` and `AsyncJob` share."""

    def __init__(self, message: Mapping[str, Any]) -> None:
        self.data: Any = decode_data(message)
        """A `str` for text, `bytes` for binary and protobuf, or else the parsed JSON."""
        self.group: str = message["group"]
        self.user: str | None = message.get("fromUserId")
        """The user of the client that sent it. It is None for a server's message."""
        self.metadata: dict[str, str] = message.get("metadata", {})
        self.message_id: str | None = self.metadata.get(MESSAGE_ID_KEY)
        self.attempt: int = message["delivery"]["attempt"]
        """The number of this attempt, from 1."""
        self.key: str = message["delivery"]["id"].rpartition(".")[0]
        """The idempotency key, `EPOCH.SERIAL.PART`. It is the same in each attempt, and no other message has it."""


class AsyncJob(JobFields):
    """The argument of a handler. Each method settles the job, so call at most one.

    They raise LeaseLost if the lease has ended, and RuntimeError if the job is already
    settled.
    """

    def __init__(self, message: Mapping[str, Any], lease: Lease) -> None:
        super().__init__(message)
        self._message = message
        self._lease = lease

    async def complete(self, *outputs: Message) -> None:
        """Completes the job and publishes up to 100 outputs, all or nothing."""
        body = {
            "messages": [encode_message(output) for output in outputs],
            "settle": [{**self._lease.fields, "outcome": "complete"}],
        }
        with self._lease.settling():
            await self._lease.rest.send(
                "POST", ":transaction", body, retry_seconds=math.inf
            )

    async def abandon(
        self, reason: str | None = None, *, delay_seconds: int | None = None
    ) -> None:
        """Gives the job back, for another attempt after the delay or the subscription's
        backoff.
        """
        with self._lease.settling():
            await self._lease.settle("abandon", reason, delay_seconds)

    async def dead_letter(self, reason: str | None = None) -> None:
        """Makes the job a dead letter, because another attempt would not help."""
        with self._lease.settling():
            await self._lease.settle("deadLetter", reason)

    async def stream(
        self,
        group: str,
        chunks: Chunks,
        *,
        stream_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> bool:
        """Writes the job's answer, as the hub's `stream` does. At most one stream of a
        job ends complete.

        The job is completed if this returns: with True for a complete stream, or with
        False for a cancelled one. If the iterator raises, the job is abandoned. The
        default `stream_id` is the job's `key`.
        """
        writer = StreamWriter(
            self._lease.rest,
            group,
            self.key if stream_id is None else stream_id,
            self._lease,
        )
        try:
            with self._lease.settling():
                return await writer.write(chunks, metadata)
        finally:
            if self._lease.is_aborted:
                self._lease.state = State.SETTLED
