"""Threads, and waiting for them.

A host may fork, or apply gevent's patches, after it has imported this package. So no
thread starts at import time, and each primitive is looked up when it is needed.
"""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import logging
import queue
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Concatenate

log = logging.getLogger("oncewire_client")


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends, like a plain function. It needs no event
    loop, and disturbs none that runs in this thread.

    This is how the blocking classes share the code of the `async` ones: on a
    `BlockingTransport`, each `await` blocks instead.
    """
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError("a blocking call has tried to suspend")


def blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Turns an `async` method into a plain one, with the same signature. It is called
    on the object's `_async`. Its docstring is the same too, but without each `await`.
    """

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run_blocking(method(self._async, *args, **kwargs))

    # pdoc would follow `__wrapped__`, and show the blocking method as an `async def`.
    del vars(call)["__wrapped__"]
    vars(call)["__signature__"] = inspect.signature(method)
    # `python -OO` removes docstrings.
    if method.__doc__:
        call.__doc__ = method.__doc__.replace("await ", "")
    return call


def pending() -> Future[Any]:
    """Returns a future that a waiter can't cancel. Both a thread and a task can wait
    for it.
    """
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()
    return future


async def wait_in_loop(future: Future[Any], seconds: float | None = None) -> None:
    """Returns when the future is done, or after `seconds`."""
    if future.done():
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.wrap_future(future)


def resolve[T](future: Future[T], function: Callable[[], T]) -> None:
    try:
        future.set_result(function())
    except BaseException as error:  # noqa: BLE001
        future.set_exception(error)


def in_thread[T](function: Callable[[], T]) -> Future[T]:
    """Runs `function` in a new daemon thread, with the caller's context variables."""
    future: Future[T] = pending()
    context = contextvars.copy_context()
    threading.Thread(
        target=context.run,
        args=[resolve, future, function],
        name="oncewire",
        daemon=True,
    ).start()
    return future


class Pool:
    """Up to `size` reused threads, which start when they are needed.

    They are daemons. Those of a ThreadPoolExecutor are not, so one stuck call would
    keep the process from exiting.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = (
            queue.SimpleQueue()
        )
        self._lock = threading.Lock()
        self._threads = 0
        self._unfinished = 0

    def submit(self, call: Callable[[], object]) -> None:
        with self._lock:
            self._unfinished += 1
            if self._threads < min(self._unfinished, self._size):
                in_thread(self._serve)
                self._threads += 1
        self._calls.put(call)

    def close(self) -> None:
        """Lets the threads end after the calls that were submitted."""
        with self._lock:
            for _ in range(self._threads):
                self._calls.put(None)

    def _serve(self) -> None:
        while call := self._calls.get():
            try:
                call()
            except Exception:
                log.exception("A worker's thread has failed")
            with self._lock:
                self._unfinished -= 1
