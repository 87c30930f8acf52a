"""The errors. Each one tells whether the request may have taken effect."""

from typing import Any

import httpx

STALE_CODE = "Error.Delivery.Stale"
# The gateway has no API at this URL, which says nothing about the request's target.
UNKNOWN_PATH_CODE = "Error.Path.Unknown"
# Other servers have error codes too, but not of this form.
CODE_PREFIXES = ("Error.", "Warning.", "Info.")
# Each response of the REST API has this header.
API_HEADER = "api-supported-versions"


class OncewireError(Exception):
    """The base of all errors that come from the gateway, the network or a worker."""


class Unavailable(OncewireError):
    """For all of `retry_seconds`, the gateway was unreachable or busy. Nothing was
    changed, so you can call again.
    """


class OutcomeUnknown(OncewireError):
    """The request was sent, but no retry got a response. It may have taken effect, or
    may still. Repeat it only with a message id.
    """


class AccessDenied(OncewireError):
    """A client has stopped: `get_url` has raised this, its fixed URL was refused, or the
    URL names another hub or user than its store. The store keeps its queue.
    """


class DeniedAfterSending(OutcomeUnknown, AccessDenied):
    """The client has stopped while a `publish` waited for its ack."""


class QueueFull(OncewireError):
    """A client has `queue_max` queued or failed messages, or its disk is nearly full.
    This message was not queued.
    """


class StoreError(OncewireError):
    """A client's store is in use, damaged, or can't be written."""


class Closed(OncewireError):
    """The client or the reader is closed, and this call has had no effect. What was
    enqueued before stays in the store.
    """


class WorkerStuck(OncewireError):
    """`work` can run no more jobs, because all of its handlers still run `grace_seconds`
    after `renew_for_seconds`. Only the end of the process stops them.
    """

    def __init__(self, subscription: str, keys: list[str]) -> None:
        super().__init__(subscription, keys)
        self.subscription = subscription
        self.keys = keys
        """The key of each handler's job."""

    def __str__(self) -> str:
        return (
            f"All handlers of {self.subscription} still run after renew_for_seconds and"
            f" grace_seconds, with the jobs {', '.join(self.keys)}."
        )


class Refused(OncewireError):
    """The request had no effect, and a retry would not help."""

    def __init__(self, status: int, body: dict[str, Any]) -> None:
        super().__init__(status, body)
        self.status = status
        """The HTTP status."""
        self.body = body
        """The gateway's JSON."""
        self.code: str | None = body.get("code")
        """The error's code, such as `Error.BadRequest`. It is None if the response came from elsewhere, such as a proxy."""

    def __str__(self) -> str:
        if self.code is None:
            return f"The response has the status {self.status}, and is not a gateway's. Check the endpoint."
        return f"{self.body.get('message')} ({self.status} {self.code})"


class Unauthorized(Refused):
    """The gateway does not accept the access key, or not for this request."""


class NotFound(Refused):
    """There is no such subscription, or the group keeps no history."""


class PayloadMismatch(Refused):
    """Another message was published with this message id."""


class LeaseLost(Refused):
    """The job's lease has ended, so another worker may have the job."""


class StreamEnded(Refused):
    """The stream was idle for too long, or its id belongs to another stream."""


class Compacted(Refused):
    """The position is older than the history that is kept, so messages after it may be
    gone.
    """

    @property
    def first(self) -> str | None:
        """The position after which history is still kept."""
        return self.body.get("first")


def refusal(response: httpx.Response) -> Refused | None:
    """Returns None if the gateway has accepted the request. This alone decides whether
    the response is the gateway's: if it is not, the error has no `code`.
    """
    if response.is_success:
        if API_HEADER in response.headers:
            return None
        return Refused(response.status_code, {})
    try:
        body = response.json()
    except ValueError:
        body = None
    if not isinstance(body, dict):
        # The gateway sends no JSON for HEAD, or for a path outside its API.
        body = {
            "code": response.headers.get("x-ms-error-code"),
            "message": response.text or response.reason_phrase,
        }
    code = body.get("code")
    if not isinstance(code, str) or not code.startswith(CODE_PREFIXES):
        return Refused(response.status_code, {})
    return _error_class(response.status_code, code)(response.status_code, body)


def _error_class(status: int, code: str) -> type[Refused]:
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
