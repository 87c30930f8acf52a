"""What the workers of a process share: stop signals, forks, and its exit."""

import atexit
import contextlib
import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import NoReturn, Protocol

# How long an exiting process waits for the gateway.
EXIT_SECONDS_MAX = 3.0
# Stop signals within this time count as one. systemd and dumb-init signal a whole
# process group, and a launcher in that group, such as uv, passes the signal on as well.
REPEAT_SECONDS = 1.0


class Stoppable(Protocol):
    """What the process needs from a worker."""

    def interrupt(self) -> None: ...

    def give_back_all(self, deadline: float) -> None: ...


class RepeatWindow:
    """The time after a stop signal in which a further one is only a repeat."""

    def __init__(self) -> None:
        self._closes_at = -math.inf

    def is_open(self) -> bool:
        return time.monotonic() < self._closes_at

    def admit(self) -> bool:
        """Returns False for a repeat. Any other signal opens the window."""
        if self.is_open():
            return False
        self._closes_at = time.monotonic() + REPEAT_SECONDS
        return True


class _RepeatFilter:
    """A signal handler that calls another, except for repeats."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler
        self._window = RepeatWindow()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._window.admit():
            self.handler(number, frame)


class ExitProbe:
    """Tells whether the interpreter has begun to exit.

    Python waits for the threads of executors before it calls any `atexit` hook. The
    only earlier sign is that executors refuse new work.
    """

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(max_workers=1)

    def is_exiting(self) -> bool:
        try:
            self._executor.submit(lambda: None)
        except RuntimeError:
            return True
        return False


class Process[W: Stoppable]:
    """The workers of this process, and its signal handlers.

    It has no lock, because a signal handler and a forked child use it.
    """

    def __init__(self) -> None:
        # Each worker's process id. A forked child has a copy, but not the threads.
        self._workers: dict[W, int] = {}
        self._sigint_filter_users = 0
        self._listeners = 0
        self._is_terminating = False
        self._forking = threading.local()

    def add(self, worker: W) -> None:
        self._workers[worker] = os.getpid()

    def remove(self, worker: W) -> None:
        del self._workers[worker]

    def workers(self) -> list[W]:
        own = os.getpid()
        return [worker for worker, pid in self._workers.copy().items() if pid == own]

    def listen(self) -> bool:
        """Makes SIGTERM interrupt all workers, until `unlisten`. Returns False if the
        program has its own handler, or if this is not the main thread.
        """
        if signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, self._on_sigterm):
            return False
        try:
            signal.signal(signal.SIGTERM, self._on_sigterm)
        except ValueError:
            return False
        self._listeners += 1
        return True

    def unlisten(self) -> bool:
        """Returns True if SIGTERM has come, and it is for this caller to exit."""
        self._listeners -= 1
        if self._listeners == 0:
            self._restore_sigterm()
        must_exit = self._is_terminating
        self._is_terminating = False
        return must_exit

    @contextlib.contextmanager
    def filtering_sigint(self) -> Iterator[None]:
        """Keeps repeats from SIGINT's handler, if this is the main thread. At a second
        SIGINT, `asyncio.run` would cancel all tasks without asking the worker.
        """
        if not _filter_sigint():
            yield
            return
        self._sigint_filter_users += 1
        try:
            yield
        finally:
            self._sigint_filter_users -= 1
            if self._sigint_filter_users == 0:
                _restore_sigint()

    def force_exit(self) -> NoReturn:
        """Gives all jobs back, and exits without waiting for any thread or task."""
        try:
            self._on_exit()
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(1)

    def install_hooks(self) -> None:
        atexit.register(self._on_exit)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                before=self._before_fork,
                after_in_parent=self._after_fork,
                after_in_child=self._after_fork_in_child,
            )

    def _on_sigterm(self, *_: object) -> None:
        self._is_terminating = True
        for worker in self.workers():
            worker.interrupt()

    def _restore_sigterm(self) -> None:
        if signal.getsignal(signal.SIGTERM) == self._on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _on_exit(self) -> None:
        deadline = time.monotonic() + EXIT_SECONDS_MAX
        for worker in self.workers():
            worker.give_back_all(deadline)

    def _before_fork(self) -> None:
        """Holds SIGTERM back until the child has its default again. Python would drop
        one that came earlier.
        """
        self._forking.mask = None
        if self._listeners:
            self._forking.mask = signal.pthread_sigmask(
                signal.SIG_BLOCK, [signal.SIGTERM]
            )

    def _after_fork(self) -> None:
        mask = getattr(self._forking, "mask", None)
        if mask is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _after_fork_in_child(self) -> None:
        self._listeners = 0
        self._is_terminating = False
        self._sigint_filter_users = 0
        self._restore_sigterm()
        _restore_sigint()
        self._after_fork()


def exit_child(error: BaseException | None) -> NoReturn:
    """Ends a child that a handler has forked, and that has now left that handler. It
    must not go on as a copy of the worker, and settle its parent's job.
    """
    code = error.code if isinstance(error, SystemExit) else error
    status = 1
    try:
        if code is None or isinstance(code, int):
            status = code or 0
        else:
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status)


def _filter_sigint() -> bool:
    """Returns False if SIGINT has no handler, or if this is not the main thread."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        return False
    if not isinstance(handler, _RepeatFilter):
        handler = _RepeatFilter(handler)
    try:
        signal.signal(signal.SIGINT, handler)
    except ValueError:
        return False
    return True


def _restore_sigint() -> None:
    current = signal.getsignal(signal.SIGINT)
    if isinstance(current, _RepeatFilter):
        signal.signal(signal.SIGINT, current.handler)
