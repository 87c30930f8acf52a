"""The lease of one delivery, which a worker and a handler share across threads."""

import contextlib
import enum
import math
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from ._errors import STALE_CODE, LeaseLost, Refused
from ._message import Message, encode_message
from ._rest import RESPONSE_SECONDS_MAX, Rest, segment

# The gateway refuses a longer reason.
REASON_BYTES_MAX = 1024
RENEWALS_PER_LEASE = 3

SETTLED_TWICE = "a job is settled once, and its stream settles it too: publish a result before the iterator ends"
ABANDONED = "the job was abandoned when its stream failed: to keep the attempt, release it inside the iterator"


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

    def __init__(self, delivery: Mapping[str, Any]) -> None:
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
        self._renew_at = self._checked_at + self.interval
        self._longest_pause = 0.0

    @property
    def has_ended(self) -> bool:
        return self.state in (State.SETTLED, State.LOST)

    @property
    def is_taken(self) -> bool:
        """True if the handler no longer has the job: its lease is lost or revoked."""
        return self.state is State.LOST or self.is_revoked()

    def is_revoked(self) -> bool:
        return self.revocation is not None

    def take_due_renewal(self) -> bool:
        """Returns True if a renewal is due. No further one is due until `renew` has
        returned. The worker asks many times per second.
        """
        now = time.monotonic()
        self._longest_pause = max(self._longest_pause, now - self._checked_at)
        self._checked_at = now
        if self.has_ended or now < self._renew_at:
            return False
        self._renew_at = math.inf
        return True

    async def renew(self, rest: Rest) -> None:
        """Retries for as long as the lease may last: it outlasts an outage of the
        gateway.
        """
        started = time.monotonic()
        try:
            await rest.send(
                "POST",
                self.path,
                self.settlement("renew"),
                may_repeat=True,
                retry_seconds=math.inf,
                give_up=lambda: self.has_ended,
                # A renewal that gets no response must be repeated in time.
                response_seconds=min(max(self.interval, 1), RESPONSE_SECONDS_MAX),
            )
        except Refused as error:
            # A settlement or a stream may itself have ended the lease. Only its
            # response can tell.
            with self._lock:
                if error.code and self.state is State.HELD and not self._is_streaming:
                    self._lose()
        finally:
            self._renew_at = started + self.interval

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
