"""The transport of `AsyncHub`, on aiohttp."""

import asyncio
import contextlib
import io
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import aiohttp
from yarl import URL

from .._threads import wait_in_loop
from .connection_limit import ConnectionLimit
from .response import Response
from .route import Route
from .transport import IDLE_SECONDS_MAX, NoResponse, Request, Timeouts

# These failures come before the request's first byte.
NOT_SENT = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.ClientHttpProxyError,
)
NETWORK_ERRORS = (OSError, aiohttp.ClientError, aiohttp.http.HttpProcessingError)
# A reverse proxy may add a header above aiohttp's limit. This one is that of `Hub`.
HEADER_BYTES_MAX = 2**16
# aiohttp warns of a larger body, unless it can write the body piece by piece.
WHOLE_BODY_BYTES_MAX = 2**20


class AsyncTransport:
    """Serves any number of event loops."""

    def __init__(self) -> None:
        # A connection belongs to the event loop that opened it.
        self._pools: dict[asyncio.AbstractEventLoop, _Pool] = {}

    def connection_limit(self) -> ConnectionLimit:
        return self._pool().limit

    async def request(self, request: Request, timeouts: Timeouts) -> Response:
        try:
            return await self._pool().exchange(request, timeouts)
        except NETWORK_ERRORS as error:
            raise _no_response(error) from error

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, future: Future[Any], seconds: float) -> None:
        await wait_in_loop(future, seconds)

    async def close(self) -> None:
        if pool := self._pools.pop(asyncio.get_running_loop(), None):
            await pool.session.close()

    def _pool(self) -> _Pool:
        loop = asyncio.get_running_loop()
        if loop not in self._pools:
            for other in list(self._pools):
                if other.is_closed():
                    self._pools.pop(other, None)
            self._pools[loop] = _Pool(loop)
        return self._pools[loop]


class _Turn:
    """An `asyncio.Event` with a timeout would cost several times as much."""

    _woken: asyncio.Future[None] | None = None

    def wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    async def wait(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        self._woken = loop.create_future()
        timer = loop.call_later(seconds, self.wake)
        try:
            await self._woken
        finally:
            timer.cancel()


class _Pool:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.limit = ConnectionLimit(_Turn)
        self._route: Route | None = None
        self._loop = loop
        # With a cache of addresses, all retries could go to a gateway that has moved.
        self._connector = _Connector(
            limit=0, keepalive_timeout=IDLE_SECONDS_MAX, use_dns_cache=False
        )
        self.session = aiohttp.ClientSession(
            connector=self._connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
            middlewares=[_without_retry],
        )
        weakref.finalize(self, _discard, self.session, loop)

    async def exchange(self, request: Request, timeouts: Timeouts) -> Response:
        def extend_timer() -> None:
            timer.reschedule(self._loop.time() + timeouts.next_wait_seconds())

        def start_timer() -> None:
            timeouts.on_connected()
            extend_timer()

        chunks = []
        async with asyncio.timeout(None) as timer:
            with self._connector.reporting_to(start_timer):
                response = await self._send(request, timeouts.connect_seconds)
            async with response:
                while not response.content.at_eof():
                    if not response.content.is_eof():
                        extend_timer()
                    chunk = await response.content.readany()
                    timeouts.on_received(len(chunk))
                    chunks.append(chunk)
        reason = response.reason or ""
        return Response(response.status, reason, response.headers, b"".join(chunks))

    async def _send(
        self, request: Request, connect_seconds: float
    ) -> aiohttp.ClientResponse:
        if self._route is None:
            self._route = Route(request.endpoint)
        route = self._route
        body = request.content or b""
        is_large = len(body) > WHOLE_BODY_BYTES_MAX
        return await self.session.request(
            request.method,
            URL(request.endpoint + request.path, encoded=True),
            data=io.BytesIO(body) if is_large else request.content,
            headers={**route.request_headers, **request.headers},
            allow_redirects=False,
            proxy=route.proxy.url if route.proxy else None,
            proxy_headers=route.tunnel_headers or None,
            ssl=route.tls or True,
            server_hostname=route.certificate_name,
            timeout=aiohttp.ClientTimeout(connect=connect_seconds),
        )


class _Connector(aiohttp.TCPConnector):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._listeners: dict[asyncio.Task[Any] | None, Callable[[], None]] = {}

    @contextlib.contextmanager
    def reporting_to(self, listener: Callable[[], None]) -> Iterator[None]:
        """Calls `listener` when this task's request has a connection, new or idle. The
        tracing of aiohttp could do that too, but costs each call more CPU time.
        """
        task = asyncio.current_task()
        self._listeners[task] = listener
        try:
            yield
        finally:
            del self._listeners[task]

    async def connect(self, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*args, **kwargs)
        self._listeners[asyncio.current_task()]()
        return connection

    def __del__(self, _warnings: Any = None) -> None:
        """Logs no error, because an application need not close its hub."""

    def close_at_once(self) -> None:
        """`close` starts a task, which causes a warning if the loop stops first."""
        self._close()


def _discard(session: aiohttp.ClientSession, loop: asyncio.AbstractEventLoop) -> None:
    """Closes the connections of a hub that the application has dropped."""
    connector = session.connector
    if not isinstance(connector, _Connector):
        return
    session.detach()
    # The sockets of an event loop that has ended are closed when they are collected.
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(connector.close_at_once)


async def _without_retry(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """After these errors, aiohttp would repeat a PUT or a DELETE, and so hide that the
    first attempt may have run.
    """
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise _no_response(error) from error


def _no_response(error: Exception) -> NoResponse:
    was_sent = not isinstance(error, NOT_SENT)
    is_timeout = isinstance(error, TimeoutError)
    return NoResponse(error, was_sent=was_sent, is_timeout=is_timeout)
