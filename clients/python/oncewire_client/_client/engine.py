"""The thread that owns the session and runs its steps.

A step handles everything that has arrived since the last one, so a busy client syncs
once for many messages. The thread has its own event loop, so no handler can keep it
from answering the gateway, and Ctrl-C never interrupts a step.
"""

import asyncio
import contextlib
import logging
import os
import sqlite3
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from .._errors import (
    AccessDenied,
    Closed,
    DeniedAfterSending,
    OncewireError,
    OutcomeUnknown,
    StoreError,
)
from .._threads import in_thread
from .answer import Answer, copy_of
from .helpers import Helpers, log_later, require_native_threads
from .session import Session
from .store import FileStore, Store

# An idle client runs a step this often, to retry requests and sync the readers' progress.
IDLE_SECONDS = 0.25
# The time that a waiting reader gets after a step, as a multiple of the step's.
READERS_SHARE = 2


class EventLoop(asyncio.SelectorEventLoop):
    def __init__(self, helpers: Helpers) -> None:
        super().__init__()
        self._helpers = helpers

    def run_in_executor(self, _: Any, function: Any, *arguments: Any) -> Any:  # type: ignore[override]
        """Looks up a host's name. asyncio's executor would refuse that once the main
        thread has ended, and a lookup that hangs would keep the process from exiting.
        """
        return asyncio.wrap_future(self._helpers.run(lambda: function(*arguments)))


class Engine:
    def __init__(self, path: str | os.PathLike[str] | None, queue_max: int) -> None:
        require_native_threads()
        if path is None or os.fspath(path) == ":memory:":
            self.store = Store()
        else:
            self.store = FileStore(path)
        self.is_durable = self.store.is_durable
        try:
            self.session = Session(self.store, queue_max)
        except (sqlite3.Error, ValueError, TypeError, AttributeError) as error:
            self.store.close()
            raise StoreError(f"The store {path} is damaged: {error}.") from error
        self.outgoing: asyncio.Queue[bytes] = asyncio.Queue()
        self.error: BaseException | None = None
        """Why the client has stopped."""
        self.ended: Answer[None] = Answer()
        """Given when the socket and the store are closed."""
        self.step_lock = threading.RLock()
        """Held during a step. Between steps, a reader may take it and use the store."""
        self.is_stepping = False
        self.has_waiting_reader = False
        self.helpers = Helpers()
        self.process = os.getpid()
        self._loop = EventLoop(self.helpers)
        self._actions: deque[Callable[[], object]] = deque()
        self._has_actions = asyncio.Event()
        self._is_waking = False
        self._is_closing = False
        self._ack_timer: asyncio.TimerHandle | None = None
        self._watches: dict[asyncio.Event, Callable[[], bool]] = {}
        self._answers = weakref.WeakValueDictionary[int, Answer[Any]]()

    # For any thread

    def start(self, link: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.helpers.start()
        serving = in_thread(lambda: self._serve(link))
        serving.add_done_callback(lambda _: self.ended.give(None))

    def close(self) -> None:
        self._check_process()
        self._is_closing = True
        self.request_step()

    def raise_if_stopped(self) -> None:
        self._check_process()
        if self.error:
            raise copy_of(self.error)

    def expect(self) -> Answer[Any]:
        """Returns an answer that fails if the client stops, or a step is rolled back."""
        answer: Answer[Any] = Answer()
        self._answers[id(answer)] = answer
        self.raise_if_stopped()
        return answer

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

    def submit[T](self, function: Callable[[], T]) -> Answer[T]:
        """Runs `function` in the next step, and answers after the commit."""
        answer = self.expect()

        def action() -> None:
            try:
                if not answer.is_given:
                    self.store.answer(answer, function())
            except OncewireError as error:
                self.store.answer(answer, error)

        self.post(action)
        return answer

    async def call[T](self, function: Callable[[], T]) -> T:
        return await self.submit(function).wait()

    def _check_process(self) -> None:
        if os.getpid() != self.process:
            raise RuntimeError("a client can't be used after a fork")

    # The engine's thread

    def post_here(self, action: Callable[[], object]) -> None:
        """Like `post`, but it saves the system calls that wake another thread."""
        self._actions.append(action)
        self._has_actions.set()

    async def step_with(self, condition: Callable[[], bool]) -> None:
        """Waits for a step after which `condition` holds. That may change again before
        the caller goes on.
        """
        has_held = asyncio.Event()
        self._watches[has_held] = condition
        try:
            await has_held.wait()
        finally:
            del self._watches[has_held]

    def _serve(self, link: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.helpers.mark_engine_thread()
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._run(link))
        except BaseException as error:  # noqa: BLE001
            self.error = error
        assert self.error
        try:
            self._stop(self.error)
        finally:
            self._fail_calls(self.error)
            self.helpers.close()

    async def _run(self, link: Callable[[], Coroutine[Any, Any, None]]) -> None:
        last_problem = None
        while True:
            error = await self._run_until_error(link)
            if self.error:
                return
            if str(error) != last_problem:
                log_later(logging.ERROR, "The client will try again: %r", error)
            last_problem = str(error)
            await asyncio.sleep(IDLE_SECONDS)
            self._fail_calls(error)

    def _stop(self, error: BaseException) -> None:
        """Closes the store. It first withdraws the unsent message of each `publish`,
        which the next run would otherwise send although the call has raised.
        """
        self.session.is_attached = False
        if not isinstance(error, Closed):
            log_later(logging.ERROR, "The client has stopped: %r", error)
        outbox = self.session.outbox
        with contextlib.suppress(sqlite3.Error):
            with (
                self.step_lock,
                contextlib.closing(self.store),
                self.store.transaction(),
            ):
                outbox.withdraw_unsent(error)
            self.store.release_answers()
        if self.is_durable and outbox.count:
            text = "The store keeps %d queued and %d failed messages for the next run"
            log_later(logging.WARNING, text, outbox.queued, outbox.failures)

    def _fail_calls(self, error: BaseException) -> None:
        """Ends each waiting call with `error`, or OutcomeUnknown if it may take effect."""
        kind = DeniedAfterSending if isinstance(error, AccessDenied) else OutcomeUnknown
        unknown = kind(
            "The client was interrupted, and the message may be queued or published."
        )
        unknown.__cause__ = error
        self._actions.clear()
        for reference in self._answers.valuerefs():
            if answer := reference():
                answer.give(unknown if answer.is_in_doubt else error)

    async def _run_until_error(
        self, link: Callable[[], Coroutine[Any, Any, None]]
    ) -> BaseException:
        """If a disk is full or fails, the client goes on as a new one would: from the
        last commit, and with a new socket. Any other error stops it.
        """
        loops = [link(), self._run_steps(), self._request_idle_steps()]
        tasks = [asyncio.create_task(loop) for loop in loops]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        error = typed(done.pop().exception() or Closed("The client is closed."))
        if self._is_closing or not isinstance(error, StoreError):
            self.error = error
        self.session.is_attached = False
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        return error

    async def _request_idle_steps(self) -> None:
        while True:
            await asyncio.sleep(IDLE_SECONDS)
            self._has_actions.set()

    async def _run_steps(self) -> None:
        while not self._is_closing:
            await self._has_actions.wait()
            self._has_actions.clear()
            began = time.monotonic()
            self._step()
            self._schedule_sequence_ack()
            if self.has_waiting_reader:
                # Otherwise steady traffic would keep the store locked all the time.
                self.has_waiting_reader = False
                await asyncio.sleep(READERS_SHARE * (time.monotonic() - began))
        self._step()

    def _schedule_sequence_ack(self) -> None:
        """Until the next idle step, a burst would take up the session's outbox."""
        due_at = self.session.sequence_ack_due_at
        if due_at is not None and self._ack_timer is None:
            seconds = due_at - time.monotonic()
            self._ack_timer = self._loop.call_later(seconds, self._on_ack_timer)

    def _on_ack_timer(self) -> None:
        self._ack_timer = None
        self._has_actions.set()

    def _step(self) -> None:
        # Set before the lock is taken, so that a reader does not block on it unnoticed.
        self.is_stepping = True
        with self.step_lock:
            try:
                with self.store.transaction():
                    # What was posted until now needs no further step.
                    self._is_waking = False
                    for _ in range(len(self._actions)):
                        self._actions.popleft()()
                    frames = self.session.finish_step()
            except BaseException:
                self._roll_back()
                raise
            finally:
                self.is_stepping = False
        self.store.release_answers()
        for frame in frames:
            self.outgoing.put_nowait(frame)
        for has_held, condition in self._watches.items():
            if condition():
                has_held.set()

    def _roll_back(self) -> None:
        """Memory is ahead of the disk after a failed step, and no reader may see that."""
        if not isinstance(self.store, FileStore):
            # Only a StoreError lets the client go on, so it is about to stop.
            return
        try:
            self.store.roll_back()
            self.session.load()
        except sqlite3.Error as error:
            self.error = typed(error)


def typed(error: BaseException) -> BaseException:
    if isinstance(error, sqlite3.Error):
        return StoreError(f"The store has failed: {error}.")
    return error
