"""What the engine hands to the application's threads, without ever waiting for them."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Generic, TypeVar

from .._threads import Pool, log

T = TypeVar("T")

# Each engine has its own thread for this.
log_thread: ContextVar[Pool] = ContextVar("log_thread")


def log_later(level: int, text: str, *arguments: object) -> None:
    """Logs in another thread, because a log handler may block, or call the client."""
    if log.isEnabledFor(level):
        log_thread.get().submit(lambda: log.log(level, text, *arguments))


class Answer(Generic[T]):
    """A future without a lock. A signal handler may call the client at any point, and
    would wait for ever if the engine needed a lock that the interrupted code holds.
    """

    def __init__(self) -> None:
        self.is_given = False
        self._wakers: list[Callable[[], object]] = []

    def give(self, result: T | Exception) -> None:
        """Only the first result counts."""
        if self.is_given:
            return
        self._result = result
        self.is_given = True
        for wake in self._wakers.copy():
            # The waiter's event loop may have closed.
            with contextlib.suppress(RuntimeError):
                wake()

    def result(self) -> T:
        if not self.is_given:
            raise TimeoutError
        if isinstance(self._result, Exception):
            raise self._result
        return self._result

    @contextlib.contextmanager
    def waking(self, wake: Callable[[], object]) -> Iterator[None]:
        """Has the engine call `wake` if it gives the answer during the block."""
        self._wakers.append(wake)
        try:
            yield
        finally:
            self._wakers.remove(wake)

    async def wait(self) -> T:
        loop = asyncio.get_running_loop()
        given = asyncio.Event()
        with self.waking(lambda: loop.call_soon_threadsafe(given.set)):
            if not self.is_given:
                await given.wait()
        return self.result()
