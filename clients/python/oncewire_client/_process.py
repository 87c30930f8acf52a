"""What the workers of a process share: SIGTERM, forks, and its exit."""

import atexit
import os
import signal
import sys
import threading
import time
import traceback
from typing import TYPE_CHECKING, NoReturn

if TYPE_CHECKING:
    from ._worker import Worker

# How long an exiting process waits for the gateway.
EXIT_SECONDS_MAX = 3.0


class Process:
    """The workers of this process, and its handler for SIGTERM.

    It has no lock, because a signal handler and a forked child use it.
    """

    def __init__(self) -> None:
        # Each worker's process id. A forked child has a copy, but not the threads.
        self._workers: dict[Worker, int] = {}
        self._listeners = 0
        self._is_terminating = False
        self._forking = threading.local()

    def add(self, worker: "Worker") -> None:
        self._workers[worker] = os.getpid()

    def remove(self, worker: "Worker") -> None:
        del self._workers[worker]

    def workers(self) -> list["Worker"]:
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
        self._restore_sigterm()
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


process = Process()
# The earlier an exit hook is registered, the later it runs. A job whose handler still
# runs is to be abandoned as late as possible.
process.install_hooks()
