"""Pulls jobs, keeps their leases, and settles what their handlers leave unsettled.

A worker does this in threads of its own, also for `AsyncHub`, so that it can give its
jobs back whatever becomes of the event loop. One thread pulls. Another, the
*supervisor*, looks at each attempt at every tick, and gives the requests that are due
to pools.

    working --stop--> grace time --its end, or a second signal--> cleanup --> ended

A worker has ended once its jobs are settled, or the cleanup time is over. If a handler
still runs then, the supervisor keeps its lease until it stops or the process exits.

A worker also ends if all of its handlers are *stuck*: they still run a grace time after
their time limit. The supervisor then makes sure that they can't hold up the exit.
"""

import abc
import asyncio
import contextlib
import contextvars
import enum
import functools
import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NoReturn

from .._errors import LeaseLost, OncewireError, Refused, Unavailable, WorkerStuck
from .._message import from_json
from .._threads import Pool, in_thread, run_blocking
from .blocking_transport import BlockingTransport
from .completions import Completion, Completions
from .lease import Lease, Moment, State, reason_of
from .process import ExitProbe, Process, RepeatWindow, exit_child
from .rest import Rest, segment

# The gateway's limits.
PULL_MESSAGES_MAX = 100
CONCURRENCY_MAX = 1000
NAME_BYTES_MAX = 128
# A worker that stops waits for its last pull. If it hung up, a job could be leased to
# nobody, and lose an attempt. So this is how long an idle worker may take to stop.
PULL_SECONDS = 2
# How long the gateway must be away before the worker warns of it.
OUTAGE_WARNING_SECONDS = 5.0
# A signal handler can't safely take a lock to wake a thread. So stopping only sets
# attributes, which are read this often.
TICK_SECONDS = 0.1
# The default grace time. With the cleanup, it fits into the 30 seconds after which
# Kubernetes kills a process.
GRACE_SECONDS = 25
# How long `work` waits for the handlers that it has cancelled after the grace time.
CLEANUP_SECONDS = 3.0
# A job that a stop has interrupted has not failed, so it skips the backoff.
STOPPED_DELAY_SECONDS = 1
# A handler may outlive its lease for this long unnoticed, for example to clean up.
OVERRUN_SECONDS = 1.0
REQUEST_THREADS_MAX = 32
# A worker takes no jobs while its event loop is blocked for longer.
BLOCKED_SECONDS_MAX = 1.0

STOPPED = "The worker has stopped."
OVERDUE = "The job has run for longer than renew_for_seconds."
TIMED_OUT = "The lease may have run out before it could be renewed."

log = logging.getLogger("oncewire_client")

# The worker whose handler is running.
_current: contextvars.ContextVar[Worker] = contextvars.ContextVar("worker")

process: Process[Worker] = Process()
# The earlier an exit hook is registered, the later it runs. A job whose handler still
# runs is to be abandoned as late as possible.
process.install_hooks()


@dataclass(frozen=True)
class Options:
    """The arguments of `work` that are the same for both hubs."""

    subscription: str
    concurrency: int
    worker: str | None
    grace_seconds: float
    renew_for_seconds: float

    def __post_init__(self) -> None:
        is_integer = isinstance(self.concurrency, int)
        if not is_integer or not 1 <= self.concurrency <= CONCURRENCY_MAX:
            raise ValueError(
                f"concurrency must be an integer from 1 to {CONCURRENCY_MAX}"
            )
        if not self.grace_seconds >= 0:
            raise ValueError("grace_seconds must be 0 or more")
        if not self.renew_for_seconds >= 0:
            raise ValueError("renew_for_seconds must be 0 or more")


class Phase(enum.Enum):
    """WAITING --> RUNNING --> OVER. An attempt that is released skips RUNNING."""

    WAITING = enum.auto()
    RUNNING = enum.auto()
    OVER = enum.auto()


class Attempt:
    """One delivery, from its pull to its settlement."""

    def __init__(self, message: dict[str, Any], pulled_at: Moment) -> None:
        self.message = message
        self.lease = Lease(message["delivery"], pulled_at)
        # The time limit, which counts from the start of the handler.
        self.renew_until = math.inf
        self.key: str = message["delivery"]["id"].rpartition(".")[0]
        # Since when the handler has been running without its job.
        self.overrun_since = math.inf
        self.is_overrun_reported = False
        self.phase = Phase.WAITING
        # True if it was launched too late, and waits for a renewal to be launched again.
        self.is_late = False
        # The error with which its handler has stopped the worker.
        self.failure: BaseException | None = None
        # Cancels the handler, if that is possible. It is called once, from any thread.
        self.cancel: Callable[[], object] | None = None
        self._lock = threading.Lock()

    def advance(self, old: Phase, new: Phase) -> bool:
        """Returns False if another thread has ended the old phase first."""
        with self._lock:
            if self.phase is not old:
                return False
            self.phase = new
            return True

    def has_overrun(self, seconds: float) -> bool:
        """True if the handler still runs this long after both the end of its lease and
        its time limit.
        """
        since = max(self.overrun_since, self.renew_until)
        return self.phase is Phase.RUNNING and time.monotonic() >= since + seconds

    def __str__(self) -> str:
        delivery = self.message["delivery"]
        return f"Attempt {delivery['attempt']} of job {self.key} in {delivery['subscription']}"


class Worker(abc.ABC):
    """Takes the jobs of one subscription. A subclass runs the handlers."""

    def __init__(self, hub_rest: Rest, options: Options) -> None:
        self.hub_rest = hub_rest
        self._rest = hub_rest.with_transport(BlockingTransport())
        self._options = options
        self._pid = os.getpid()
        self._pull_path = f"subscriptions/{segment(options.subscription)}/:pull"
        self._name = options.worker
        if self._name is None:
            self._name = f"{socket.gethostname()}-{os.getpid()}"[-NAME_BYTES_MAX:]
        self._context = contextvars.copy_context()
        self._context.run(_current.set, self)
        self._attempts: set[Attempt] = set()
        self._has_room = threading.Event()
        self._has_warned_of_outage = False
        # They are apart, so that a renewal never waits behind settlements.
        self._renewals = Pool(REQUEST_THREADS_MAX)
        self._settlements = Pool(REQUEST_THREADS_MAX)
        self._completions = Completions(self._rest, self._settlements)
        self._grace_ends_at: float | None = None
        self._interruptions = 0
        self._repeat_window = RepeatWindow()
        self._failure: BaseException | None = None
        self._has_ended = False
        # It is set once WorkerStuck has been raised in the main thread.
        self._exit_probe: ExitProbe | None = None
        self._exit_wait_seconds = 0.0
        # How long the event loop of the handlers, if they have one, has not run.
        self._blocked_seconds = 0.0

    async def run(self) -> None:
        """Works until it has ended, and raises what has stopped it. It suspends only if
        the hub's transport does.
        """
        process.add(self)
        is_listening = process.listen()
        try:
            with process.filtering_sigint():
                in_thread(self._supervise)
                await self._wait()
        finally:
            self.stop()
            must_exit = is_listening and process.unlisten()
        if isinstance(self._failure, WorkerStuck):
            self._leave_handlers()
        if self._failure is not None:
            raise self._failure
        if must_exit:
            await self._exit()

    def stop(self, failure: BaseException | None = None) -> None:
        """Begins the grace time."""
        if self._failure is None:
            self._failure = failure
        if self._grace_ends_at is None:
            self._grace_ends_at = time.monotonic() + self._options.grace_seconds

    def interrupt(self) -> None:
        """The first call begins the grace time, and the second ends it.

        Repeats are ignored here, because a program's own signal handler can cause them
        too, for example by cancelling the worker's task.
        """
        if not self._repeat_window.admit():
            return
        self._interruptions += 1
        self.stop()
        if self._interruptions > 1 and not self._is_past_grace():
            self._grace_ends_at = time.monotonic()

    def give_back_all(self, deadline: float) -> None:
        """Ends the leases before the process exits. It can start no thread by then."""
        self.stop()
        for attempt in self._attempts.copy():
            lease = attempt.lease
            seconds = deadline - time.monotonic()
            if attempt.advance(Phase.WAITING, Phase.OVER):
                body = lease.settlement("release")
            elif attempt.advance(Phase.RUNNING, Phase.OVER):
                lease.revoke(STOPPED)
                # The handler may run until the process is gone.
                delay = math.ceil(seconds) + STOPPED_DELAY_SECONDS
                body = lease.settlement("abandon", lease.revocation, delay)
            else:
                continue
            if seconds > 0 and not lease.has_ended:
                sending = self._rest.send(
                    "POST",
                    lease.path,
                    body,
                    retry_seconds=seconds,
                    response_seconds=seconds,
                )
                # If this fails, the lease has ended, or will run out.
                with contextlib.suppress(OncewireError):
                    run_blocking(sending)
            self._remove(attempt)
        while self._attempts and time.monotonic() < deadline:
            time.sleep(TICK_SECONDS)

    @staticmethod
    async def stop_all(hub_rest: Rest) -> None:
        """Stops the workers of a hub, and waits until they have ended."""
        workers = [each for each in process.workers() if each.hub_rest is hub_rest]
        for worker in workers:
            worker.stop()
        # A handler would wait for itself.
        if _current.get(None) in workers:
            return
        while not all(worker._has_ended for worker in workers):
            await hub_rest.transport.sleep(TICK_SECONDS)

    @abc.abstractmethod
    def _launch(self, attempt: Attempt) -> None:
        """Has a thread or a task call `_begin`, the handler and `_finish`."""

    @abc.abstractmethod
    async def _exit(self) -> NoReturn:
        """Unwinds the program after SIGTERM."""

    def _leave_handlers(self) -> None:
        """Lets the program exit although its handlers still run."""
        if threading.current_thread() is threading.main_thread():
            self._exit_probe = ExitProbe()

    def _is_loop_ending(self) -> bool:
        """True if the handlers have an event loop, and it only waits for its last tasks."""
        return False

    def _begin(self, attempt: Attempt) -> bool:
        """Returns False if the handler must not be called."""
        if self._is_stopping():
            return False
        if not attempt.lease.may_begin:
            attempt.is_late = True
            return False
        attempt.renew_until = time.monotonic() + self._options.renew_for_seconds
        return attempt.advance(Phase.WAITING, Phase.RUNNING)

    def _finish(self, attempt: Attempt, error: BaseException | None) -> None:
        """Settles the job of a handler that has stopped, in another thread."""
        if os.getpid() != self._pid:
            exit_child(error or self._failure)
        # A handler that was cancelled may have returned with its work undone.
        revocation = attempt.lease.revocation
        if not attempt.advance(Phase.RUNNING, Phase.OVER):
            return
        settle = functools.partial(self._settle, attempt, error, revocation)
        if error is None and revocation is None:
            self._completions.add(Completion(attempt.lease, settle))
        else:
            self._settlements.submit(settle)

    def _fail(self, attempt: Attempt, failure: BaseException) -> None:
        """Stops the worker because of a handler, such as one that calls `sys.exit`."""
        self.stop(failure)
        attempt.failure = failure
        attempt.lease.revoke(STOPPED)

    def _is_stopping(self) -> bool:
        return self._grace_ends_at is not None

    def _is_past_grace(self, by_seconds: float = 0) -> bool:
        end = self._grace_ends_at
        return end is not None and time.monotonic() >= end + by_seconds

    async def _wait(self) -> None:
        """Waits for the worker's end. Ctrl-C, a task's cancellation, and whatever else
        is raised here, interrupts the worker, and is raised again after its end.
        """
        interruption = None
        while not self._may_return():
            try:
                await self.hub_rest.transport.sleep(TICK_SECONDS)
            except GeneratorExit:
                raise
            except BaseException as error:
                interruption = error
                self.interrupt()
                if self._interruptions > 2:
                    raise
        if interruption is not None:
            raise interruption

    def _may_return(self) -> bool:
        if not self._has_ended:
            return False
        if not self._interruptions:
            return True
        # Without the worker's signal handlers, a repeat would end the program's cleanup.
        if self._repeat_window.is_open():
            return False
        # The program is about to unwind, which would cut its other workers short.
        interrupted = [each for each in process.workers() if each._interruptions]
        return all(worker._has_ended for worker in interrupted)

    def _supervise(self) -> None:
        try:
            pulling = in_thread(self._pull_jobs)
            while not pulling.done() or self._attempts:
                time.sleep(TICK_SECONDS)
                self._tick()
        except BaseException as error:  # noqa: BLE001
            self.stop(error)
        finally:
            self._has_ended = True
            self._has_room.set()
            process.remove(self)
            self._close()

    def _tick(self) -> None:
        self._completions.flush()
        for attempt in self._attempts.copy():
            self._check(attempt)
        if self._is_stopping():
            self._has_room.set()
        else:
            self._check_overruns()
        if self._is_past_grace(CLEANUP_SECONDS):
            self._has_ended = True
        probe = self._exit_probe
        if probe and (probe.is_exiting() or self._is_loop_ending()):
            self._limit_exit_wait()

    def _check_overruns(self) -> None:
        """Ends the worker if all of its handlers are stuck."""
        grace_seconds = self._options.grace_seconds
        stuck = []
        for attempt in self._attempts.copy():
            _note_overrun(attempt)
            if attempt.is_overrun_reported and attempt.has_overrun(grace_seconds):
                stuck.append(attempt.key)
        if len(stuck) == self._options.concurrency:
            self.stop(WorkerStuck(self._options.subscription, stuck))
            self._has_ended = True

    def _limit_exit_wait(self) -> None:
        """Python would wait for ever for a thread or task in which a handler is stuck."""
        self._exit_wait_seconds += TICK_SECONDS
        if self._exit_wait_seconds >= self._options.grace_seconds + CLEANUP_SECONDS:
            log.error("The exit is held up, and is now forced", exc_info=self._failure)
            process.force_exit()

    def _close(self) -> None:
        self._renewals.close()
        self._settlements.close()
        run_blocking(self._rest.transport.close())

    def _check(self, attempt: Attempt) -> None:
        lease = attempt.lease
        is_blocked = self._blocked_seconds > lease.interval
        is_unwanted = is_blocked or self._is_stopping() or lease.has_ended
        if is_unwanted and attempt.advance(Phase.WAITING, Phase.OVER):
            self._settlements.submit(lambda: self._release(attempt))
        if attempt.is_late and attempt.phase is Phase.WAITING and lease.may_begin:
            attempt.is_late = False
            self._launch(attempt)
        is_running = attempt.phase is Phase.RUNNING
        is_overdue = is_running and time.monotonic() >= attempt.renew_until
        if is_overdue and lease.is_renewable:
            log.warning("%s has run for longer than renew_for_seconds", attempt)
            lease.revoke(OVERDUE)
            lease.let_run_out()
            # The handler may never stop.
            self._renewals.submit(lambda: self._leave_reason(lease, OVERDUE))
        # A loop may be blocked for ever, and its jobs must then go to other workers.
        if not (is_blocked and is_running) and lease.take_due_renewal():
            self._renewals.submit(lambda: self._renew(lease))
        if is_running and lease.has_timed_out:
            lease.revoke(TIMED_OUT)
        if is_running and self._is_past_grace():
            lease.revoke(STOPPED)
        if attempt.cancel and lease.is_taken:
            attempt.cancel()
            attempt.cancel = None

    def _pull_jobs(self) -> None:
        try:
            while not self._is_stopping():
                if self._blocked_seconds > BLOCKED_SECONDS_MAX:
                    time.sleep(TICK_SECONDS)
                    continue
                self._has_room.clear()
                room = self._options.concurrency - len(self._attempts)
                if room == 0:
                    self._has_room.wait()
                    continue
                pulled_at = Moment.now()
                attempts = [Attempt(each, pulled_at) for each in self._pull(room)]
                self._attempts.update(attempts)
                for attempt in attempts:
                    self._launch(attempt)
        except BaseException as error:  # noqa: BLE001
            self.stop(error)

    def _pull(self, room: int) -> list[dict[str, Any]]:
        pulling = self._rest.send(
            "POST",
            self._pull_path,
            query={
                "max": min(room, PULL_MESSAGES_MAX),
                "waitSeconds": PULL_SECONDS,
                "worker": self._name,
            },
            may_repeat=True,
            retry_seconds=OUTAGE_WARNING_SECONDS,
            give_up=self._is_stopping,
        )
        try:
            response = run_blocking(pulling)
        except Unavailable as error:
            self._warn_of_outage(error)
            return []
        except Refused as error:
            if error.code is not None:
                raise
            # A proxy's refusal, such as a redirect to a maintenance page, may pass.
            self._warn_of_outage(error)
            self._has_room.wait(OUTAGE_WARNING_SECONDS)
            return []
        self._has_warned_of_outage = False
        messages: list[dict[str, Any]] = from_json(response.content)["value"]
        return messages

    def _warn_of_outage(self, error: OncewireError) -> None:
        if not self._is_stopping() and not self._has_warned_of_outage:
            self._has_warned_of_outage = True
            subscription = self._options.subscription
            log.warning(
                "The worker of %s waits for the gateway: %s", subscription, error
            )

    def _renew(self, lease: Lease) -> None:
        # It gives up only if the lease has ended meanwhile.
        with contextlib.suppress(Unavailable):
            run_blocking(lease.renew(self._rest))

    def _leave_reason(self, lease: Lease, reason: str) -> None:
        run_blocking(lease.leave_reason(self._rest, reason))

    def _release(self, attempt: Attempt) -> None:
        lease = attempt.lease
        with self._concluding(attempt):
            self._send_if_held(lease, lease.path, lease.settlement("release"))

    def _settle(
        self, attempt: Attempt, error: BaseException | None, revocation: str | None
    ) -> None:
        lease = attempt.lease
        with self._concluding(attempt):
            _log_failure(attempt, error)
            if error is None and revocation is None:
                self._send_if_held(lease, ":transaction", lease.completion())
                return
            reason = revocation or reason_of(error)
            if attempt.failure is not None:
                reason += f" The cause is {attempt.failure!r}."
            delay = STOPPED_DELAY_SECONDS if revocation == STOPPED else None
            body = lease.settlement("abandon", reason, delay)
            self._send_if_held(lease, lease.path, body)

    def _send_if_held(self, lease: Lease, path: str, body: dict[str, Any]) -> None:
        if lease.state is State.HELD:
            with lease.settling():
                run_blocking(
                    self._rest.send("POST", path, body, retry_seconds=math.inf)
                )

    @contextlib.contextmanager
    def _concluding(self, attempt: Attempt) -> Iterator[None]:
        """Wraps an attempt's last request. Logs what went wrong, and makes room."""
        lease = attempt.lease
        try:
            yield
        except LeaseLost:
            pass
        except Exception:
            log.exception("%s could not be settled", attempt)
        if lease.state is State.LOST or lease.revocation == TIMED_OUT:
            log.warning("%s has lost its lease: %s", attempt, lease.loss())
        self._remove(attempt)

    def _remove(self, attempt: Attempt) -> None:
        self._attempts.discard(attempt)
        self._has_room.set()


def _note_overrun(attempt: Attempt) -> None:
    """Notes when a handler outlives its lease, and warns once if that lasts."""
    lease = attempt.lease
    if attempt.phase is not Phase.RUNNING or attempt.is_overrun_reported:
        return
    if not lease.has_ended and not lease.is_taken:
        return
    now = time.monotonic()
    attempt.overrun_since = min(attempt.overrun_since, now)
    # A handler that has settled its job may go on until the time limit.
    is_allowed = not lease.is_taken and now < attempt.renew_until
    if is_allowed or now < attempt.overrun_since + OVERRUN_SECONDS:
        return
    attempt.is_overrun_reported = True
    log.warning(
        "%s still runs although its lease has ended. No job takes its place until it returns",
        attempt,
    )


def _log_failure(attempt: Attempt, error: BaseException | None) -> None:
    if error is None:
        return
    lease = attempt.lease
    if lease.is_taken and isinstance(error, LeaseLost | asyncio.CancelledError):
        return
    if lease.state is State.SETTLED and not lease.is_aborted:
        log.error(
            "%s was already settled when its handler failed", attempt, exc_info=error
        )
    else:
        log.error("%s failed", attempt, exc_info=error)
