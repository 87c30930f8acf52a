"""How the application waits for the engine. `Client` runs the code of `AsyncClient` with
a `BlockingCaller`, which blocks its thread wherever a `Caller` would suspend its task.
"""

import asyncio
import contextlib
import math
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from .._threads import wait_in_loop
from .engine import Engine, typed

T = TypeVar("T")

# On Windows, Ctrl-C does not interrupt the wait for a lock.
BLOCK_SECONDS_MAX = 0.25
# After this many calls that did not have to wait, other tasks get a turn.
DIRECT_CALLS_MAX = 100


class Caller:
    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._direct_calls = 0

    async def wait(self, future: Future[T], deadline: float = math.inf) -> T:
        """Returns the future's result, or raises TimeoutError at the deadline."""
        if not future.done():
            await self._wait(future, deadline)
        return future.result(timeout=0)

    async def call(self, function: Callable[[], T]) -> T:
        """Runs `function` in a step, and returns once its effect is on the disk."""
        return await self.wait(self.engine.submit(function))

    async def call_directly(self, function: Callable[[], T]) -> T:
        """Runs `function` in this thread unless a step is under way. That saves a reader
        a sync and two thread switches for each message. Ctrl-C may interrupt it anywhere.
        """
        self._direct_calls += 1
        if self._direct_calls % DIRECT_CALLS_MAX == 0:
            await self._pass_turn()
        if self.engine.step_lock.locked():
            self.engine.has_waiting_reader = True
            return await self.call(function)
        with self.engine.step_lock:
            self.engine.raise_if_stopped()
            try:
                return function()
            except sqlite3.Error as error:
                raise typed(error) from error

    async def _wait(self, future: Future[Any], deadline: float) -> None:
        seconds = None if deadline == math.inf else deadline - time.monotonic()
        await wait_in_loop(future, seconds)

    async def _pass_turn(self) -> None:
        await asyncio.sleep(0)


class BlockingCaller(Caller):
    async def _wait(self, future: Future[Any], deadline: float) -> None:
        while not future.done() and (seconds := deadline - time.monotonic()) > 0:
            with contextlib.suppress(TimeoutError):
                future.result(min(seconds, BLOCK_SECONDS_MAX))

    async def _pass_turn(self) -> None:
        pass


def deadline_after(seconds: float | None) -> float:
    return math.inf if seconds is None else time.monotonic() + seconds
