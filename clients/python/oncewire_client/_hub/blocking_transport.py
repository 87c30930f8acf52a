"""The transport of `Hub` and of all workers, on the connections of urllib3."""

import concurrent.futures
import contextlib
import functools
import http.client
import io
import os
import socket
import ssl
import threading
import time
from collections.abc import Hashable
from concurrent.futures import Future
from typing import Any, cast

from urllib3 import exceptions
from urllib3.connection import HTTPConnection, HTTPSConnection, ProxyConfig

from .connection_limit import ConnectionLimit
from .response import Response
from .route import Route, address_of
from .transport import IDLE_SECONDS_MAX, NoResponse, Request, Timeouts

IDLE_CONNECTIONS_MAX = 20
NETWORK_ERRORS = (OSError, http.client.HTTPException, exceptions.HTTPError)


class BlockingTransport:
    """Its coroutines block, and never suspend.

    It keeps its own pool. That of urllib3 can deadlock in a signal handler, reuses a
    connection of any age, and reports a hanging TLS handshake like a lost response.
    """

    def __init__(self) -> None:
        self._pools: dict[Hashable, _Pool] = {}

    def connection_limit(self) -> ConnectionLimit:
        return self._pool().limit

    async def request(self, request: Request, timeouts: Timeouts) -> Response:
        pool = self._pool()
        connection = pool.take() or _Connection(Route(request.endpoint))
        try:
            response = connection.exchange(request, timeouts)
        except BaseException:
            connection.close()
            raise
        pool.put_back(connection)
        return response

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def wait(self, future: Future[Any], seconds: float) -> None:
        concurrent.futures.wait([future], seconds)

    async def close(self) -> None:
        if pool := self._pools.pop(_socket_owner(), None):
            pool.close()

    def _pool(self) -> _Pool:
        owner = _socket_owner()
        return self._pools.get(owner) or self._pools.setdefault(owner, _Pool())


class _Turn:
    def __init__(self) -> None:
        self._asleep = threading.Lock()
        self._asleep.acquire()

    def wake(self) -> None:
        self._asleep.release()

    async def wait(self, seconds: float) -> None:
        self._asleep.acquire(timeout=seconds)


class _Pool:
    def __init__(self) -> None:
        self.limit = ConnectionLimit(_Turn)
        self._idle: list[_Connection] = []
        self._is_closed = False

    def take(self) -> _Connection | None:
        while connection := self._pop():
            if connection.is_reusable():
                return connection
            connection.close()
        return None

    def put_back(self, connection: _Connection) -> None:
        if self._is_closed or len(self._idle) >= IDLE_CONNECTIONS_MAX:
            connection.close()
        else:
            self._idle.append(connection)

    def close(self) -> None:
        self._is_closed = True
        while connection := self._pop():
            connection.close()

    def _pop(self) -> _Connection | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None


class _Connection:
    def __init__(self, route: Route) -> None:
        self._route = route
        self._http = _http_connection(route)
        self._used_at = time.monotonic()

    def is_reusable(self) -> bool:
        is_recent = time.monotonic() - self._used_at < IDLE_SECONDS_MAX
        return is_recent and self._http.is_connected

    def exchange(self, request: Request, timeouts: Timeouts) -> Response:
        was_sent = False
        try:
            if self._http.is_closed:
                self._http.timeout = timeouts.connect_seconds
                self._http.connect()
            timeouts.on_connected()
            read_in_time = functools.partial(_TimedResponse, timeouts)
            self._http.response_class = cast(type[_TimedResponse], read_in_time)
            self._http.timeout = timeouts.next_wait_seconds()
            was_sent = True
            self._send(request)
            response = self._http.getresponse()
        except NETWORK_ERRORS as error:
            is_timeout = _is_timeout(error)
            raise NoResponse(error, was_sent=was_sent, is_timeout=is_timeout) from error
        self._used_at = time.monotonic()
        reason = response.reason or ""
        return Response(response.status, reason, response.headers, response.data)

    def close(self) -> None:
        self._http.close()

    def _send(self, request: Request) -> None:
        route = self._route
        is_forwarded = route.proxy is not None and route.gateway.scheme == "http"
        prefix = request.endpoint if is_forwarded else route.gateway.path or ""
        headers = {
            "accept-encoding": "gzip, deflate",
            **route.request_headers,
            **request.headers,
        }
        # A server may refuse a large body, and hang up before the end. Its response
        # can still be read.
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
            self._http.request(
                request.method, prefix + request.path, request.content, headers
            )


class _TimedResponse(http.client.HTTPResponse):
    """A socket's timeout applies to each read, and a blocking read can't be cancelled.
    So this response sets the timeout before each read, also within the headers.
    """

    def __init__(
        self, timeouts: Timeouts, sock: socket.socket, *args: Any, **kwargs: Any
    ) -> None:
        super().__init__(sock, *args, **kwargs)
        self.fp = io.BufferedReader(_TimedReader(self.fp.detach(), sock, timeouts))

    def begin(self) -> None:
        """Skips interim responses, such as a proxy's 103. The next request on this
        connection would otherwise get this one's final response.
        """
        super().begin()
        while self.status < http.HTTPStatus.OK:
            # With headers, `begin` does nothing.
            self.headers = None  # type: ignore[assignment]
            super().begin()


class _TimedReader(io.RawIOBase):
    def __init__(
        self, source: io.RawIOBase, sock: socket.socket, timeouts: Timeouts
    ) -> None:
        self._source = source
        self._socket = sock
        self._timeouts = timeouts

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        self._socket.settimeout(self._timeouts.next_wait_seconds())
        byte_count = self._source.readinto(buffer)
        self._timeouts.on_received(byte_count or 0)
        return byte_count

    def close(self) -> None:
        self._source.close()
        super().close()


def _http_connection(route: Route) -> HTTPConnection:
    """Returns a connection that is not open yet."""
    host, port = address_of(route.proxy or route.gateway)
    if route.tls is None:
        return HTTPConnection(host, port)
    if route.proxy is None or route.gateway.scheme == "http":
        return HTTPSConnection(host, port, ssl_context=route.tls)
    config = ProxyConfig(route.tls, False, None, None)
    tunnel = HTTPSConnection(
        host, port, ssl_context=route.tls, proxy=route.proxy, proxy_config=config
    )
    _, gateway_port = address_of(route.gateway)
    scheme = str(route.proxy.scheme)
    tunnel.set_tunnel(
        str(route.gateway.host), gateway_port, route.tunnel_headers, scheme
    )
    return tunnel


def _is_timeout(error: Exception) -> bool:
    # urllib3 derives the error for a refused connection from that for a timeout.
    if isinstance(error, exceptions.NewConnectionError):
        return False
    return isinstance(error, TimeoutError | exceptions.TimeoutError)


def _socket_owner() -> Hashable:
    """Identifies the callers that may use each other's sockets.

    A forked child must not use its parent's, and uWSGI forks without telling Python. A
    socket from before gevent's patches would block all greenlets, and one of gevent's
    works only in its native thread.
    """
    is_patched = socket.socket.__module__ != "socket"
    return os.getpid(), threading.get_native_id() if is_patched else None
