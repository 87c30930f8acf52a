"""A message that a worker holds under a lease."""

import math
from collections.abc import Mapping
from typing import Any

from .._message import MESSAGE_ID_KEY, Message, decode_data
from .._threads import blocking
from .lease import Lease
from .rest import Rest
from .stream import StreamWriter
from .stream_feeder import Source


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
        self.position: str | None = message.get("position")
        """`EPOCH.REVISION.PART`, from which a client can rewind to get exactly the group's later messages.

        It is None if the job was replayed, or published before a restore or a repair.
        """


class AsyncJob(JobFields):
    """The argument of a handler. Each method settles the job, so call at most one.

    They raise LeaseLost if the lease has ended, and RuntimeError if the job is already
    settled.
    """

    def __init__(self, message: Mapping[str, Any], lease: Lease, rest: Rest) -> None:
        super().__init__(message)
        self._subscription: str = message["delivery"]["subscription"]
        self._lease = lease
        self._rest = rest

    async def complete(self, *outputs: Message) -> None:
        """Completes the job and publishes up to 100 outputs, all or nothing."""
        await self._settle(":transaction", self._lease.completion(outputs))

    async def abandon(
        self, reason: str | None = None, *, delay_seconds: float | None = None
    ) -> None:
        """Gives the job back, for another attempt after the delay or the subscription's
        backoff.
        """
        body = self._lease.settlement("abandon", reason, delay_seconds)
        await self._settle(self._lease.path, body)

    async def release(
        self, reason: str | None = None, *, delay_seconds: float | None = None
    ) -> None:
        """Gives the job back without using up an attempt, for example when a provider
        answers 429. The delay is 1 second by default, and up to 12 hours.
        """
        body = self._lease.settlement("release", reason, delay_seconds)
        await self._settle(self._lease.path, body)

    async def dead_letter(self, reason: str | None = None) -> None:
        """Makes the job a dead letter, because another attempt would not help."""
        body = self._lease.settlement("deadLetter", reason)
        await self._settle(self._lease.path, body)

    async def stream(
        self,
        group: str,
        chunks: Source,
        *,
        stream_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> bool:
        """Writes the job's answer, as the hub's `stream` does. At most one stream of a
        job ends complete.

        The job is settled if this returns: with True for a complete stream, or with
        False for a cancelled one. If the iterator raises, the job is abandoned. The
        iterator may also call `release`, `abandon` or `dead_letter`, and then the
        result is False. The default `stream_id` is `SUBSCRIPTION.KEY`.
        """
        if stream_id is None:
            stream_id = f"{self._subscription}.{self.key}"
        writer = StreamWriter(self._rest, group, stream_id, metadata, self._lease)
        return await writer.write(chunks)

    async def _settle(self, path: str, body: dict[str, Any]) -> None:
        self._lease.raise_if_taken()
        with self._lease.settling():
            # A lease outlasts any outage of the gateway.
            await self._rest.send(
                "POST",
                path,
                body,
                retry_seconds=math.inf,
                give_up=self._lease.is_revoked,
            )


class Job(JobFields):
    """The blocking form of `AsyncJob`."""

    def __init__(self, message: Mapping[str, Any], lease: Lease, rest: Rest) -> None:
        super().__init__(message)
        self._async = AsyncJob(message, lease, rest)
        self.cancelled = lease.cancelled
        """A `threading.Event`. It is set when the job is taken from the handler, or its stream is cancelled."""

    complete = blocking(AsyncJob.complete)
    abandon = blocking(AsyncJob.abandon)
    release = blocking(AsyncJob.release)
    dead_letter = blocking(AsyncJob.dead_letter)
    stream = blocking(AsyncJob.stream)
