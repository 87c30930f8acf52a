"""Keeps the session on a working socket: it gets a URL, dials, and dials again."""

import asyncio
import contextlib
import functools
import logging
import re
from collections.abc import Awaitable, Callable

from websockets.exceptions import (
    ConnectionClosed,
    InvalidMessage,
    InvalidProxyStatus,
    InvalidStatus,
)

from .._errors import CODE_PREFIXES, AccessDenied, Unauthorized, Unavailable
from .._long_url import URL_BYTES_MAX, describe_long_url
from .._message import from_json
from .engine import Engine
from .helpers import log_later
from .renewal import TRIES_MAX, Offer, Pace, Refreshes
from .socket import MAY_BLOCK, PING, RESPONSE_TICKS, Socket, Watchdog, dial
from .wire import ClientUrl, Frame, backoff

CLOSE_NORMAL = 1000
CLOSE_FOR_BAD_FRAME = (1003, 1007, 1009)
CLOSE_SESSION_ENDED = 1008
CLOSE_TO_RESUME = 4000
CLOSE_TOKEN_REFUSED = 4001
# The statuses with which proxies refuse an upgrade. Others, such as 404 and 502, are
# more likely an outage.
BLOCKING_STATUSES = (200, 400, 403, 405, 426, 501)

# The time for `get_url` and for a handshake, as multiples of `response_seconds`. The
# first resume gets less, so that a second one can arrive before the session expires.
CONNECT_RESPONSES = 6
RESUME_RESPONSES = 2
# After this many failed resumes, `get_url` is asked whether the gateway has moved.
ADDRESS_FAILURES = 20
# After this many failed handshakes in a row, a long URL is reported as a likely cause.
LONG_URL_FAILURES = 3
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
        self._offer: Offer | None = None
        self._url_calls: dict[asyncio.Future[ClientUrl | str], int] = {}
        """The running calls of `get_url`, each with `refreshes.count` at its start."""
        self.refreshes = Refreshes()
        self._pace = Pace()
        self._has_ended_socket = False
        """True if the link has ended a good socket, only to present a new token."""
        self._long_url_failures = 0
        self._tombstone: Frame | None = None
        self._has_asked_for_tombstone = False
        self._was_token_refused = False
        self._failures = 0
        self._patience = 0
        self._problem = ""
        """Why the last attempt has failed."""
        self._last_problem: str | None = None

    async def run(self) -> None:
        """Runs until it is cancelled, or raises AccessDenied."""
        task = asyncio.current_task()
        # An error while a socket closes can take the place of the CancelledError.
        while task and not task.cancelling():
            self._problem = "the socket has closed"
            try:
                if url := await self._choose_url():
                    await self._attempt(url)
            except AccessDenied:
                raise
            except InvalidStatus as error:
                self._on_status(error)
            except InvalidProxyStatus as error:
                self._report_foreign(error.response.status_code)
            except InvalidMessage:
                self._report("the handshake got no valid HTTP response")
            except (OSError, ImportError) as error:
                self._report(f"{type(error).__name__}: {error}")
            except Exception as error:  # noqa: BLE001
                # The text may quote the URL, with its token.
                self._report(type(error).__name__)
            if self._has_ended_socket:
                self._has_ended_socket = False
                continue
            if self._offer and self._offer.is_due:
                self._on_failed_offer(self._offer)
            await asyncio.sleep(backoff(self._failures))
            self._failures += 1

    async def _attempt(self, url: ClientUrl) -> None:
        session = self._session
        responses = min(RESUME_RESPONSES + self._failures, CONNECT_RESPONSES)
        if not session.can_resume:
            responses = CONNECT_RESPONSES
            await self._forget_predecessor(url)
        address = await self._engine.call(lambda: session.address(url))
        try:
            socket = await dial(address, responses * self._response_seconds)
        except Exception:
            self._on_failed_dial(len(address))
            raise
        self._long_url_failures = 0
        session.note_progress()
        code = None
        try:
            code = await self._serve(socket, url)
        finally:
            self._engine.post(
                lambda: session.on_socket_end(code in CLOSE_FOR_BAD_FRAME)
            )
            socket.transport.abort()
        await self._engine.call(lambda: self._on_close(code, socket.close_reason or ""))

    def _on_failed_dial(self, length: int) -> None:
        is_long = length > URL_BYTES_MAX
        self._long_url_failures = self._long_url_failures + 1 if is_long else 0
        if self._long_url_failures == LONG_URL_FAILURES:
            text = "The client keeps failing to connect. %s"
            log_later(logging.ERROR, text, describe_long_url(length))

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
                    self._engine.post_here(functools.partial(on_frame, frame, encoded))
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
        `Forbidden` or for `refresh_token`. Only a resume can present that token, so it
        then ends the socket.
        """
        session = self._session
        while True:
            await self._engine.step_with(self._has_blocked_requests)
            if not session.is_attached:
                continue
            self.refreshes.answer(url.refreshes)
            if self._offer and self._offer.url is url:
                self._url = url
                self._offer = None
                session.wants_rights = False
                self._engine.request_step()
            elif self._offer:
                self._offer.is_due = True
                self._end_socket(socket)
                return
            await self._forget_predecessor(url)
            session.wants_rights |= self.refreshes.has_waiter()
            if not session.wants_rights:
                continue
            new_url = await self._fetch_rights()
            # An ack that is lost with the socket can cost a gap.
            await self._pause_until(self._has_all_acks)
            self._pace.note_refused(session.groups.forbidden)
            session.wants_rights = False
            has_new_rights = new_url is not None and new_url.rights != url.rights
            is_wanted = has_new_rights or self.refreshes.has_waiter()
            # A resume also tells whether the server has added the session to a group.
            if is_wanted or session.groups.forbidden:
                self._make_offer(new_url)
                self._end_socket(socket)
                return
            self._engine.request_step()

    def _has_blocked_requests(self) -> bool:
        session = self._session
        if self._offer or session.state.predecessor:
            return True
        return session.wants_rights or self.refreshes.has_waiter()

    def _end_socket(self, socket: Socket) -> None:
        self._session.is_attached = False
        self._has_ended_socket = True
        socket.transport.abort()

    async def _fetch_rights(self) -> ClientUrl | None:
        """Repeats a failed call of `get_url` only for a join, which can't ask again."""
        groups = self._session.groups
        for tries in range(TRIES_MAX):
            # The pause keeps a queue of forbidden messages from flooding `get_url`.
            await self._pause_until(self._may_fetch_now)
            url = await self._fetch_url(1 if tries else CONNECT_RESPONSES)
            if url or not groups.forbidden:
                return url
            self._pace.note_refused(groups.forbidden)
        return None

    def _make_offer(self, url: ClientUrl | None) -> None:
        if url and url is not self._url:
            self._offer = Offer(url)
            self._session.wants_rights = True

    def _on_failed_offer(self, offer: Offer) -> None:
        offer.is_due = False
        offer.failures += 1
        if offer.failures < TRIES_MAX:
            return
        text = f"The client can't connect with its new token: {self._problem}."
        length = len(self._session.address(offer.url))
        if length > URL_BYTES_MAX:
            text += f" {describe_long_url(length)}."
        self._drop_offer(offer, Unavailable(text), text)

    def _drop_offer(self, offer: Offer, error: Exception, text: str) -> None:
        log_later(logging.ERROR, "%s The session keeps its old token.", text)
        self.refreshes.answer(offer.url.refreshes, error)
        self._offer = None
        self._session.wants_rights = False
        self._session.groups.token_problem = text

    async def _pause_until(self, condition: Callable[[], bool]) -> None:
        """Waits for one tick at most."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._response_seconds / RESPONSE_TICKS):
                while not condition():
                    # A condition may use up credit, so the engine must not try it too.
                    await self._engine.step_with(lambda: True)

    def _may_fetch_now(self) -> bool:
        groups = self._session.groups
        # A join that is not sent yet would wait for the pause too.
        has_new_group = self._pace.has_new_group(groups.forbidden | groups.unsent())
        is_urgent = has_new_group or self.refreshes.has_waiter()
        return is_urgent and self._pace.take_credit()

    def _has_all_acks(self) -> bool:
        return not (self._session.groups.in_flight or self._session.outbox.in_flight)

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

    def _on_close(self, code: int | None, reason: str) -> None:
        log_later(logging.INFO, "The socket has closed with the code %s", code)
        if code == CLOSE_TOKEN_REFUSED:
            self._session.groups.on_token_refused()
            # A revocation may suspend a session whose token it spares. So a fixed URL
            # counts as refused only at the second 4001 in a row.
            if self._was_token_refused or not isinstance(self._source, ClientUrl):
                self._on_refusal(f"close code {code}: {reason.removesuffix('.')}")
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
            self._report_foreign(status)
            if status in (401, 403) and not (self._offer and self._offer.is_due):
                # The URL may have a ticket for the proxy, which has expired.
                self._url = None
        elif status == 400 and "Sec-WebSocket-Version" in error.response.headers:
            # The URL is good, and works again once the device is in another network.
            self._report("a proxy blocks WebSockets: it removes the header Upgrade")
        elif 400 <= status < 500 and status not in (408, 429):
            # The body names the cause, such as the gateway's time for an expired token.
            cause = error.response.body.decode(errors="replace").strip()
            self._on_refusal(f"status {status}: {cause.removesuffix('.')}")
        else:
            self._report(f"status {status}")

    def _report_foreign(self, status: int) -> None:
        problem = f"status {status}, which is not a gateway's"
        if status in BLOCKING_STATUSES:
            problem += f": {MAY_BLOCK}, or the endpoint URL is wrong"
        self._report(problem)

    def _on_refusal(self, reason: str) -> None:
        text = f"The gateway refuses the URL: {reason}."
        if isinstance(self._source, ClientUrl):
            raise AccessDenied(text)
        error = Unauthorized(401, {"code": "Unauthorized", "message": text})
        if self._offer and self._offer.is_due:
            self._drop_offer(self._offer, error, text)
            return
        if self._url:
            self.refreshes.answer(self._url.refreshes, error)
        self._url = None
        self._report(reason)

    async def _choose_url(self) -> ClientUrl | None:
        """A resume keeps its token, so it works while the application's server is down."""
        if self._url is None or not self._session.can_resume:
            self._offer = None
            self._url = await self._fetch_url(CONNECT_RESPONSES)
        elif self._offer and self._offer.is_due:
            return self._offer.url
        elif not self._offer and self.refreshes.has_waiter(after=self._url.refreshes):
            self._make_offer(await self._fetch_url(CONNECT_RESPONSES))
            return self._offer.url if self._offer else self._url
        elif self._long_url_failures >= LONG_URL_FAILURES:
            # The application's server may have shortened its tokens.
            self._url = await self._fetch_url(responses=1) or self._url
        elif self._failures and self._failures % ADDRESS_FAILURES == 0:
            url = await self._fetch_url(responses=1)
            if url and url.endpoint != self._url.endpoint:
                self._url = url
        return self._url

    async def _fetch_url(self, responses: int) -> ClientUrl | None:
        url, refreshes = await self._ask_source(responses * self._response_seconds)
        if isinstance(url, str):
            problem = f"get_url has failed with {url}"
            self._report(problem)
            self.refreshes.answer(refreshes, Unavailable(problem))
            self._session.groups.token_problem = problem
            return None
        self._session.groups.token_problem = None
        # An older token must not replace this one.
        self._offer = None
        url.refreshes = refreshes
        await self._engine.call(lambda: self._session.check_owner(url))
        # Only the first URL is progress: an offline device may get one for each attempt.
        if not self._failures:
            self._session.note_progress()
        return url

    async def _ask_source(self, seconds: float) -> tuple[ClientUrl | str, int]:
        """Also returns `refreshes.count` at the start of the call that has answered."""
        if isinstance(self._source, ClientUrl):
            return self._source, 0
        # A thread can't be cancelled, so an earlier call may still be the first to answer.
        calls = self._url_calls
        call = asyncio.ensure_future(self._source())
        call.add_done_callback(calls.pop)
        seconds *= 1 + len(calls) // HANGING_CALLS
        calls[call] = self.refreshes.count
        counts = calls.copy()
        done, _ = await asyncio.wait(
            calls, timeout=seconds, return_when=asyncio.FIRST_COMPLETED
        )
        if not done:
            return "TimeoutError: it did not answer in time", counts[call]
        answer = done.pop()
        result = "CancelledError" if answer.cancelled() else answer.result()
        return result, counts[answer]

    def _report(self, problem: str) -> None:
        """Hours offline must not fill a device's log, so a repeat is not logged."""
        self._problem = problem
        kind = VARYING.sub("", problem)
        if kind != self._last_problem:
            log_later(logging.WARNING, "The client will try again: %s", problem)
        self._last_problem = kind
