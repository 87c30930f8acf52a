"""Keeps the session on a working socket: it gets a URL, dials, and dials again."""

import asyncio
import contextlib
import functools
import logging
import re
from collections.abc import Awaitable, Callable

from websockets.exceptions import ConnectionClosed, InvalidMessage, InvalidStatus

from .._errors import CODE_PREFIXES, AccessDenied
from .._message import from_json
from .engine import Engine
from .helpers import log_later
from .socket import PING, RESPONSE_TICKS, Socket, Watchdog, dial
from .wire import ClientUrl, Frame, backoff

CLOSE_NORMAL = 1000
CLOSE_FOR_BAD_FRAME = (1003, 1007, 1009)
CLOSE_SESSION_ENDED = 1008
CLOSE_TO_RESUME = 4000
CLOSE_TOKEN_REFUSED = 4001

# The time for `get_url` and for a handshake, as multiples of `response_seconds`. The
# first resume gets less, so that a second one can arrive before the session expires.
CONNECT_RESPONSES = 6
RESUME_RESPONSES = 2
# After this many failed resumes, `get_url` is asked whether the gateway has moved.
ADDRESS_FAILURES = 20
# With this many calls of `get_url` hanging, the next gets twice the time, and so on. A
# fixed limit on them would keep the client offline for good.
HANGING_CALLS = 8
# The size of the frames that may wait for a step.
BATCH_BYTES_MAX = 256 * 1024
# The parts of an error that differ at each attempt, such as a time or an object's address.
VARYING = re.compile(r"0x\w+|\d[\d:.T-]{3,}")

# A call returns a URL, or else the text of its problem.
UrlSource = ClientUrl | Callable[[], Awaitable[ClientUrl | str]]


class Link:
    def __init__(
        self, engine: Engine, source: UrlSource, response_seconds: float
    ) -> None:
        self._engine = engine
        self._session = engine.session
        self._source = source
        self._response_seconds = response_seconds
        self._url: ClientUrl | None = None
        """The URL for the next resume, unless its token was refused."""
        self._url_calls: set[asyncio.Future[ClientUrl | str]] = set()
        self._tombstone: Frame | None = None
        self._has_asked_for_tombstone = False
        self._was_token_refused = False
        self._failures = 0
        self._patience = 0
        self._last_problem: str | None = None

    async def run(self) -> None:
        """Runs until it is cancelled, or raises AccessDenied."""
        task = asyncio.current_task()
        # An error while a socket closes can take the place of the CancelledError.
        while task and not task.cancelling():
            try:
                if url := await self._choose_url():
                    await self._attempt(url)
            except AccessDenied:
                raise
            except InvalidStatus as error:
                self._on_status(error)
            except InvalidMessage:
                self._report("the handshake got no valid HTTP response")
            except (OSError, ImportError) as error:
                self._report(f"{type(error).__name__}: {error}")
            except Exception as error:  # noqa: BLE001
                # The text may quote the URL, with its token.
                self._report(type(error).__name__)
            await asyncio.sleep(backoff(self._failures))
            self._failures += 1

    async def _attempt(self, url: ClientUrl) -> None:
        session = self._session
        responses = min(RESUME_RESPONSES + self._failures, CONNECT_RESPONSES)
        if not session.can_resume:
            responses = CONNECT_RESPONSES
            await self._forget_predecessor(url)
        address = await self._engine.call(lambda: session.address(url))
        socket = await dial(address, responses * self._response_seconds)
        session.note_progress()
        code = None
        try:
            code = await self._serve(socket, url)
        finally:
            self._engine.post(
                lambda: session.on_socket_end(code in CLOSE_FOR_BAD_FRAME)
            )
            socket.transport.abort()
        await self._engine.call(lambda: self._on_close(code))

    async def _serve(self, socket: Socket, url: ClientUrl) -> int | None:
        """Returns the gateway's close code, if it has sent one."""
        watchdog = Watchdog(socket, self._patience)
        self._tombstone = None
        self._engine.outgoing = asyncio.Queue()
        writer = asyncio.create_task(self._write(socket))
        tasks = [
            asyncio.create_task(self._read(socket, watchdog)),
            asyncio.create_task(self._watch(watchdog)),
            asyncio.create_task(self._unblock_requests(socket, url)),
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*done)
            return socket.close_code
        except asyncio.CancelledError:
            code = CLOSE_TO_RESUME if self._engine.is_durable else CLOSE_NORMAL
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(socket.close(code), socket.close_timeout)
            raise
        finally:
            self._patience = watchdog.patience
            for task in (writer, *tasks):
                task.cancel()

    async def _read(self, socket: Socket, watchdog: Watchdog) -> None:
        batch_bytes = 0
        with contextlib.suppress(ConnectionClosed):
            while True:
                encoded = await socket.recv(decode=False)
                frame = from_json(encoded)
                if not isinstance(frame, dict) or "type" not in frame:
                    raise ConnectionError("the gateway sent a malformed frame")
                watchdog.on_frame(frame["type"])
                if frame.get("event") == "ended":
                    self._tombstone = frame
                elif frame.get("event") != "disconnected":
                    self._has_asked_for_tombstone = False
                    self._was_token_refused = False
                    on_frame = self._session.on_frame
                    self._engine.post(functools.partial(on_frame, frame, encoded))
                batch_bytes += len(encoded)
                if batch_bytes > BATCH_BYTES_MAX:
                    # Waiting for a step keeps a slow disk from filling the memory.
                    batch_bytes = 0
                    await self._engine.call(lambda: None)

    async def _write(self, socket: Socket) -> None:
        with contextlib.suppress(ConnectionClosed):
            while True:
                await socket.send(await self._engine.outgoing.get(), text=True)

    async def _watch(self, watchdog: Watchdog) -> None:
        outbox = self._session.outbox
        groups = self._session.groups
        while True:
            await asyncio.sleep(self._response_seconds / RESPONSE_TICKS)
            # A socket that ends before its first tick counts as a failure.
            if self._session.is_attached:
                self._failures = 0
                self._last_problem = None
            groups.postponed.clear()
            sizes = [len(outbox.window[ack_id].frame) for ack_id in outbox.in_flight]
            awaits_answer = (
                bool(sizes or groups.in_flight) or not self._session.is_attached
            )
            if watchdog.tick(awaits_answer, max(sizes, default=0)):
                self._engine.outgoing.put_nowait(PING)

    async def _unblock_requests(self, socket: Socket, url: ClientUrl) -> None:
        """Has the last session's tombstone forgotten, and fetches a new token after a
        `Forbidden`. Only a resume can present that token, so it then ends the socket.
        """
        session = self._session
        while True:
            await self._engine.stepped.wait()
            if not session.is_attached:
                continue
            await self._forget_predecessor(url)
            if not session.wants_rights:
                continue
            # The pause keeps a queue of forbidden messages from flooding `get_url`.
            await asyncio.sleep(self._response_seconds / RESPONSE_TICKS)
            self._url = await self._fetch_url(CONNECT_RESPONSES) or url
            session.wants_rights = False
            # A resume also tells whether the server has added the session to a group.
            if self._url.rights != url.rights or session.groups.forbidden:
                socket.transport.abort()
                return
            self._url = url
            self._engine.request_step()

    async def _forget_predecessor(self, url: ClientUrl) -> None:
        keys = self._session.state.predecessor
        if keys is None:
            return
        address = url.with_parameters(**keys, oncewire_tombstone="forget")
        seconds = CONNECT_RESPONSES * self._response_seconds
        socket = await dial(address, seconds)
        try:
            await asyncio.wait_for(socket.wait_closed(), seconds)
        finally:
            socket.transport.abort()
        if socket.close_code != CLOSE_SESSION_ENDED:
            raise ConnectionError("the gateway has not forgotten the last session")
        self._session.state.predecessor = None
        self._session.note_progress()
        self._engine.request_step()

    def _on_close(self, code: int | None) -> None:
        log_later(logging.INFO, "The socket has closed with the code %s", code)
        if code == CLOSE_TOKEN_REFUSED:
            self._session.groups.on_token_refused()
            # A revocation may suspend a session whose token it spares. So a fixed URL
            # counts as refused only at the second 4001 in a row.
            if self._was_token_refused or not isinstance(self._source, ClientUrl):
                self._on_refusal("the token is revoked or has expired")
            self._was_token_refused = True
        elif code == CLOSE_SESSION_ENDED and self._session.can_resume:
            # A socket that is open when its session ends gets 1008 without the
            # tombstone. So only a second 1008 in a row shows that there is none.
            if self._tombstone or self._has_asked_for_tombstone:
                self._session.on_lost(self._tombstone)
            self._has_asked_for_tombstone = True

    def _on_status(self, error: InvalidStatus) -> None:
        status = error.response.status_code
        codes = error.response.headers.get_all("x-ms-error-code")
        if not any(code.startswith(CODE_PREFIXES) for code in codes):
            # For example, a proxy answers 404 while the gateway is being replaced.
            self._report(f"status {status}, which is not a gateway's")
            if status in (401, 403):
                # The URL may have a ticket for the proxy, which has expired.
                self._url = None
        elif 400 <= status < 500 and status not in (408, 429):
            # The body names the cause, such as the gateway's time for an expired token.
            cause = error.response.body.decode(errors="replace").strip()
            self._on_refusal(f"status {status}: {cause.removesuffix('.')}")
        else:
            self._report(f"status {status}")

    def _on_refusal(self, reason: str) -> None:
        if isinstance(self._source, ClientUrl):
            raise AccessDenied(f"The gateway refuses the URL: {reason}.")
        self._url = None
        self._report(reason)

    async def _choose_url(self) -> ClientUrl | None:
        """A resume keeps its token, so it works while the application's server is down."""
        if self._url is None or not self._session.can_resume:
            self._url = await self._fetch_url(CONNECT_RESPONSES)
        elif self._failures and self._failures % ADDRESS_FAILURES == 0:
            url = await self._fetch_url(responses=1)
            if url and url.endpoint != self._url.endpoint:
                self._url = url
        return self._url

    async def _fetch_url(self, responses: int) -> ClientUrl | None:
        url = await self._ask_source(responses * self._response_seconds)
        if isinstance(url, str):
            self._report(f"get_url has failed with {url}")
            return None
        await self._engine.call(lambda: self._session.check_owner(url))
        # Only the first URL is progress: an offline device may get one for each attempt.
        if not self._failures:
            self._session.note_progress()
        return url

    async def _ask_source(self, seconds: float) -> ClientUrl | str:
        if isinstance(self._source, ClientUrl):
            return self._source
        # A thread can't be cancelled, so an earlier call may still be the first to answer.
        calls = self._url_calls
        call = asyncio.ensure_future(self._source())
        call.add_done_callback(calls.discard)
        seconds *= 1 + len(calls) // HANGING_CALLS
        calls.add(call)
        done, _ = await asyncio.wait(
            calls, timeout=seconds, return_when=asyncio.FIRST_COMPLETED
        )
        if not done:
            return "TimeoutError: it did not answer in time"
        answer = done.pop()
        return "CancelledError" if answer.cancelled() else answer.result()

    def _report(self, problem: str) -> None:
        """Hours offline must not fill a device's log, so a repeat is not logged."""
        kind = VARYING.sub("", problem)
        if kind != self._last_problem:
            log_later(logging.WARNING, "The client will try again: %s", problem)
        self._last_problem = kind
