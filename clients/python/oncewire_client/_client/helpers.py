"""The threads that work for the engine.

The engine's own thread runs no code of the application, such as a log handler or
`get_url`. That code may block, or call the client and so wait for the engine.
"""

import contextlib
import inspect
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future

from .._threads import Pool, in_thread, log, pending, resolve

# How long `close` waits for a log handler.
LAST_LOG_SECONDS = 5

# Only an engine's thread has the attribute `helpers`.
_thread = threading.local()


class Helpers:
    """One engine's threads for log handlers, `get_url` and name lookups."""

    def __init__(self) -> None:
        self.is_exiting = False
        """True once the program exits. From then on, no thread is started."""
        self._logger = Pool(1)
        self._spare = Pool(1)
        """Runs the calls for which no new thread can be started."""

    def start(self) -> None:
        """Starts the threads now, because Python may refuse that during the exit."""
        self._logger.submit(lambda: None)
        self._spare.submit(lambda: None)

    def mark_engine_thread(self) -> None:
        _thread.helpers = self

    def is_engine_thread(self) -> bool:
        return _current() is self

    def run[T](self, function: Callable[[], T]) -> Future[T]:
        """Uses a new thread if it can, so that a call that hangs holds up no other."""
        if not self.is_exiting:
            with contextlib.suppress(RuntimeError):
                return in_thread(function)
        future: Future[T] = pending()
        self._spare.submit(lambda: resolve(future, function))
        return future

    def log(self, write: Callable[[], object]) -> None:
        def write_or_skip() -> None:
            # The pool would log a handler's error, and so call that handler again.
            with contextlib.suppress(Exception):
                write()

        self._logger.submit(write_or_skip)

    def close(self) -> None:
        has_logged = threading.Event()
        self._logger.submit(has_logged.set)
        self._logger.close()
        self._spare.close()
        has_logged.wait(LAST_LOG_SECONDS)


def require_native_threads() -> None:
    """The patches of gevent and eventlet turn threads into greenlets. All of them would
    then seem to run in the engine's event loop, where Django refuses queries.
    """
    if not inspect.isbuiltin(threading.get_ident):
        raise RuntimeError(
            "Client needs native threads, which gevent or eventlet has replaced. Use Hub instead."
        )


def log_later(level: int, text: str, *arguments: object) -> None:
    """Logs, but never in an engine's thread."""
    if helpers := _current():
        helpers.log(lambda: log.log(level, text, *arguments))
    else:
        log.log(level, text, *arguments)


def divert_records(logger: logging.Logger) -> None:
    """Moves what a library logs in an engine's thread to that engine's log thread."""

    def is_handled_here(record: logging.LogRecord) -> bool:
        helpers = _current()
        if helpers:
            helpers.log(lambda: logger.handle(record))
        return helpers is None

    logger.addFilter(is_handled_here)


def _current() -> Helpers | None:
    """Returns the helpers of the engine whose thread this is, if any."""
    return getattr(_thread, "helpers", None)


divert_records(logging.getLogger("asyncio"))
