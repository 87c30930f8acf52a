"""The lease of one delivery, which a worker and a handler share across threads."""

import contextlib
import enum
import math
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from .._errors import STALE_CODE, LeaseLost, OncewireError, Refused
from .._message import Message, encode_message
from .rest import RESPONSE_SECONDS_MAX, Rest, segment

# The gateway refuses a longer reason.
REASON_BYTES_MAX = 1024
# How long a worker tries to leave a reason.
REASON_SECONDS_MAX = 5.0
RENEWALS_PER_LEASE = 3
# After this many slow renewals in a row, a job begins with less than half of its lease.
# On a slow link, it would otherwise be kept and never begin.
SLOW_RENEWALS_MAX = 2

SETTLED_TWICE = "a job is settled once, and its stream settles it too: publish a result before the iterator ends"
ABANDONED = "the job was abandoned when its stream failed: to keep the attempt, release it inside the iterator"


@dataclass(frozen=True)
class Moment:
    """A time on two clocks: the monotonic one stands still while the machine sleeps, and
    the wall clock can be set back.
    """

    monotonic: float
    wall: float

    @classmethod
    def now(cls) -> Moment:
        return cls(time.monotonic(), time.time())

    def seconds_ago(self) -> float:
        return max(time.monotonic() - self.monotonic, time.time() - self.wall)


def reason_of(error: BaseException | None) -> str:
    return str(error) or type(error).__name__


class State(enum.Enum):
    """The state of a lease.

    HELD <--> SETTLING --> SETTLED
      |          |
      `--> LOST <'

    SETTLING lasts for a request. If that fails without ending the lease, the job is
    HELD again. The end of the job's stream leads from HELD straight to SETTLED.
    """

    HELD = enum.auto()
    SETTLING = enum.auto()
    SETTLED = enum.auto()
    LOST = enum.auto()


class Lease:
    """Tracks one lease, and makes the bodies of its requests."""

    def __init__(self, delivery: Mapping[str, Any], granted_after: Moment) -> None:
        self.fields = {
            "subscription": delivery["subscription"],
            "delivery": delivery["id"],
        }
        self.path = f"subscriptions/{segment(delivery['subscription'])}/:settle"
        self.seconds: int = delivery["waitSeconds"]
        # The seconds between two renewals.
        self.interval = self.seconds / RENEWALS_PER_LEASE
        self.state = State.HELD
        self.cancelled = threading.Event()
        # Why the worker has taken the job from its handler, which can then no longer
        # settle it. The gateway knows nothing of that.
        self.revocation: str | None = None
        # True if the failure of the job's stream has abandoned it.
        self.is_aborted = False
        self._lock = threading.Lock()
        self._is_streaming = False
        self._checked_at = time.monotonic()
        # A moment that precedes the grant, or the last renewal that has succeeded.
        self._counted_from = granted_after
        # No renewal is due before this time, whatever is left of the lease.
        self._renew_at = -math.inf
        self._unanswered_renewals = 0
        self._is_renewable = True
        # How many renewals in a row have taken half of the lease or more.
        self._slow_renewals = 0
        # True from a sign of an outage, which extends leases, until a prompt renewal.
        self._may_be_extended = False
        self._longest_pause = 0.0

    @property
    def has_ended(self) -> bool:
        return self.state in (State.SETTLED, State.LOST)

    @property
    def is_renewable(self) -> bool:
        return self._is_renewable and not self.has_ended

    @property
    def is_taken(self) -> bool:
        """True if the handler no longer has the job: its lease is lost or revoked."""
        return self.state is State.LOST or self.is_revoked()

    @property
    def may_begin(self) -> bool:
        """False if another worker may have the job, or may get it soon."""
        share = 1 / 2 if self._slow_renewals < SLOW_RENEWALS_MAX else 1
        return self.state is State.HELD and not self._has_spent(share)

    @property
    def has_timed_out(self) -> bool:
        """True if the lease may have run out while the gateway was silent."""
        if self.state is not State.HELD or self._may_be_extended:
            return False
        return self._has_spent(1)

    def is_revoked(self) -> bool:
        return self.revocation is not None

    def take_due_renewal(self) -> bool:
        """Returns True if a renewal is due. The caller must then call `renew`. The
        worker asks many times per second.

        A renewal does not wait for the one before, whose connection may be slow or dead.
        """
        now = time.monotonic()
        self._longest_pause = max(self._longest_pause, now - self._checked_at)
        self._checked_at = now
        if not self.is_renewable:
            return False
        with self._lock:
            if now < self._renew_at or self._unanswered_renewals >= RENEWALS_PER_LEASE:
                return False
            if not self._has_spent(1 / RENEWALS_PER_LEASE):
                return False
            self._renew_at = now + self.interval
            self._unanswered_renewals += 1
        return True

    def let_run_out(self) -> None:
        self._is_renewable = False

    async def renew(self, rest: Rest) -> None:
        """Retries for as long as the lease may last: it outlasts an outage of the
        gateway.
        """
        started = Moment.now()
        try:
            await rest.send(
                "POST",
                self.path,
                self.settlement("renew"),
                may_repeat=True,
                retry_seconds=math.inf,
                give_up=lambda: self.has_ended,
                response_seconds=min(self.seconds, RESPONSE_SECONDS_MAX),
                on_outage=self._on_outage,
            )
        except Refused as error:
            # A proxy's refusal says nothing about the lease.
            if error.code is None:
                self._on_outage()
            # A settlement or a stream may itself have ended the lease. Only its
            # response can tell.
            with self._lock:
                if error.code and self.state is State.HELD and not self._is_streaming:
                    self._lose()
        else:
            with self._lock:
                self._on_renewed(started)
        finally:
            with self._lock:
                self._unanswered_renewals -= 1

    async def leave_reason(self, rest: Rest, reason: str) -> None:
        """Tells the gateway why the attempt fails, if that may end without a settlement
        to say so: with its stream, or by running out. A renewal carries the reason,
        which only operators see.
        """
        with contextlib.suppress(OncewireError):
            await rest.send(
                "POST",
                self.path,
                self.settlement("renew", reason),
                may_repeat=True,
                retry_seconds=REASON_SECONDS_MAX,
                response_seconds=REASON_SECONDS_MAX,
            )

    def settlement(
        self,
        outcome: str,
        reason: str | None = None,
        delay_seconds: float | None = None,
    ) -> dict[str, Any]:
        """Returns a body for `path`."""
        body: dict[str, Any] = {**self.fields, "outcome": outcome}
        if reason:
            cut = reason.encode(errors="replace")[:REASON_BYTES_MAX]
            body["reason"] = cut.decode(errors="ignore")
        if delay_seconds is not None:
            # The gateway takes whole seconds, and a backoff with jitter has fractions.
            body["delaySeconds"] = math.ceil(delay_seconds)
        return body

    def completion(self, outputs: Iterable[Message] = ()) -> dict[str, Any]:
        """Returns a body for `:transaction`."""
        if self._is_streaming:
            raise RuntimeError(SETTLED_TWICE)
        return {
            "messages": [encode_message(output) for output in outputs],
            "settle": [self.settlement("complete")],
        }

    @contextlib.contextmanager
    def settling(self) -> Iterator[None]:
        """Wraps a request that settles the job. The job is settled if the block ends
        without an exception.
        """
        with self._lock:
            self._require_held()
            self.state = State.SETTLING
        try:
            with self._ending():
                yield
        finally:
            with self._lock:
                if self.state is State.SETTLING:
                    self.state = State.HELD

    def join_batch(self) -> bool:
        """Returns True if the job may be completed together with others. The caller must
        then call `leave_batch`.
        """
        with self._lock:
            if self.state is not State.HELD or self._is_streaming:
                return False
            self.state = State.SETTLING
            return True

    def leave_batch(self, is_settled: bool) -> None:
        """The refusal of a batch does not show that this lease has ended."""
        with self._lock:
            self.state = State.SETTLED if is_settled else State.HELD

    @contextlib.contextmanager
    def streaming(self) -> Iterator[None]:
        """Wraps the job's stream. The job is settled if the block ends without an
        exception. Meanwhile, it can be given back, but not completed.
        """
        with self._lock:
            self._require_held()
            if self._is_streaming:
                raise RuntimeError(SETTLED_TWICE)
            self._is_streaming = True
        try:
            with self._ending():
                yield
        finally:
            if self.is_aborted:
                self.state = State.SETTLED
            self._is_streaming = False

    def revoke(self, reason: str) -> None:
        if self.revocation is None:
            self.revocation = reason
        self.cancelled.set()

    def raise_if_taken(self) -> None:
        if self.is_taken:
            raise self.loss()

    def loss(self) -> LeaseLost:
        """Returns the error for a lease that is lost or revoked, with the likely cause."""
        message = self.revocation or "The lease has ended."
        pause = max(self._longest_pause, time.monotonic() - self._checked_at)
        if pause > self.seconds - self.interval:
            message += (
                f" It was not renewed for {pause:.1f} s, because the event loop was"
                " blocked, the process was frozen, or an extension held the GIL."
            )
        return LeaseLost(409, {"code": STALE_CODE, "message": message})

    def _has_spent(self, share: float) -> bool:
        return self._counted_from.seconds_ago() >= share * self.seconds

    def _on_outage(self) -> None:
        self._may_be_extended = True

    def _on_renewed(self, sent_at: Moment) -> None:
        if self._unanswered_renewals == 1:
            self._renew_at = -math.inf
        # A later renewal may have been faster.
        if sent_at.monotonic < self._counted_from.monotonic:
            return
        self._counted_from = sent_at
        if self._has_spent(1 / 2):
            self._slow_renewals += 1
        else:
            self._slow_renewals = 0
            self._may_be_extended = False

    @contextlib.contextmanager
    def _ending(self) -> Iterator[None]:
        try:
            yield
        except LeaseLost:
            # A revoked lease is still the worker's to renew and to abandon.
            if not self.is_revoked():
                self._lose()
            raise self.loss() from None
        self.state = State.SETTLED

    def _require_held(self) -> None:
        if self.state is State.LOST:
            raise self.loss()
        if self.is_aborted:
            raise RuntimeError(ABANDONED)
        if self.state is not State.HELD:
            raise RuntimeError(SETTLED_TWICE)

    def _lose(self) -> None:
        self.state = State.LOST
        self.cancelled.set()
