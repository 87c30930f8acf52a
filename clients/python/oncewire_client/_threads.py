"""Runs coroutines from blocking code, and blocking code from coroutines.

The blocking classes have no logic of their own. They run the `async` ones on an event
loop in a background thread, which also keeps leases and streams alive while the
application's threads are blocked.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import os
import queue
import threading
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")
# What the thread that waits in `block_on` is to run: at most one callback, which reads
# a stream's iterator. None ends the wait.
Callbacks = queue.SimpleQueue[Callable[[], None] | None]

_caller: contextvars.ContextVar[Callbacks] = contextvars.ContextVar("caller")
_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_loop_thread: threading.Thread | None = None


def block_on(start: Callable[[], Awaitable[T]]) -> T:
    """Runs `start()` on the background loop, and waits for it. An interruption, such as
    Ctrl-C, cancels it and waits for that.
    """
    if threading.current_thread() is _loop_thread:
        raise RuntimeError(
            "a blocking call inside an async iterator would never return: use AsyncHub there"
        )
    loop = _background_loop()
    callbacks: Callbacks = queue.SimpleQueue()
    ended = threading.Event()
    task: asyncio.Future[T] | None = None

    async def run() -> T:
        _caller.set(callbacks)
        return await start()

    def begin() -> None:
        nonlocal task
        task = loop.create_task(run())
        task.add_done_callback(end)

    def end(_: object) -> None:
        ended.set()
        callbacks.put(None)

    def cancel() -> None:
        if task is None:
            ended.set()
        else:
            task.cancel()

    try:
        loop.call_soon_threadsafe(begin)
        while callback := callbacks.get():
            callback()
    except BaseException:
        loop.call_soon_threadsafe(cancel)
        ended.wait()
        raise
    assert task is not None
    return task.result()


def in_new_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    """Runs `function` in a daemon thread, because an executor's thread would keep the
    process from exiting.
    """
    callback, future = _with_future(function)
    threading.Thread(
        target=contextvars.copy_context().run,
        args=[callback],
        name="oncewire",
        daemon=True,
    ).start()
    return future


def in_callers_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    """Runs `function` in the thread that waits in `block_on`, as a database cursor
    requires. Without one, it starts a thread.
    """
    callbacks = _caller.get(None)
    if callbacks is None or threading.current_thread() is not _loop_thread:
        return in_new_thread(function)
    callback, future = _with_future(function)
    callbacks.put(callback)
    return future


def _with_future(
    function: Callable[[], T],
) -> tuple[Callable[[], None], asyncio.Future[T]]:
    """Returns a callback that runs `function` in any thread, and the future of its
    result.
    """
    future: concurrent.futures.Future[T] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()

    def callback() -> None:
        try:
            future.set_result(function())
        except StopIteration as error:
            future.set_exception(as_ordinary_error(error))
        except Exception as error:  # noqa: BLE001
            future.set_exception(error)
        except BaseException as error:
            future.set_exception(as_ordinary_error(error))
            raise

    return callback, asyncio.wrap_future(future)


def as_ordinary_error(error: BaseException) -> RuntimeError:
    """An asyncio future refuses StopIteration, and SystemExit would stop the event
    loop.
    """
    wrapper = RuntimeError(f"the application raised {type(error).__name__}")
    wrapper.__cause__ = error
    return wrapper


def _background_loop() -> asyncio.AbstractEventLoop:
    global _loop, _loop_thread
    with _lock:
        if _loop is None:
            _loop = asyncio.new_event_loop()
            _loop_thread = threading.Thread(
                target=_keep_running, args=[_loop], name="oncewire-loop", daemon=True
            )
            _loop_thread.start()
        return _loop


def _keep_running(loop: asyncio.AbstractEventLoop) -> None:
    """An async iterator that calls `sys.exit` stops the loop, for which all blocking
    calls wait.
    """
    while True:
        with contextlib.suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()


def _forget_parents_loop() -> None:
    """A forked child has no copy of the loop's thread, and may have inherited the lock
    while it was held.
    """
    global _lock, _loop
    _lock = threading.Lock()
    _loop = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parents_loop)
