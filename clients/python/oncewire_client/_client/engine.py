"""The thread that owns the session and runs its steps.

A step handles everything that has arrived since the last one, so a busy client syncs
once for many messages. The thread has its own event loop, so no handler can keep it
from answering the gateway, and Ctrl-C never interrupts a step.
"""

import asyncio
import contextlib
import copy
import os
import sqlite3
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

from .._errors import Closed, OncewireError, StoreError
from .._threads import in_thread, log, pending
from .session import Session
from .store import Store

T = TypeVar("T")

# An idle client runs a step this often, to retry requests and sync the readers' progress.
IDLE_SECONDS = 0.25
# The time that a waiting reader gets after a step, as a multiple of the step's.
READERS_SHARE = 2


class Engine:
    def __init__(self, path: str | os.PathLike[str] | None, queue_max: int) -> None:
        self.is_durable = path is not None
        self.store = Store(path)
        try:
            self.session = Session(self.store, queue_max)
        except (sqlite3.Error, ValueError) as error:
            self.store.close()
            raise StoreError(f"The store {path} is damaged: {error}.") from error
        self.outgoing: asyncio.Queue[bytes] = asyncio.Queue()
        self.stepped = asyncio.Event()
        self.error: Exception | None = None
        """Why the client has stopped."""
        self.step_lock = threading.Lock()
        """Held during a step. Between steps, a reader may take it and use the store."""
        self.has_waiting_reader = False
        self._process = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._actions: deque[Callable[[], object]] = deque()
        self._has_actions = asyncio.Event()
        self._is_waking = False
        self._is_closing = False
        self._futures: weakref.WeakSet[Future[Any]] = weakref.WeakSet()
        self._futures_lock = threading.RLock()

    # For any thread

    def start(self, link: Callable[[], Coroutine[Any, Any, None]]) -> Future[None]:
        """Returns a future that is done when the socket and the store are closed."""

        def run() -> None:
            try:
                self._loop.run_until_complete(self._run(link))
            finally:
                self._loop.close()

        return in_thread(run)

    def close(self) -> None:
        self._check_process()
        self._is_closing = True
        self.request_step()

    def raise_if_stopped(self) -> None:
        self._check_process()
        if self.error:
            raise copy.copy(self.error) from self.error.__cause__

    def future(self) -> Future[Any]:
        """Returns a future that fails when the client stops."""
        future = pending()
        with self._futures_lock:
            self.raise_if_stopped()
            self._futures.add(future)
        return future

    def post(self, action: Callable[[], object]) -> None:
        """Runs `action` in the next step. If it raises, the client stops."""
        if self.error:
            return
        self._actions.append(action)
        self.request_step()

    def request_step(self) -> None:
        if not self._is_waking:
            self._is_waking = True
            # The loop may have closed just now.
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._has_actions.set)

    def submit(self, function: Callable[[], T]) -> Future[T]:
        """Runs `function` in the next step. The future is done after the commit."""
        future = self.future()

        def action() -> None:
            try:
                self.store.answer(future, function())
            except OncewireError as error:
                self.store.answer(future, error)

        self.post(action)
        return future

    async def call(self, function: Callable[[], T]) -> T:
        return await asyncio.wrap_future(self.submit(function))

    def _check_process(self) -> None:
        if os.getpid() != self._process:
            raise RuntimeError("a client can't be used after a fork")

    # The engine's thread

    async def _run(self, link: Callable[[], Coroutine[Any, Any, None]]) -> None:
        tasks = [asyncio.create_task(link()), asyncio.create_task(self._run_steps())]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        try:
            done.pop().result()
            self.error = Closed("The client is closed.")
        except Exception as error:  # noqa: BLE001
            self.error = self.error or error
            log.error("The client has stopped: %r", self.error)
        self.session.is_attached = False
        await asyncio.gather(*others, return_exceptions=True)
        with self.step_lock, self._futures_lock:
            self.store.close()
            futures = list(self._futures)
        for future in futures:
            if not future.done():
                future.set_exception(copy.copy(self.error))

    async def _run_steps(self) -> None:
        while not self._is_closing:
            timer = self._loop.call_later(IDLE_SECONDS, self._has_actions.set)
            await self._has_actions.wait()
            timer.cancel()
            self._has_actions.clear()
            self._is_waking = False
            began = time.monotonic()
            self._step()
            if self.has_waiting_reader:
                # Otherwise steady traffic would keep the store locked all the time.
                self.has_waiting_reader = False
                await asyncio.sleep(READERS_SHARE * (time.monotonic() - began))
        self._step()

    def _step(self) -> None:
        with self.step_lock:
            try:
                with self.store.transaction():
                    for _ in range(len(self._actions)):
                        self._actions.popleft()()
                    frames = self.session.finish_step()
            except Exception as error:
                # Memory is ahead of the disk now, and no reader may see that.
                self.error = typed(error)
                raise
        self.store.release_answers()
        for frame in frames:
            self.outgoing.put_nowait(frame)
        self.stepped.set()
        self.stepped.clear()


def typed(error: Exception) -> Exception:
    if isinstance(error, sqlite3.Error):
        return StoreError(f"The store has failed: {error}.")
    return error
