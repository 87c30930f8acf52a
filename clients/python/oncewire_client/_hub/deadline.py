"""The time by which a whole response must have arrived.

A timeout of httpx applies to each read, so a peer that sends one byte a second never
reaches it. httpx has no limit for a whole response, and a blocking read can't be
cancelled. So we shorten the timeout of each read. The `trace` extension of httpx hands
us each new socket, and we replace that socket's `read`.
"""

import contextlib
import time
import weakref
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

# The speed of the slowest link that the gateway allows for.
SLOW_BYTES_PER_SECOND = 10_000
# A timeout of 0 would make the socket non-blocking.
READ_SECONDS_MIN = 0.001
SOCKET_EVENTS = (".connect_tcp.complete", ".start_tls.complete")


class Deadline:
    """When a response is late. Each 10 kB received adds a second, for slow links."""

    def __init__(self, seconds: float) -> None:
        self._end = time.monotonic() + seconds

    def shorten(self, timeout: float | None) -> float | None:
        if timeout is None:
            return None
        remaining = max(self._end - time.monotonic(), READ_SECONDS_MIN)
        return min(timeout, remaining)

    def extend(self, received: bytes) -> None:
        self._end += len(received) / SLOW_BYTES_PER_SECOND


# A socket serves many requests, so each read looks up the deadline of its own request.
_current: ContextVar[Deadline] = ContextVar("deadline")


@contextlib.contextmanager
def response_within(seconds: float) -> Iterator[None]:
    """Surrounds a request whose `trace` is `limit_reads` or `limit_async_reads`. A
    response that is late raises httpx.ReadTimeout.
    """
    token = _current.set(Deadline(seconds))
    try:
        yield
    finally:
        _current.reset(token)


def limit_reads(event: str, info: dict[str, Any]) -> None:
    if not event.endswith(SOCKET_EVENTS):
        return
    # A cycle of references would keep the socket of a forgotten hub open.
    stream: Any = weakref.proxy(info["return_value"])

    def read(max_bytes: int, timeout: float | None = None) -> bytes:
        deadline = _current.get()
        data: bytes = stream.__class__.read(
            stream, max_bytes, deadline.shorten(timeout)
        )
        deadline.extend(data)
        return data

    stream.read = read


async def limit_async_reads(event: str, info: dict[str, Any]) -> None:
    if not event.endswith(SOCKET_EVENTS):
        return
    stream: Any = weakref.proxy(info["return_value"])

    async def read(max_bytes: int, timeout: float | None = None) -> bytes:
        deadline = _current.get()
        timeout = deadline.shorten(timeout)
        data: bytes = await stream.__class__.read(stream, max_bytes, timeout)
        deadline.extend(data)
        return data

    stream.read = read
