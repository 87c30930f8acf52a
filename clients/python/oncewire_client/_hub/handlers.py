"""The two kinds of worker: one runs its handlers in threads, and one in tasks."""

import asyncio
import contextlib
import inspect
import logging
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import NoReturn

from .._threads import Pool, in_thread
from .job import AsyncJob, Job
from .rest import Rest
from .worker import STOPPED, TICK_SECONDS, Attempt, Options, Worker

Handler = Callable[[Job], object]
Hook = Callable[[Job], AbstractContextManager[object]]
AsyncHandler = Callable[[AsyncJob], Awaitable[object]]
AsyncHook = Callable[[AsyncJob], AbstractAsyncContextManager[object]]

NEEDS_PLAIN = "Hub.work needs a plain `def` handler without `yield`. For an `async def`, use AsyncHub.work"
NEEDS_ASYNC = "AsyncHub.work needs an `async def` handler without `yield`. For a plain one, use Hub.work"
NEEDS_HOOK = "around must be a function that takes a job, and returns a context manager: an async one for AsyncHub"

log = logging.getLogger("oncewire_client")


class ThreadWorker(Worker):
    """Runs the handlers in up to `concurrency` reused threads."""

    def __init__(
        self, rest: Rest, options: Options, handler: Handler, around: Hook | None
    ) -> None:
        if not callable(handler) or inspect.iscoroutinefunction(handler):
            raise TypeError(NEEDS_PLAIN)
        if around is not None and not callable(around):
            raise TypeError(NEEDS_HOOK)
        super().__init__(rest, options)
        self._handler = handler
        self._around: Hook = around or contextlib.nullcontext
        self._threads = Pool(options.concurrency)

    def _launch(self, attempt: Attempt) -> None:
        self._threads.submit(lambda: self._context.copy().run(self._handle, attempt))

    async def _exit(self) -> NoReturn:
        sys.exit()

    def _close(self) -> None:
        self._threads.close()
        super()._close()

    def _handle(self, attempt: Attempt) -> None:
        if not self._begin(attempt):
            return
        error = None
        try:
            self._call(attempt)
        except Exception as raised:  # noqa: BLE001
            error = raised
        except BaseException as raised:  # noqa: BLE001
            self._fail(attempt, raised)
        self._finish(attempt, error)

    def _call(self, attempt: Attempt) -> None:
        job = Job(attempt.message, attempt.lease, self.hub_rest)
        hook = self._around(job)
        if not isinstance(hook, AbstractContextManager):
            self._fail(attempt, TypeError(NEEDS_HOOK))
            return
        with hook:
            result = self._handler(job)
            # The body of such a handler has not run, so its job must not be completed.
            if (
                inspect.isawaitable(result)
                or inspect.isgenerator(result)
                or inspect.isasyncgen(result)
            ):
                self._fail(attempt, TypeError(NEEDS_PLAIN))


class TaskWorker(Worker):
    """Runs each handler in a task of the event loop in which it was created."""

    def __init__(
        self,
        rest: Rest,
        options: Options,
        handler: AsyncHandler,
        around: AsyncHook | None,
    ) -> None:
        if not callable(handler):
            raise TypeError(NEEDS_ASYNC)
        if around is not None and not callable(around):
            raise TypeError(NEEDS_HOOK)
        super().__init__(rest, options)
        self._handler = handler
        self._around: AsyncHook = around or contextlib.nullcontext
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._caller = asyncio.current_task()
        # An event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop_has_run = True
        self._has_reported_block = False
        # A task that ends only when `asyncio.run` cancels all tasks.
        self._sentinel: asyncio.Task[object] | None = None

    def _launch(self, attempt: Attempt) -> None:
        def create_task() -> None:
            task = self._loop.create_task(self._handle(attempt))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        self._loop.call_soon_threadsafe(create_task, context=self._context.copy())

    async def _exit(self) -> NoReturn:
        # Raised in a task, SystemExit would reach its parent during the cleanup of
        # `asyncio.run`, and cut that short.
        self._loop.call_soon(sys.exit)
        while True:
            await asyncio.sleep(TICK_SECONDS)

    def _leave_handlers(self) -> None:
        # At its end, `asyncio.run` waits for each registered task, so WorkerStuck would
        # never get out of it. "Extending asyncio" documents this function.
        for task in self._tasks:
            asyncio._unregister_task(task)
        self._sentinel = self._loop.create_task(asyncio.Event().wait())
        # Python closes the coroutines that it collects at the exit, and a handler that
        # catches everything would then spin. It collects nothing that a thread holds.
        in_thread(self._hold_tasks)
        super()._leave_handlers()

    def _hold_tasks(self) -> None:
        while self._tasks:
            time.sleep(TICK_SECONDS)

    def _is_loop_ending(self) -> bool:
        if self._sentinel is None or self._loop.is_closed():
            return False
        return self._sentinel.done()

    def _tick(self) -> None:
        self._watch_loop()
        super()._tick()

    def _watch_loop(self) -> None:
        """Counts ticks, because a clock would blame the loop for a frozen process."""

        def answer() -> None:
            self._loop_has_run = True

        if self._loop_has_run:
            self._loop_has_run = False
            self._blocked_seconds = 0
            self._has_reported_block = False
            self._call_in_loop(answer)
            return
        self._blocked_seconds += TICK_SECONDS
        leases = [attempt.lease for attempt in self._attempts.copy()]
        is_harmful = any(self._blocked_seconds > lease.interval for lease in leases)
        if is_harmful and not self._has_reported_block:
            self._has_reported_block = True
            frame = sys._current_frames().get(self._loop_thread)
            log.warning(
                "The event loop has been blocked for %.1f s, so renewals have stopped. It is at:\n%s",
                self._blocked_seconds,
                "".join(traceback.format_stack(frame, limit=5)) if frame else "",
            )

    async def _handle(self, attempt: Attempt) -> None:
        if not self._begin(attempt):
            return
        task = asyncio.current_task()
        assert task is not None
        attempt.cancel = lambda: self._cancel(task)
        error = None
        try:
            await self._call(attempt)
        except (Exception, asyncio.CancelledError) as raised:  # noqa: BLE001
            error = raised
        except KeyboardInterrupt:
            # This is the second Ctrl-C, which is meant for `asyncio.run`.
            attempt.lease.revoke(STOPPED)
            raise
        except BaseException as raised:  # noqa: BLE001
            self._fail(attempt, raised)
        finally:
            if self._is_torn_down(task):
                attempt.lease.revoke(STOPPED)
            self._finish(attempt, error)

    async def _call(self, attempt: Attempt) -> None:
        job = AsyncJob(attempt.message, attempt.lease, self.hub_rest)
        hook = self._around(job)
        if not isinstance(hook, AbstractAsyncContextManager):
            self._fail(attempt, TypeError(NEEDS_HOOK))
            return
        async with hook:
            result = self._handler(job)
            if not inspect.isawaitable(result):
                self._fail(attempt, TypeError(NEEDS_ASYNC))
                return
            await result

    def _cancel(self, task: asyncio.Task[None]) -> None:
        def cancel() -> None:
            # A second cancellation would interrupt the handler's cleanup.
            if not self._is_torn_down(task):
                task.cancel()

        self._call_in_loop(cancel)

    def _call_in_loop(self, callback: Callable[[], None]) -> None:
        # The loop may be closed.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    def _is_torn_down(self, task: asyncio.Task[None]) -> bool:
        """When `asyncio.run` ends, it cancels every task, without a grace time."""
        return bool(task.cancelling() and self._caller and self._caller.cancelling())
