"""The two ways to wait for the network and for time: blocking, and under asyncio."""

import asyncio
import concurrent.futures
import contextlib
import functools
import logging
import os
import socket
import ssl
import threading
import time
from collections.abc import Hashable, Iterator
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, Protocol

import httpx

from .._loopback import is_loopback
from .._threads import wait_in_loop
from .deadline import limit_async_reads, limit_reads

IDLE_CONNECTIONS_MAX = 20

# httpx logs each request at INFO, and an idle worker makes one every 2 seconds.
_is_our_request = ContextVar("is_our_request", default=False)
logging.getLogger("httpx").addFilter(lambda _: not _is_our_request.get())


class Transport(Protocol):
    """Code that awaits only these methods serves both `Hub` and `AsyncHub`."""

    async def request(
        self, method: str, url: httpx.URL, **options: Any
    ) -> httpx.Response:
        """Makes one attempt, with the options and the errors of httpx. Call it inside
        `response_within`.
        """

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, future: Future[None], seconds: float) -> None:
        """Returns when the future is done, or after `seconds`."""

    async def close(self) -> None:
        """Closes the connections. A later request opens a new one."""


class AsyncTransport:
    """Serves any number of event loops."""

    def __init__(self) -> None:
        # A connection belongs to the event loop that opened it.
        self._clients: dict[asyncio.AbstractEventLoop, httpx.AsyncClient] = {}

    async def request(
        self, method: str, url: httpx.URL, **options: Any
    ) -> httpx.Response:
        extensions = {"trace": limit_async_reads}
        with _unlogged():
            client = self._client(url)
            return await client.request(method, url, extensions=extensions, **options)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, future: Future[None], seconds: float) -> None:
        await wait_in_loop(future, seconds)

    async def close(self) -> None:
        if client := self._clients.pop(asyncio.get_running_loop(), None):
            await client.aclose()

    def _client(self, url: httpx.URL) -> httpx.AsyncClient:
        loop = asyncio.get_running_loop()
        if loop not in self._clients:
            for other in list(self._clients):
                if other.is_closed():
                    self._clients.pop(other, None)
            # Each call uses one connection. With a limit, a job's completion could have
            # to wait behind publishes that a full backlog holds up.
            limits = httpx.Limits(
                max_connections=None, max_keepalive_connections=IDLE_CONNECTIONS_MAX
            )
            self._clients[loop] = httpx.AsyncClient(limits=limits, **_settings_for(url))
        return self._clients[loop]


class BlockingTransport:
    """Its coroutines block, and never suspend. It has no thread and no lock, so it is
    safe across a fork, and in a signal handler.
    """

    def __init__(self) -> None:
        self._connections: dict[Hashable, _Connections] = {}

    async def request(
        self, method: str, url: httpx.URL, **options: Any
    ) -> httpx.Response:
        owner = _socket_owner()
        connections = self._connections.get(owner)
        if connections is None:
            connections = self._connections.setdefault(owner, _Connections())
        client = connections.take(url)
        extensions = {"trace": limit_reads}
        try:
            with _unlogged():
                return client.request(method, url, extensions=extensions, **options)
        finally:
            connections.put_back(client)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def wait(self, future: Future[None], seconds: float) -> None:
        concurrent.futures.wait([future], seconds)

    async def close(self) -> None:
        if connections := self._connections.pop(_socket_owner(), None):
            connections.close()


class _Connections:
    """Each connection is a client that serves one request at a time. In a shared
    client, one thread can close a connection that another has just taken, and so lose
    the response to a pull.
    """

    def __init__(self) -> None:
        self._idle: list[httpx.Client] = []
        self._is_closed = False

    def take(self, url: httpx.URL) -> httpx.Client:
        with contextlib.suppress(IndexError):
            return self._idle.pop()
        return httpx.Client(**_settings_for(url))

    def put_back(self, client: httpx.Client) -> None:
        if self._is_closed or len(self._idle) >= IDLE_CONNECTIONS_MAX:
            client.close()
        else:
            self._idle.append(client)

    def close(self) -> None:
        self._is_closed = True
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


@contextlib.contextmanager
def _unlogged() -> Iterator[None]:
    _is_our_request.set(True)
    try:
        yield
    finally:
        _is_our_request.set(False)


def _settings_for(url: httpx.URL) -> dict[str, Any]:
    # With `trust_env`, httpx uses the proxies that the environment names.
    return {"verify": _tls_for(url), "trust_env": not is_loopback(url.host)}


def _tls_for(url: httpx.URL) -> ssl.SSLContext:
    """All hubs share a context, because loading its certificates takes about 60 ms."""
    # A context is out of date if these variables change, or gevent replaces its class.
    authorities = (os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))
    return _cached_tls(url.scheme, (ssl.SSLContext, authorities))


@functools.cache
def _cached_tls(scheme: str, _cache_key: Hashable) -> ssl.SSLContext:
    if scheme == "https":
        return httpx.create_ssl_context()
    # Without a context, httpx would load the certificates. This one trusts nobody.
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def _socket_owner() -> Hashable:
    """Identifies the callers that may use each other's sockets.

    A forked child must not use its parent's, and uWSGI forks without telling Python. A
    socket from before gevent's patches would block all greenlets, and one of gevent's
    works only in its native thread.
    """
    is_patched = socket.socket.__module__ != "socket"
    return os.getpid(), threading.get_native_id() if is_patched else None
