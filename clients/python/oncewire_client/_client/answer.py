"""What the engine hands to the application's threads, without ever waiting for them."""

import asyncio
import contextlib
import copy
import math
from collections.abc import Callable


class Answer[T]:
    """A future without a lock. A signal handler may call the client at any point, and
    would wait for ever if the engine needed a lock that the interrupted code holds.
    """

    def __init__(self) -> None:
        self.is_given = False
        self.is_in_doubt = False
        """True once the call has queued a message, which may be sent even if the call fails."""
        self.wakers: list[Callable[[], object]] = []
        """The engine calls these when it gives the answer."""

    def give(self, result: T | BaseException) -> None:
        """Only the first result counts."""
        if self.is_given:
            return
        self._result = result
        self.is_given = True
        for wake in self.wakers.copy():
            # The waiter's event loop may have closed.
            with contextlib.suppress(RuntimeError):
                wake()

    def result(self) -> T:
        if not self.is_given:
            raise TimeoutError
        if isinstance(self._result, BaseException):
            raise copy_of(self._result)
        return self._result

    async def wait(self, seconds: float = math.inf) -> T:
        """Returns the result, or raises TimeoutError after `seconds`."""
        loop = asyncio.get_running_loop()
        woken = loop.create_future()

        def wake() -> None:
            if not woken.done():
                woken.set_result(None)

        def wake_from_engine() -> None:
            loop.call_soon_threadsafe(wake)

        timer = None if seconds == math.inf else loop.call_later(seconds, wake)
        self.wakers.append(wake_from_engine)
        try:
            if not self.is_given:
                await woken
        finally:
            self.wakers.remove(wake_from_engine)
            if timer:
                timer.cancel()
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
