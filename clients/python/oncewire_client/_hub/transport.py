"""What `Rest` needs from the network and from time, with or without asyncio."""

import math
import time
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol

from .connection_limit import ConnectionLimit
from .response import Response

# The speed of the slowest link that the gateway allows for.
SLOW_BYTES_PER_SECOND = 10_000
# An older connection is not used again, because a router may have forgotten it.
IDLE_SECONDS_MAX = 5.0


class Request(NamedTuple):
    method: str
    endpoint: str
    path: str
    """What follows the endpoint in the URL. It is percent-encoded, and has the query."""
    headers: Mapping[str, str]
    content: bytes | None


class Timeouts:
    """The time limits of one attempt.

    Once connected, the gateway may be silent for `seconds`. If `has_deadline`, the whole
    response must also arrive in that time, which each 10 kB extend by a second. So a slow
    link gets its time, but a peer that sends one byte a second can't hold the call for
    ever.
    """

    def __init__(
        self, seconds: float, connect_seconds: float, has_deadline: bool
    ) -> None:
        self.connect_seconds = connect_seconds
        self._seconds = seconds
        self._has_deadline = has_deadline
        self._deadline = math.inf

    def on_connected(self) -> None:
        if self._has_deadline:
            self._deadline = time.monotonic() + self._seconds

    def next_wait_seconds(self) -> float:
        remaining = min(self._seconds, self._deadline - time.monotonic())
        if remaining <= 0:
            raise TimeoutError("timed out")
        return remaining

    def on_received(self, byte_count: int) -> None:
        self._deadline += byte_count / SLOW_BYTES_PER_SECOND


class NoResponse(Exception):
    """An attempt has failed in the network."""

    def __init__(self, cause: Exception, *, was_sent: bool, is_timeout: bool) -> None:
        super().__init__(f"{type(cause).__name__}: {cause}".removesuffix(": "))
        self.was_sent = was_sent
        """False if the failure came before the request's first byte."""
        self.is_timeout = is_timeout


class Transport(Protocol):
    """Code that awaits only these methods serves both `Hub` and `AsyncHub`."""

    def connection_limit(self) -> ConnectionLimit:
        """Returns the limit of the connections that this caller can use."""

    async def request(self, request: Request, timeouts: Timeouts) -> Response:
        """Makes exactly one attempt, and follows no redirect. Raises `NoResponse`."""

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, future: Future[Any], seconds: float) -> None:
        """Returns when the future is done, or after `seconds`."""

    async def close(self) -> None:
        """Closes the connections. A later request opens a new one."""
