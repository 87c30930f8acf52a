"""A message that a worker holds under a lease."""

import math
import threading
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
        """The message's content: a `str` for text, `bytes` for binary data and
        protobuf, or else the parsed JSON.
        """
        self.group: str = message["group"]
        """The group to which the message was published."""
        self.user: str | None = message.get("fromUserId")
        """The user id of the client that published the message. It is `None` if a
        server or an anonymous client published the message.
        """
        self.metadata: dict[str, str] = message.get("metadata", {})
        """The keys and values that the publisher sent with the message."""
        self.message_id: str | None = self.metadata.get(MESSAGE_ID_KEY)
        """The publisher's `Message.message_id`, or `None` if the message has no id."""
        self.attempt: int = message["delivery"]["attempt"]
        """The number of this attempt. The first attempt is 1."""
        self.key: str = message["delivery"]["id"].rpartition(".")[0]
        """The job's idempotency key, in the form `EPOCH.SERIAL.PART`.

        The key is the same in each attempt, and no other message has it. Store the key
        with your results to recognize a job that you have already done.
        """
        self.position: str | None = message.get("position")
        """The message's bookmark in its group's history, in the form
        `EPOCH.REVISION.PART`.

        To get exactly the group's later messages, pass the position to
        `Hub.history_after`, or as a client's `rewind`. The position is `None` if the
        job was replayed, or if it was published before the hub's data was restored or
        repaired.
        """


class AsyncJob(JobFields):
    """One message from a job queue (subscription), which `AsyncHub.work` passes to your
    handler.

    The worker completes the job when your handler returns, and abandons the job if the
    handler raises an exception. To *settle* the job yourself, which means to report its
    outcome, call one of the job's methods as the handler's last step.

    Call at most one of the methods. They raise `RuntimeError` if the job is already
    settled, and `LeaseLost` if this worker no longer holds the job.

    ```python
    from oncewire_client import AsyncJob, Message

    async def send_invoice(job: AsyncJob) -> None:
        await job.complete(Message("invoices.sent", job.data))

    await hub.work("invoices", send_invoice)
    ```
    """

    # pdoc omits what a class only inherits from a private class.
    data: Any
    group: str
    user: str | None
    metadata: dict[str, str]
    message_id: str | None
    attempt: int
    key: str
    position: str | None

    def __init__(self, message: Mapping[str, Any], lease: Lease, rest: Rest) -> None:
        """@private"""
        super().__init__(message)
        self._subscription: str = message["delivery"]["subscription"]
        self._lease = lease
        self._rest = rest

    async def complete(self, *outputs: Message) -> None:
        """Marks the job as done, and publishes up to 100 messages as its result.

        Both happen in one transaction: either the job is completed and all `outputs`
        are published, or nothing happens.

        ```python
        from oncewire_client import Message

        await job.complete(Message("invoices.sent", {"order": job.data["id"]}))
        ```
        """
        await self._settle(":transaction", self._lease.completion(outputs))

    async def abandon(
        self, reason: str | None = None, *, delay_seconds: float | None = None
    ) -> None:
        """Reports that this attempt has failed, so that the job is retried later.

        The gateway delivers the job again after `delay_seconds`, rounded up to whole
        seconds. By default, the gateway waits for the queue's
        `SubscriptionSettings.backoff_seconds`. If this was the job's last attempt, the
        job becomes a dead letter instead.

        `reason` explains the failure to operators, and is cut off after 1,024 bytes.

        ```python
        await job.abandon("The mail server is down", delay_seconds=60)
        ```
        """
        body = self._lease.settlement("abandon", reason, delay_seconds)
        await self._settle(self._lease.path, body)

    async def release(
        self, reason: str | None = None, *, delay_seconds: float | None = None
    ) -> None:
        """Gives the job back without using up an attempt, for example when an API that
        you call answers 429 (Too Many Requests).

        The gateway delivers the job again after `delay_seconds`, rounded up to whole
        seconds. The delay is 1 second by default, and at most 12 hours. `reason` is a
        note for operators, as in `abandon`.

        ```python
        await job.release("Rate limit reached", delay_seconds=30)
        ```
        """
        body = self._lease.settlement("release", reason, delay_seconds)
        await self._settle(self._lease.path, body)

    async def dead_letter(self, reason: str | None = None) -> None:
        """Gives up on the job, because another attempt would not help.

        The job becomes a *dead letter*, which no worker gets until you call
        `Hub.replay`. `reason` is a note for operators, as in `abandon`.

        ```python
        await job.dead_letter("The order has no address")
        ```
        """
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
        """Sends the job's answer to a group piece by piece, and completes the job.

        The arguments are those of `Hub.stream`, except that the default `stream_id` is
        `SUBSCRIPTION.KEY`: the queue's name and the job's `key`. Even if the job has
        several attempts, at most one of its streams ends as complete.

        Returns `True` if the stream is complete, and `False` if it was cancelled. In
        both cases, the job is settled. If your iterator raises an exception, this call
        raises it too, and the worker abandons the job. Your iterator may also call
        `release`, `abandon` or `dead_letter`, and the result is then `False`.

        In `Hub.work`, cancelling the stream also sets `Job.cancelled`, which a blocking
        iterator can check while it waits.

        To publish a result too, call `Hub.publish` last in your iterator, with
        `message_id=job.key`. If the job runs again with a different result, that call
        raises `PayloadMismatch`, which fails the attempt unless you catch it.

        ```python
        words = (f"{word} " for word in job.data["text"].split())
        await job.stream("answers", words, stream_id=job.data["id"])
        ```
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
    """One message from a job queue (subscription), which `Hub.work` passes to your
    handler.

    The worker completes the job when your handler returns, and abandons the job if the
    handler raises an exception. To *settle* the job yourself, which means to report its
    outcome, call one of the job's methods as the handler's last step.

    Call at most one of the methods. They raise `RuntimeError` if the job is already
    settled, and `LeaseLost` if this worker no longer holds the job.

    ```python
    from oncewire_client import Job, Message

    def send_invoice(job: Job) -> None:
        job.complete(Message("invoices.sent", job.data))

    hub.work("invoices", send_invoice)
    ```
    """

    # pdoc omits what a class only inherits from a private class.
    data: Any
    group: str
    user: str | None
    metadata: dict[str, str]
    message_id: str | None
    attempt: int
    key: str
    position: str | None

    def __init__(self, message: Mapping[str, Any], lease: Lease, rest: Rest) -> None:
        """@private"""
        super().__init__(message)
        self._async = AsyncJob(message, lease, rest)
        self.cancelled: threading.Event = lease.cancelled
        """An event that is set when the worker takes the job away from your handler, or
        when the job's stream is cancelled.

        Python can't cancel a thread, so check `job.cancelled.is_set()` regularly during
        long work.
        """

    complete = blocking(AsyncJob.complete)
    abandon = blocking(AsyncJob.abandon)
    release = blocking(AsyncJob.release)
    dead_letter = blocking(AsyncJob.dead_letter)
    stream = blocking(AsyncJob.stream)
