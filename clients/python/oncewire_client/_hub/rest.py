"""Signs, sends and retries the requests to one hub."""

import copy
import email.utils
import logging
import math
import os
import random
import re
import time
import urllib.parse
import uuid
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx

from .._errors import UNKNOWN_PATH_CODE, OutcomeUnknown, Refused, Unavailable, refusal
from .._message import from_json, to_json
from .._tokens import sign_token
from .deadline import SLOW_BYTES_PER_SECOND, response_within
from .transport import Transport

# The default leaves a web request time to fail: gunicorn kills a worker after 30 s.
RETRY_SECONDS = 10
# An attempt of a call may take half of the time that is left, within these limits. So
# if a connection dies silently, there is time for another attempt.
RESPONSE_SECONDS_MIN = 5.0
RESPONSE_SECONDS_MAX = 30.0
CONNECT_SECONDS_MAX = 5.0
# A hub logs at most one warning in this time, however many calls fail.
WARNING_INTERVAL_SECONDS = 30
BACKOFF_SECONDS_MIN = 0.05
BACKOFF_SECONDS_MAX = 1.0
TOKEN_SECONDS = 60
EPOCH = datetime.fromtimestamp(0, UTC)
MILLISECOND = timedelta(milliseconds=1)
# A URL with another name would be signed, and a browser hides why it fails.
HUB_NAME = re.compile(r"[A-Za-z][\w`,.\[\]]{0,127}", re.ASCII)
# These failures come before the request's first byte.
NOT_SENT = (
    httpx.ConnectError,
    httpx.ConnectTimeout,
    httpx.PoolTimeout,
    httpx.ProxyError,
)
# The gateway gives these statuses without knowing what became of an earlier attempt.
INCONCLUSIVE_STATUSES = (401, 403, 412, 421)
MISROUTED = "status {}, which is not a gateway's: a proxy has no route to the gateway, or the endpoint URL is wrong"

log = logging.getLogger("oncewire_client")


class Rest:
    """The connection to a hub's REST API, which its jobs and streams share."""

    def __init__(
        self,
        hub: str,
        connection_string: str | None,
        retry_seconds: float,
        transport: Transport,
    ) -> None:
        if not HUB_NAME.fullmatch(hub):
            raise ValueError(
                "a hub's name has a letter, and then up to 127 letters, digits and _`,.[]"
            )
        if not retry_seconds >= 0:
            raise ValueError("retry_seconds must be 0 or more")
        if connection_string is None:
            connection_string = os.environ.get("ONCEWIRE_CONNECT", "")
        self.endpoint, self._key = _parse_connection_string(connection_string)
        self.hub = segment(hub)
        self.transport = transport
        self.retry_seconds = retry_seconds
        self._warned_at = -math.inf

    def with_transport(self, transport: Transport) -> "Rest":
        rest = copy.copy(self)
        rest.transport = transport
        return rest

    def sign(
        self, claims: Mapping[str, Any], issued_at: datetime, seconds: float
    ) -> str:
        # Rounding up could make the token newer than a revocation that followed it.
        issued_ms = (issued_at - EPOCH) // MILLISECOND
        times = {"iat": issued_ms / 1000, "exp": issued_ms / 1000 + seconds}
        return sign_token({**claims, **times}, self._key)

    def _url(self, path: str, query: Mapping[str, Any] | None) -> httpx.URL:
        """Returns the URL of a path below the hub."""
        url = httpx.URL(f"{self.endpoint}/api/hubs/{self.hub}/{path}")
        if query:
            url = url.copy_merge_params(query)
        return url

    async def send(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        query: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        may_repeat: bool = False,
        identity: dict[str, str] | None = None,
        retry_seconds: float | None = None,
        give_up: Callable[[], bool] = lambda: False,
        response_seconds: float = RESPONSE_SECONDS_MAX,
        on_outage: Callable[[], None] = lambda: None,
    ) -> httpx.Response:
        """Retries until the request succeeds or is refused, `retry_seconds` have
        passed, or `give_up` returns True. `Refused` means that no attempt ran.

        It takes effect at most once, unless `may_repeat` says that a second time does
        no harm. `path` is below the hub. `identity` comes from `request_identity`, and
        another process may have sent it before. A `body` is JSON unless it is bytes.
        `on_outage` is called if a connection is closed or refused, or gets a 5xx or
        somebody else's 404 or success.

        The application's own calls pass no `retry_seconds`, and use the hub's. The time
        that remains then limits each attempt, and `response_seconds` is ignored.
        """
        url = self._url(path, query)
        content = body if body is None or isinstance(body, bytes) else to_json(body)
        may_repeat = may_repeat or method in ("GET", "HEAD")
        is_call = retry_seconds is None
        total_seconds = self.retry_seconds if retry_seconds is None else retry_seconds
        deadline = time.monotonic() + total_seconds
        backoff = BACKOFF_SECONDS_MIN
        is_in_doubt = identity is not None
        while True:
            # While no attempt can have run, each gets a new identity. An old one would
            # expire during a long outage.
            if not may_repeat and not is_in_doubt:
                identity = request_identity(str(uuid.uuid4()), datetime.now(UTC))
            pause = backoff * random.uniform(0.5, 1)
            all_headers = {**(headers or {}), **(identity or {})}
            seconds = _attempt_seconds(deadline) if is_call else response_seconds
            try:
                response = await self._attempt(
                    method, url, content, all_headers, seconds, is_call
                )
            except httpx.RequestError as error:
                problem = f"{type(error).__name__}: {error}"
                may_have_run = not isinstance(error, NOT_SENT)
                if not isinstance(error, httpx.TimeoutException):
                    on_outage()
            else:
                refused = refusal(response)
                if refused is None:
                    return response
                if not _is_temporary(refused):
                    if is_in_doubt and not _is_conclusive(refused):
                        raise OutcomeUnknown(f"{method} {url}: {refused}")
                    raise refused
                problem = _problem_of(refused)
                # Even after a 404: nginx sends one for a 502 if it lacks the error page.
                may_have_run = refused.status != 429
                if _is_misrouted(refused):
                    self._warn_of_retry(problem)
                if _is_outage(refused):
                    on_outage()
                pause = max(pause, _retry_after(response))

            if may_have_run and not may_repeat:
                is_in_doubt = True
            remaining = deadline - time.monotonic()
            if remaining > 0:
                if is_call:
                    self._warn_of_retry(problem)
                await self._pause(min(pause, remaining), give_up)
            if remaining <= 0 or give_up():
                failure = OutcomeUnknown if is_in_doubt else Unavailable
                raise failure(f"{method} {url}: {problem}")
            backoff = min(2 * backoff, BACKOFF_SECONDS_MAX)

    def _warn_of_retry(self, problem: str) -> None:
        if time.monotonic() - self._warned_at >= WARNING_INTERVAL_SECONDS:
            self._warned_at = time.monotonic()
            log.warning("Retrying a call to %s: %s", self.endpoint, problem)

    async def _pause(self, seconds: float, give_up: Callable[[], bool]) -> None:
        """Returns early if the caller gives up, even during a long Retry-After."""
        while seconds > 0 and not give_up():
            await self.transport.sleep(min(seconds, BACKOFF_SECONDS_MAX))
            seconds -= BACKOFF_SECONDS_MAX

    async def _attempt(
        self,
        method: str,
        url: httpx.URL,
        content: bytes | None,
        headers: dict[str, str],
        response_seconds: float,
        has_deadline: bool,
    ) -> httpx.Response:
        token = self.sign({"aud": str(url)}, datetime.now(UTC), TOKEN_SECONDS)
        headers = {
            "authorization": f"Bearer {token}",
            "content-type": "application/json",
            **headers,
        }
        # An upload leaves the socket's buffer long before it arrives, so the wait for
        # the response includes it.
        upload_seconds = len(content or b"") / SLOW_BYTES_PER_SECOND
        if has_deadline:
            # Otherwise, a frozen gateway would hold a call with 1 MB for 100 s.
            upload_seconds = min(upload_seconds, max(self.retry_seconds, RETRY_SECONDS))
        seconds = response_seconds + upload_seconds
        connect_seconds = min(response_seconds, CONNECT_SECONDS_MAX)
        timeout = httpx.Timeout(seconds, connect=connect_seconds)
        with response_within(seconds if has_deadline else math.inf):
            return await self.transport.request(
                method, url, content=content, headers=headers, timeout=timeout
            )


class Listing:
    """The pages of a listing. An `async` generator would attach itself to an event loop
    that happens to run in the thread of a blocking caller.
    """

    def __init__(self, rest: Rest, path: str, query: Mapping[str, Any]) -> None:
        self._rest = rest
        self._path = path
        self._query: Mapping[str, Any] | None = query

    async def next_page(self) -> dict[str, Any] | None:
        """Returns a page without its `nextLink`, or None after the last."""
        if self._query is None:
            return None
        response = await self._rest.send("GET", self._path, query=self._query)
        page: dict[str, Any] = from_json(response.content)
        link = page.pop("nextLink", None)
        # The link has the gateway's public address, which this process may be unable to
        # reach.
        self._query = None if link is None else httpx.URL(link).params
        return page


def segment(name: str) -> str:
    """Encodes a name as one segment of a path."""
    if not isinstance(name, str):
        raise TypeError(f"a name must be a string, not {type(name).__name__}")
    # A URL can't hold these: they would lead to another resource.
    if name in ("", ".", ".."):
        raise ValueError(f"{name!r} is not a valid name")
    return urllib.parse.quote(name, safe="")


def request_identity(request_id: str, first_sent: datetime) -> dict[str, str]:
    """Returns the headers that make a request run at most once.

    The gateway refuses a request with these headers once it may have forgotten it. With
    a plain request id, it would run again.
    """
    if not re.fullmatch(r"[!-~]{1,256}", request_id):
        raise ValueError("request_id must have 1 to 256 visible ASCII characters")
    date = email.utils.format_datetime(in_utc("first_sent", first_sent), usegmt=True)
    return {"repeatability-request-id": request_id, "repeatability-first-sent": date}


def in_utc(name: str, moment: datetime) -> datetime:
    """Checks the argument `name`. A time without a zone could be off by hours."""
    if not isinstance(moment, datetime):
        raise TypeError(f"{name} must be a datetime")
    if moment.utcoffset() is None:
        raise ValueError(f"{name} must have a time zone")
    return moment.astimezone(UTC)


def parse_endpoint(endpoint: str) -> httpx.URL:
    problem = "the endpoint must be an http or https URL without a user or a query"
    try:
        url = httpx.URL(endpoint)
    except httpx.InvalidURL:
        raise ValueError(problem) from None
    if (
        url.scheme not in ("http", "https")
        or not url.host
        or url.userinfo
        or url.query
        or url.fragment
    ):
        raise ValueError(problem)
    return url


def _parse_connection_string(text: str) -> tuple[str, str]:
    """Returns the endpoint and the key. No error quotes the text, because it holds the
    key.
    """
    fields = {}
    for field in text.split(";"):
        name, _, value = field.partition("=")
        fields[name.strip().lower()] = value.strip()
    if not fields.get("endpoint") or not fields.get("accesskey"):
        raise ValueError(
            "give a connection string of the form Endpoint=…;AccessKey=…; or set ONCEWIRE_CONNECT to one"
        )
    url = parse_endpoint(fields["endpoint"])
    if "port" in fields:
        if not fields["port"].isdecimal():
            raise ValueError("the connection string's Port must be a number")
        url = url.copy_with(port=int(fields["port"]))
    return str(url).rstrip("/"), fields["accesskey"]


def _attempt_seconds(deadline: float) -> float:
    half = (deadline - time.monotonic()) / 2
    return min(max(half, RESPONSE_SECONDS_MIN), RESPONSE_SECONDS_MAX)


def _is_temporary(refused: Refused) -> bool:
    return refused.status in (408, 429) or _is_outage(refused)


def _is_outage(refused: Refused) -> bool:
    return _is_misrouted(refused) or (refused.status >= 500 and refused.status != 501)


def _is_misrouted(refused: Refused) -> bool:
    return _has_no_route(refused) or _is_foreign_success(refused)


def _has_no_route(refused: Refused) -> bool:
    """Returns True for somebody else's 404. Traefik, for example, sends one while a
    container is replaced.
    """
    return refused.code is None and refused.status == 404


def _is_foreign_success(refused: Refused) -> bool:
    """Returns True for somebody else's success. Without the gateway's route, a proxy
    may pass the request to a web application that has a page for any path.
    """
    return refused.code is None and httpx.codes.is_success(refused.status)


def _is_conclusive(refused: Refused) -> bool:
    """Returns True if the refusal shows that no earlier attempt has run either."""
    if refused.code in (None, UNKNOWN_PATH_CODE):
        return False
    return refused.status not in INCONCLUSIVE_STATUSES


def _problem_of(refused: Refused) -> str:
    if _is_misrouted(refused):
        return MISROUTED.format(refused.status)
    return str(refused) if refused.code else f"status {refused.status}"


def _retry_after(response: httpx.Response) -> int:
    seconds = response.headers.get("retry-after", "")
    return int(seconds) if seconds.isdecimal() else 0
