"""Signs, sends and retries the requests to one hub."""

import copy
import email.utils
import functools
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

from .._errors import UNKNOWN_PATH_CODE, OutcomeUnknown, Refused, Unavailable
from .._message import to_json
from .._tokens import sign_token
from .connection_limit import ConnectionLimit, Turn
from .response import Response, is_success, refusal
from .route import parse_endpoint
from .transport import SLOW_BYTES_PER_SECOND, NoResponse, Request, Timeouts, Transport

# The default leaves a web request time to fail: gunicorn kills a worker after 30 s.
RETRY_SECONDS = 10
# An attempt of a call may take half of the time that is left, within these limits. So
# if a connection dies silently, there is time for another attempt.
RESPONSE_SECONDS_MIN = 5.0
RESPONSE_SECONDS_MAX = 30.0
# The time to connect doubles after each timeout, because a name server may be slow.
CONNECT_SECONDS_MIN = 5.0
CONNECT_SECONDS_MAX = 20.0
# A hub logs at most one warning in this time, however many calls fail.
WARNING_INTERVAL_SECONDS = 30
BACKOFF_SECONDS_MIN = 0.05
BACKOFF_SECONDS_MAX = 1.0
TOKEN_SECONDS = 60
TOKENS_MAX = 128
EPOCH = datetime.fromtimestamp(0, UTC)
MILLISECOND = timedelta(milliseconds=1)
# A URL with another name would be signed, and a browser hides why it fails.
HUB_NAME = re.compile(r"[A-Za-z][\w`,.\[\]]{0,127}", re.ASCII)
# The gateway gives these statuses without knowing what became of an earlier attempt.
INCONCLUSIVE_STATUSES = (401, 403, 412, 421)
MISROUTED = "status {}, which is not a gateway's: a proxy has no route to the gateway, or the endpoint URL is wrong"

Identity = dict[str, str]
OnAttempt = Callable[[Identity | None], None]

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

    def with_transport(self, transport: Transport) -> Rest:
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

    def _path(self, path: str, query: Mapping[str, Any] | None) -> str:
        """Returns what follows the endpoint in the URL of a path below the hub."""
        suffix = f"?{urllib.parse.urlencode(query, doseq=True)}" if query else ""
        return f"/api/hubs/{self.hub}/{path}{suffix}"

    async def send(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        query: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        may_repeat: bool = False,
        identity: Identity | None = None,
        began: float | None = None,
        retry_seconds: float | None = None,
        give_up: Callable[[], bool] = lambda: False,
        response_seconds: float = RESPONSE_SECONDS_MAX,
        on_outage: Callable[[], None] = lambda: None,
        on_attempt: OnAttempt = lambda _: None,
    ) -> Response:
        """Retries until the request succeeds or is refused, `retry_seconds` have passed
        since `began`, or `give_up` returns True. `Refused` means that no attempt ran.

        It takes effect at most once, unless `may_repeat` says that a second time does
        no harm. `path` is below the hub. `identity` comes from `request_identity`, and
        another process may have sent it before. A `body` is JSON unless it is bytes.
        `on_outage` is called if a connection is closed or refused, or gets a 5xx or
        somebody else's 404 or success. `on_attempt` gets the identity of each attempt.

        The application's own calls pass no `retry_seconds`, and use the hub's. The time
        that remains then limits the wait for each response.
        """
        path = self._path(path, query)
        name = f"{method} {self.endpoint}{path}"
        content = body if body is None or isinstance(body, bytes) else to_json(body)
        may_repeat = may_repeat or method in ("GET", "HEAD")
        is_call = retry_seconds is None
        total_seconds = self.retry_seconds if retry_seconds is None else retry_seconds
        deadline = (began or time.monotonic()) + total_seconds
        backoff = BACKOFF_SECONDS_MIN
        connect_seconds = CONNECT_SECONDS_MIN
        is_in_doubt = identity is not None
        while True:
            pause = backoff * random.uniform(0.5, 1)
            limit = self.transport.connection_limit()
            turn = limit.new_turn()
            try:
                if is_call:
                    deadline += await self._take_turn(limit, turn, deadline)
                # While no attempt can have run, each gets a new identity. An old one
                # would expire during a long outage.
                if not may_repeat and not is_in_doubt:
                    identity = request_identity(str(uuid.uuid4()), datetime.now(UTC))
                on_attempt(identity)
                fields = {**(headers or {}), **(identity or {})}
                seconds = _attempt_seconds(deadline) if is_call else response_seconds
                timeouts = self._timeouts(content, seconds, connect_seconds, is_call)
                response = await self._attempt(method, path, content, fields, timeouts)
            except NoResponse as error:
                problem, may_have_run = str(error), error.was_sent
                if not error.is_timeout:
                    on_outage()
                elif not error.was_sent:
                    connect_seconds = min(2 * connect_seconds, CONNECT_SECONDS_MAX)
            else:
                refused = refusal(response)
                if refused is None or not _is_temporary(refused):
                    limit.answered_at = time.monotonic()
                    return _final_answer(name, response, refused, is_in_doubt)
                problem = self._note_temporary(refused, on_outage)
                # Even after a 404: nginx sends one for a 502 if it lacks the error page.
                may_have_run = refused.status != 429
                pause = max(pause, _retry_after(response))
            finally:
                limit.leave(turn)

            is_in_doubt = is_in_doubt or (may_have_run and not may_repeat)
            if is_call and time.monotonic() < deadline:
                self._warn_of_retry(problem)
            if not await self._pause(pause, deadline, give_up):
                failure = OutcomeUnknown if is_in_doubt else Unavailable
                raise failure(f"{name}: {problem}")
            backoff = min(2 * backoff, BACKOFF_SECONDS_MAX)

    async def _take_turn(
        self, limit: ConnectionLimit, turn: Turn, deadline: float
    ) -> float:
        """Waits for a connection. Returns the seconds that don't count as the call's
        time: those until the gateway last answered another call.

        Only the application's calls take turns, so they can't hold up a job or a stream.
        """
        limit.enter(turn)
        if limit.is_granted(turn):
            return 0
        began = time.monotonic()
        patience = max(deadline - began, RESPONSE_SECONDS_MIN)
        while not limit.is_granted(turn):
            seconds = max(began, limit.answered_at) + patience - time.monotonic()
            if seconds <= 0:
                cause = TimeoutError("all connections are waiting for the gateway")
                raise NoResponse(cause, was_sent=False, is_timeout=True)
            await turn.wait(min(seconds, RESPONSE_SECONDS_MAX))
        return max(limit.answered_at - began, 0)

    def _note_temporary(self, refused: Refused, on_outage: Callable[[], None]) -> str:
        """Reports a refusal that may pass, and returns its description."""
        problem = _problem_of(refused)
        if _is_misrouted(refused):
            self._warn_of_retry(problem)
        if _is_outage(refused):
            on_outage()
        return problem

    def _warn_of_retry(self, problem: str) -> None:
        if time.monotonic() - self._warned_at >= WARNING_INTERVAL_SECONDS:
            self._warned_at = time.monotonic()
            log.warning("Retrying a call to %s: %s", self.endpoint, problem)

    async def _pause(
        self, seconds: float, deadline: float, give_up: Callable[[], bool]
    ) -> bool:
        """Returns whether to try again. It returns early if the caller gives up, even
        during a long Retry-After.
        """
        remaining = deadline - time.monotonic()
        seconds = min(seconds, remaining)
        while seconds > 0 and not give_up():
            await self.transport.sleep(min(seconds, BACKOFF_SECONDS_MAX))
            seconds -= BACKOFF_SECONDS_MAX
        return remaining > 0 and not give_up()

    def _timeouts(
        self,
        content: bytes | None,
        seconds: float,
        connect_seconds: float,
        is_call: bool,
    ) -> Timeouts:
        # An upload leaves the socket's buffer long before it arrives, so the wait for
        # the response includes it.
        upload_seconds = len(content or b"") / SLOW_BYTES_PER_SECOND
        if is_call:
            # Otherwise, a frozen gateway would hold a call with 1 MB for 100 s.
            upload_seconds = min(upload_seconds, max(self.retry_seconds, RETRY_SECONDS))
        else:
            connect_seconds = min(connect_seconds, seconds)
        return Timeouts(seconds + upload_seconds, connect_seconds, has_deadline=is_call)

    async def _attempt(
        self,
        method: str,
        path: str,
        content: bytes | None,
        headers: dict[str, str],
        timeouts: Timeouts,
    ) -> Response:
        second = int(datetime.now(UTC).timestamp())
        token = _request_token(self.endpoint + path, second, self._key)
        headers = {
            "authorization": f"Bearer {token}",
            "content-type": "application/json",
            **headers,
        }
        request = Request(method, self.endpoint, path, headers, content)
        return await self.transport.request(request, timeouts)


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
        page: dict[str, Any] = response.json()
        link = page.pop("nextLink", None)
        # The link has the gateway's public address, which this process may be unable to
        # reach.
        self._query = None if link is None else _query_of(link)
        return page


def segment(name: str) -> str:
    """Encodes a name as one segment of a path."""
    if not isinstance(name, str):
        raise TypeError(f"a name must be a string, not {type(name).__name__}")
    # A URL can't hold these: they would lead to another resource.
    if name in ("", ".", ".."):
        raise ValueError(f"{name!r} is not a valid name")
    return urllib.parse.quote(name, safe="")


def request_identity(request_id: str, first_sent: datetime) -> Identity:
    """Returns the headers that make a request run at most once.

    The gateway refuses a request with these headers once it may have forgotten it. With
    a plain request id, it would run again.
    """
    if not re.fullmatch(r"[!-~]{1,256}", request_id):
        raise ValueError("request_id must have 1 to 256 visible ASCII characters")
    date = _http_date(int(in_utc("first_sent", first_sent).timestamp()))
    return {"repeatability-request-id": request_id, "repeatability-first-sent": date}


@functools.lru_cache(maxsize=1)
def _http_date(second: int) -> str:
    return email.utils.formatdate(second, usegmt=True)


@functools.lru_cache(maxsize=TOKENS_MAX)
def _request_token(url: str, second: int, key: str) -> str:
    """The requests to one URL share a token for a second, because signing is costly."""
    return sign_token({"aud": url, "iat": second, "exp": second + TOKEN_SECONDS}, key)


def in_utc(name: str, moment: datetime) -> datetime:
    """Checks the argument `name`. A time without a zone could be off by hours."""
    if not isinstance(moment, datetime):
        raise TypeError(f"{name} must be a datetime")
    if moment.utcoffset() is None:
        raise ValueError(f"{name} must have a time zone")
    return moment.astimezone(UTC)


def _query_of(url: str) -> dict[str, list[str]]:
    query = urllib.parse.urlsplit(url).query
    return urllib.parse.parse_qs(query, keep_blank_values=True)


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
    port = None
    if "port" in fields:
        if not fields["port"].isdecimal():
            raise ValueError("the connection string's Port must be a number")
        port = int(fields["port"])
    return parse_endpoint(fields["endpoint"], port), fields["accesskey"]


def _attempt_seconds(deadline: float) -> float:
    half = (deadline - time.monotonic()) / 2
    return min(max(half, RESPONSE_SECONDS_MIN), RESPONSE_SECONDS_MAX)


def _final_answer(
    name: str, response: Response, refused: Refused | None, is_in_doubt: bool
) -> Response:
    if refused is None:
        return response
    if is_in_doubt and not _is_conclusive(refused):
        raise OutcomeUnknown(f"{name}: {refused}") from refused
    raise refused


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
    return refused.code is None and is_success(refused.status)


def _is_conclusive(refused: Refused) -> bool:
    """Returns True if the refusal shows that no earlier attempt has run either."""
    if refused.code in (None, UNKNOWN_PATH_CODE):
        return False
    return refused.status not in INCONCLUSIVE_STATUSES


def _problem_of(refused: Refused) -> str:
    if _is_misrouted(refused):
        return MISROUTED.format(refused.status)
    return str(refused) if refused.code else f"status {refused.status}"


def _retry_after(response: Response) -> int:
    seconds = response.headers.get("retry-after", "")
    return int(seconds) if seconds.isdecimal() else 0
