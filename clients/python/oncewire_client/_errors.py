"""The errors. Each one tells whether the request may have taken effect."""

from typing import Any

STALE_CODE = "Error.Delivery.Stale"
# The gateway has no API at this URL, which says nothing about the request's target.
UNKNOWN_PATH_CODE = "Error.Path.Unknown"
# Other servers have error codes too, but not of this form.
CODE_PREFIXES = ("Error.", "Warning.", "Info.")


class OncewireError(Exception):
    """The base class of all errors that come from the gateway, the network or a worker.

    When a call fails, the error's class says whether the call has taken effect:

    | Error | Has the call taken effect? |
    |---|---|
    | `Refused` | No, and a retry would not help. |
    | `Unavailable` | No. You can safely call again. |
    | `OutcomeUnknown` | Perhaps, and it may still take effect later. |

    An argument that this package itself finds invalid raises `TypeError` or
    `ValueError` instead.

    ```python
    from oncewire_client import OncewireError

    try:
        hub.publish("lobby", "Hello")
    except OncewireError as error:
        print("The call has failed:", error)
    ```
    """


class Unavailable(OncewireError):
    """The gateway was unreachable or busy for all of `retry_seconds`.

    The call has changed nothing, so you can safely call again. The gateway is also busy
    if the message would go to a job queue (subscription) that is full.

    ```python
    from oncewire_client import Unavailable

    try:
        hub.publish("orders", {"id": 17})
    except Unavailable:
        print("The order was not published. Please try again later.")
    ```
    """


class OutcomeUnknown(OncewireError):
    """The request was sent, but the library could not find out what became of it.

    Usually, the gateway did not answer any retry in time. The request may have taken
    effect, or may still take effect later. Publish a message again only if it has a
    `Message.message_id`. The id prevents a duplicate only while the hub remembers it:
    by default for 5 minutes (the gateway's setting `message_id_window_seconds`).

    ```python
    from oncewire_client import OutcomeUnknown

    try:
        hub.publish("orders", {"id": 17}, message_id="order-17")
    except OutcomeUnknown:
        hub.publish("orders", {"id": 17}, message_id="order-17")
    ```
    """

    def __str__(self) -> str:
        return (
            f"{super().__str__().removesuffix('.')}. Send a message again only if it "
            "has a message_id, which the hub remembers for 5 minutes by default "
            "(message_id_window_seconds)."
        )


class PublishManyError(OncewireError):
    """`Hub.publish_many` has stopped before the end of your messages.

    The first `published` messages are published, and the next `unknown` messages may
    be. No later message is published. `__cause__` has the error that stopped the call,
    such as `Refused`, `OutcomeUnknown`, or an exception of your iterator.

    ```python
    from oncewire_client import Message, PublishManyError

    messages = [Message("orders", {"id": number}) for number in range(500)]
    try:
        hub.publish_many(messages)
    except PublishManyError as error:
        not_published = messages[error.published + error.unknown :]
    ```
    """

    def __init__(self, published: int, unknown: int, reason: str) -> None:
        """@private"""
        super().__init__(published, unknown, reason)
        self.published: int = published
        """How many messages are published, counted from the first. That includes each
        message whose `Message.message_id` the hub already knew.
        """
        self.unknown: int = unknown
        """How many of the next messages may or may not be published."""
        self._reason = reason

    def __str__(self) -> str:
        return (
            f"{self.published} messages are published, and the next {self.unknown} have"
            f" an unknown outcome. {self._reason}"
        )


class AccessDenied(OncewireError):
    """A `Client` or `AsyncClient` has stopped, because it may no longer connect.

    This happens in three cases:

    - Your `get_url` function has raised this error.
    - You gave the client a fixed URL, and the gateway has refused that URL.
    - The URL, or your `connect` webhook, specifies a different hub or user from the one
      in the client's store.

    The queued messages stay in the client's store. If `Client.publish` had already sent
    its message, the error is also an `OutcomeUnknown`, so catch `OutcomeUnknown` first.

    ```python
    import httpx  # pip install httpx
    from oncewire_client import AccessDenied

    def get_url() -> str:
        response = httpx.post("https://example.com/api/url")
        if response.status_code == 403:
            raise AccessDenied("This device is locked out.")
        return response.raise_for_status().text
    ```
    """


class DeniedAfterSending(OutcomeUnknown, AccessDenied):
    """The client has stopped while a `publish` waited for its ack."""


class QueueFull(OncewireError):
    """A `Client` or `AsyncClient` has no room for your message, and has not queued it.

    Either the client already has `queue_max` queued and failed messages, or the disk of
    its store is nearly full. The client reserves 12 MiB, because sending needs disk
    space too.

    ```python
    from oncewire_client import QueueFull

    try:
        client.enqueue("readings", {"celsius": 21.5})
    except QueueFull:
        print("This reading is dropped.")
    ```
    """


class StoreError(OncewireError):
    """A client can't use its store, which is its SQLite file.

    Another client has the file open, the file is damaged, or the disk can't be written.

    If the file is damaged, move it and its `-wal` file aside, and don't restore a
    backup. To rescue the queued messages, run `sqlite3 FILE .recover`, and look at the
    table `outbox`. A row with an `ack_id` may have been published already.

    ```python
    from oncewire_client import Client, StoreError

    try:
        client = Client("wss://example.com/…", store="kiosk.db")
    except StoreError as error:
        print("Is this program already running?", error)
    ```
    """


class Closed(OncewireError):
    """The client or the reader is closed, so this call has had no effect.

    Messages that you enqueued earlier stay in the client's store.

    ```python
    from oncewire_client import Closed

    try:
        print(reader.get().data)
    except Closed:
        print("Another thread has closed the reader or the client.")
    ```
    """


class WorkerStuck(OncewireError):
    """A worker can run no more jobs, because all of its handlers hang.

    `Hub.work` and `AsyncHub.work` raise this error if all `concurrency` handlers are
    still running `grace_seconds` after their time limit, `renew_for_seconds`. Only the
    end of the process stops those handlers. So let this error end your program, and
    have a supervisor such as systemd restart the program. If `work` ran in the main
    thread, Python gets `grace_seconds` plus 3 seconds to exit, and the worker then ends
    the process with status 1.

    ```python
    from oncewire_client import WorkerStuck

    try:
        hub.work("invoices", print, renew_for_seconds=300)
    except WorkerStuck as error:
        print("These jobs hang:", error.keys)
        raise
    ```
    """

    def __init__(self, subscription: str, keys: list[str]) -> None:
        """@private"""
        super().__init__(subscription, keys)
        self.subscription: str = subscription
        """The name of the worker's job queue (subscription)."""
        self.keys: list[str] = keys
        """The `Job.key` of each job whose handler hangs."""

    def __str__(self) -> str:
        return (
            f"All handlers of {self.subscription} still run after renew_for_seconds and"
            f" grace_seconds, with the jobs {', '.join(self.keys)}."
        )


class Refused(OncewireError):
    """The request was rejected. It has had no effect, and a retry would not help.

    Common reasons have their own subclasses: `Unauthorized`, `NotFound`,
    `PayloadMismatch`, `Compacted`, `LeaseLost` and `StreamEnded`.

    ```python
    from oncewire_client import Refused

    try:
        hub.publish("lobby", "Hello", ttl_seconds=3600)
    except Refused as error:
        print(error.status, error.code)
    ```
    """

    def __init__(self, status: int, body: dict[str, Any]) -> None:
        """@private"""
        super().__init__(status, body)
        self.status: int = status
        """The HTTP status, such as 400. A `Client` uses a WebSocket, so its errors have
        the status that the REST API has for the same cause.
        """
        self.body: dict[str, Any] = body
        """The gateway's error as parsed JSON, with the fields `code` and `message`. The
        dictionary is empty if the response did not come from the gateway.
        """
        self.code: str | None = body.get("code")
        """The gateway's code for the error, such as `Error.BadRequest` from a `Hub`, or
        `BadRequest` from a `Client`. The code is `None` if the response did not come
        from the gateway, but from a proxy, for example.
        """

    def __str__(self) -> str:
        if self.code is None:
            return f"The response has the status {self.status}, and is not a gateway's. Check the endpoint."
        return f"{self.body.get('message')} ({self.status} {self.code})"


class Unauthorized(Refused):
    """The caller lacks the permission for this request.

    For a `Hub`, the gateway does not accept the access key, or does not accept the key
    for this request. For a `Client`, the token lacks the necessary role.

    ```python
    from oncewire_client import Unauthorized

    try:
        client.publish("payroll", "a raise")
    except Unauthorized:
        print("This device may not publish to payroll.")
    ```
    """


class NotFound(Refused):
    """The request needs something that does not exist.

    For example, the job queue (subscription) does not exist, the user has no session,
    or history or presence is not turned on for the group.

    ```python
    from oncewire_client import NotFound

    try:
        hub.add_user_to_group("ada", "lobby")
    except NotFound:
        print("Ada is not connected.")
    ```
    """


class PayloadMismatch(Refused):
    """A message with different content was already published with this message id.

    ```python
    from oncewire_client import PayloadMismatch

    hub.publish("answers", "Yes", message_id="answer-1")
    try:
        hub.publish("answers", "No", message_id="answer-1")
    except PayloadMismatch:
        print("Only the first answer was published.")
    ```
    """


class LeaseLost(Refused):
    """This worker no longer holds the job, so another worker may have the job now.

    A *lease* is the limited time for which one worker holds a job. The methods of `Job`
    and `AsyncJob` raise this error once the lease has ended. You don't have to catch
    the error in your handler.

    ```python
    from oncewire_client import LeaseLost

    try:
        job.complete()
    except LeaseLost:
        print("The job may run again:", job.key)
    ```
    """


class StreamEnded(Refused):
    """You can't write to this stream, because it was idle for too long, or because its
    id belongs to another stream.

    ```python
    from oncewire_client import StreamEnded

    try:
        hub.stream("answers", ["Hello, ", "Ada"], stream_id="answer-1")
    except StreamEnded as error:
        print("The answer is not complete:", error)
    ```
    """


class Compacted(Refused):
    """The group's history no longer reaches back to the position that you asked for.

    Some of the messages after that position may be gone. Load the current data from
    your database instead, or accept the loss and continue from `first`.

    ```python
    from oncewire_client import Compacted

    try:
        messages = list(hub.history_after("lobby", "5f1c0a7be2d94c03.1042.0"))
    except Compacted as error:
        messages = list(hub.history_after("lobby", error.first))
    ```
    """

    @property
    def first(self) -> str | None:
        """The position after which the gateway still has the group's history, or `None`
        if the gateway's response has no such position.
        """
        return self.body.get("first")


def error_class(status: int, code: str) -> type[Refused]:
    if code == UNKNOWN_PATH_CODE:
        return Refused
    if code == STALE_CODE:
        return LeaseLost
    if code == "Error.Message.PayloadMismatch":
        return PayloadMismatch
    if status == 409 and code.startswith("Error.Stream."):
        return StreamEnded
    by_status: dict[int, type[Refused]] = {
        401: Unauthorized,
        403: Unauthorized,
        404: NotFound,
        410: Compacted,
    }
    return by_status.get(status, Refused)
