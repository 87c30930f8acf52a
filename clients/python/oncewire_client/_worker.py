"""Pulls jobs, runs a handler for each, and settles what the handler leaves unsettled."""

import asyncio
import contextlib
import inspect
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, NamedTuple

from ._errors import LeaseLost, OncewireError, Refused, Unavailable
from ._job import AsyncJob, Lease, State
from ._message import from_json
from ._rest import Rest, segment

# The gateway's limits.
PULL_MESSAGES_MAX = 100
CONCURRENCY_MAX = 1000
NAME_BYTES_MAX = 128
# The time between two warnings while the gateway is away.
OUTAGE_WARNING_SECONDS = 5.0
# How long a worker that stops waits for the gateway and for its handlers.
SHUTDOWN_SECONDS_MAX = 5.0
# The gateway needs a moment to notice that a pull has ended. Until then, it could lease
# an abandoned job to that pull.
RELEASE_DELAY_SECONDS = 1
# The time between two cancellations of a pull that has not ended.
CANCEL_RETRY_SECONDS = 0.1

log = logging.getLogger("oncewire_client")


class Fatal(Exception):
    """Raised by a handler to stop the worker with `error`. A SystemExit itself would
    stop the event loop.
    """

    def __init__(self, error: BaseException) -> None:
        self.error = error


class _Attempt(NamedTuple):
    handler: asyncio.Task[BaseException | None]
    supervisor: asyncio.Task[None]


class Worker:
    """Takes the jobs of one subscription. Each attempt has two tasks: its handler, and
    a supervisor that keeps the lease.
    """

    def __init__(
        self,
        rest: Rest,
        subscription: str,
        handler: Callable[[AsyncJob], Awaitable[object]],
        concurrency: int,
        name: str | None,
    ) -> None:
        if not callable(handler):
            raise TypeError("the handler must be a function that takes a job")
        if not isinstance(concurrency, int) or not 1 <= concurrency <= CONCURRENCY_MAX:
            raise ValueError(
                f"concurrency must be an integer from 1 to {CONCURRENCY_MAX}"
            )
        self._rest = rest
        self._subscription = segment(subscription)
        self._handler = handler
        self._concurrency = concurrency
        self._name = (
            f"{socket.gethostname()}-{os.getpid()}"[-NAME_BYTES_MAX:]
            if name is None
            else name
        )
        self._attempts: dict[Lease, _Attempt] = {}
        self._has_room = asyncio.Event()
        self._stopped = asyncio.Event()
        self._failure: BaseException | None = None

    async def run(self) -> BaseException | None:
        """Works until it is cancelled or stopped. Returns the error that has stopped
        it, if any.
        """
        puller = asyncio.create_task(self._pull_jobs())
        try:
            await self._stopped.wait()
        finally:
            await self._shut_down(puller)
        return self._failure

    def stop(self, failure: BaseException | None = None) -> None:
        if not self._stopped.is_set():
            self._failure = failure
            self._stopped.set()

    async def _pull_jobs(self) -> None:
        try:
            while not self._stopped.is_set():
                room = self._concurrency - len(self._attempts)
                if room == 0:
                    self._has_room.clear()
                    await self._has_room.wait()
                    continue
                for message in await self._pull(room):
                    self._start(message)
        except Exception as error:  # noqa: BLE001
            self.stop(error)

    async def _pull(self, room: int) -> list[dict[str, Any]]:
        path = f"subscriptions/{self._subscription}/:pull"
        query = {"max": min(room, PULL_MESSAGES_MAX), "worker": self._name}
        try:
            response = await self._rest.send(
                "POST",
                path,
                query=query,
                may_repeat=True,
                retry_seconds=OUTAGE_WARNING_SECONDS,
            )
        except Unavailable as error:
            log.warning(
                "The worker of %s waits for the gateway: %s", self._subscription, error
            )
            return []
        except Refused as error:
            if error.code is not None:
                raise
            # Some proxies respond with 404 while the gateway behind them restarts.
            log.warning(
                "The worker of %s waits for the gateway: %s", self._subscription, error
            )
            await asyncio.sleep(OUTAGE_WARNING_SECONDS)
            return []
        messages: list[dict[str, Any]] = from_json(response.content)["value"]
        return messages

    def _start(self, message: dict[str, Any]) -> None:
        lease = Lease(self._rest, message["delivery"])
        job = AsyncJob(message, lease)
        handler = asyncio.create_task(self._call_handler(job))
        self._attempts[lease] = _Attempt(
            handler, asyncio.create_task(self._supervise(job, lease, handler))
        )

    async def _call_handler(self, job: AsyncJob) -> BaseException | None:
        """Returns the handler's exception, if any."""
        try:
            result = self._handler(job)
            if not inspect.isawaitable(result):
                raise Fatal(
                    TypeError(
                        "AsyncHub.work needs an `async def` handler without `yield`. For a plain one, use Hub.work"
                    )
                )
            await result
        except Exception as error:  # noqa: BLE001
            return error
        return None

    async def _supervise(
        self, job: AsyncJob, lease: Lease, handler: asyncio.Task[BaseException | None]
    ) -> None:
        """Renews the lease, and then settles. If this is cancelled, the attempt is left
        to `_shut_down`.
        """
        renewer = asyncio.create_task(lease.renew_until_lost())
        try:
            await asyncio.wait([handler, renewer], return_when=asyncio.FIRST_COMPLETED)
            if not handler.done():
                handler.cancel()
                await asyncio.wait([handler])
            error = _error_of(handler)
            if isinstance(error, Fatal):
                self.stop(error.error)
                return
            await self._settle(job, lease, error)
        finally:
            renewer.cancel()
        del self._attempts[lease]
        self._has_room.set()

    async def _settle(
        self, job: AsyncJob, lease: Lease, error: BaseException | None
    ) -> None:
        """Settles a job that its handler has left unsettled, and logs what went wrong."""
        attempt = f"Attempt {job.attempt} of job {job.key} in {self._subscription}"
        is_due_to_loss = lease.state is State.LOST and isinstance(
            error, LeaseLost | asyncio.CancelledError
        )
        if error is not None and lease.state is State.SETTLED and not lease.is_aborted:
            log.error(
                "%s was already settled when its handler failed",
                attempt,
                exc_info=error,
            )
        elif error is not None and not is_due_to_loss:
            log.error("%s failed", attempt, exc_info=error)
        try:
            if lease.state is State.HELD and error is None:
                await job.complete()
            elif lease.state is State.HELD:
                await job.abandon(str(error) or type(error).__name__)
        except LeaseLost:
            pass
        except Exception:
            log.exception("%s could not be settled", attempt)
        if lease.state is State.LOST:
            log.warning("%s has lost its lease", attempt)

    async def _shut_down(self, puller: asyncio.Task[None]) -> None:
        self._stopped.set()
        # End the pull first, or it could take the jobs that are abandoned here. httpx
        # can miss a cancellation while it connects.
        if puller.cancelling():
            await asyncio.wait([puller], timeout=CANCEL_RETRY_SECONDS)
        while not puller.done():
            puller.cancel()
            await asyncio.wait([puller], timeout=CANCEL_RETRY_SECONDS)
        tasks: list[asyncio.Task[Any]] = []
        for lease, (handler, supervisor) in self._attempts.items():
            supervisor.cancel()
            tasks += [handler, supervisor]
            # A handler that has settled its job may finish, because no other attempt
            # would do the rest.
            if lease.state is State.SETTLED:
                continue
            if lease.state is not State.LOST:
                # A handler that was cancelled may have returned with its work undone.
                is_done = (
                    handler.done()
                    and not handler.cancelling()
                    and _error_of(handler) is None
                )
                tasks.append(asyncio.create_task(_release(lease, is_done)))
                lease.lose()
            # When asyncio.run ends, it cancels every task. A second cancellation would
            # interrupt the handler's cleanup.
            if not handler.cancelling():
                handler.cancel()
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=SHUTDOWN_SECONDS_MAX)
        finally:
            for task in tasks:
                task.cancel()


def _error_of(handler: asyncio.Task[BaseException | None]) -> BaseException | None:
    if handler.cancelled():
        return asyncio.CancelledError()
    return handler.exception() or handler.result()


async def _release(lease: Lease, is_done: bool) -> None:
    # If this fails, the lease has ended, or will run out.
    with contextlib.suppress(OncewireError):
        if is_done:
            await lease.settle("complete")
        else:
            await lease.settle(
                "abandon",
                "The worker has stopped.",
                delay_seconds=RELEASE_DELAY_SECONDS,
            )


@contextlib.contextmanager
def exit_on_sigterm(leave: Callable[[], object] = sys.exit) -> Iterator[None]:
    """Lets SIGTERM unwind the program, which it would otherwise end on the spot. A
    program's own handler stays.
    """
    if (
        threading.current_thread() is not threading.main_thread()
        or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
    ):
        yield
        return

    def on_signal(*_: object) -> None:
        leave()

    signal.signal(signal.SIGTERM, on_signal)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
