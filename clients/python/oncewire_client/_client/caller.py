"""How the application waits for the engine. `Client` runs the code of `AsyncClient` with
a `BlockingCaller`, which blocks its thread wherever a `Caller` would suspend its task.
"""

import asyncio
import math
import sqlite3
import threading
import time
from collections.abc import Callable

from .answer import Answer
from .engine import Engine

# On Windows, Ctrl-C does not interrupt the wait for a lock.
BLOCK_SECONDS_MAX = 0.25
# After this many calls that did not have to wait, other tasks get a turn.
DIRECT_CALLS_MAX = 100


class Caller:
    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._direct_calls = 0

    async def wait[T](self, answer: Answer[T], deadline: float = math.inf) -> T:
        """Returns the answer's result, or raises TimeoutError at the deadline."""
        return await answer.wait(deadline - time.monotonic())

    async def call[T](self, function: Callable[[], T]) -> T:
        """Runs `function` in a step, and returns once its effect is on the disk."""
        return await self.wait(self.engine.submit(function))

    async def call_directly[T](self, function: Callable[[], T]) -> T:
        """Runs `function` in this thread unless a step is under way. That saves a reader
        a sync and two thread switches for each message. Ctrl-C may interrupt it anywhere.
        """
        if self.engine.is_stepping:
            return await self._call_before_pause(function)
        try:
            with self.engine.step_lock:
                self.engine.raise_if_stopped()
                result = function()
        except sqlite3.Error:
            # The engine decides what a failure of the store means.
            return await self.call(function)
        # This comes last, so that a cancellation can't keep `function` from running.
        self._direct_calls += 1
        if self._direct_calls % DIRECT_CALLS_MAX == 0:
            await self._pass_turn()
        return result

    async def _call_before_pause[T](self, function: Callable[[], T]) -> T:
        """The reader can only use a pause that follows the step with its answer."""

        def in_step() -> T:
            self.engine.has_waiting_reader = True
            return function()

        return await self.call(in_step)

    async def _pass_turn(self) -> None:
        await asyncio.sleep(0)


class BlockingCaller(Caller):
    async def wait[T](self, answer: Answer[T], deadline: float = math.inf) -> T:
        if self.engine.helpers.is_engine_thread():
            # The garbage collector may call a `__del__` method in any thread.
            raise RuntimeError("the client's own thread can't wait for the client")
        given = threading.Lock()
        given.acquire()
        answer.wakers.append(given.release)
        # This thread has the lock if a signal handler has interrupted `call_directly`.
        had_step_lock = self._release_step_lock()
        try:
            while not answer.is_given and (seconds := deadline - time.monotonic()) > 0:
                given.acquire(timeout=min(seconds, BLOCK_SECONDS_MAX))
        finally:
            if had_step_lock:
                self.engine.step_lock.acquire()
            answer.wakers.remove(given.release)
        return answer.result()

    def _release_step_lock(self) -> bool:
        try:
            self.engine.step_lock.release()
        except RuntimeError:
            return False
        return True

    async def _pass_turn(self) -> None:
        pass


def deadline_after(seconds: float | None) -> float:
    return math.inf if seconds is None else time.monotonic() + seconds
