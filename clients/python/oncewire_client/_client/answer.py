"""What the engine hands to the application's threads, without ever waiting for them."""

import asyncio
import contextlib
import copy
from collections.abc import Callable, Iterator
from typing import Generic, TypeVar

T = TypeVar("T")


class Answer(Generic[T]):
    """A future without a lock. A signal handler may call the client at any point, and
    would wait for ever if the engine needed a lock that the interrupted code holds.
    """

    def __init__(self) -> None:
        self.is_given = False
        self.is_in_doubt = False
        """True once the call has queued a message, which may be sent even if the call fails."""
        self._wakers: list[Callable[[], object]] = []

    def give(self, result: T | BaseException) -> None:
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
        if isinstance(self._result, BaseException):
            raise copy_of(self._result)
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


def copy_of(error: BaseException) -> BaseException:
    """Gives each caller its own error, because raising one changes its traceback."""
    try:
        duplicate = copy.copy(error)
    except TypeError:
        # The application's subclass of AccessDenied may take other arguments.
        return error
    duplicate.__cause__ = error.__cause__
    return duplicate
