"""Calling a function when the process exits."""

import atexit
import multiprocessing.util
from collections.abc import Callable


class ExitHook:
    """A forked child of `multiprocessing` may skip `atexit`, but runs that module's
    finalizers. A spawned one runs both, and so calls the function twice.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._finalizer = None
        atexit.register(function)
        if multiprocessing.parent_process():
            self._finalizer = multiprocessing.util.Finalize(
                None, function, exitpriority=0
            )

    def cancel(self) -> None:
        atexit.unregister(self._function)
        if self._finalizer:
            self._finalizer.cancel()
