"""Who waits for a new token, how soon the link may fetch one, and when it gives up.

The link calls `get_url` at once for `refresh_token`, and for a forbidden join. It first
pauses after a forbidden publish, and if the same group is refused again soon. The pause
lasts a fifth of `response_seconds`. Opening another group or calling `refresh_token`
ends it. If `get_url` fails for a join, each further try comes after that pause.
"""

import time
from dataclasses import dataclass

from .answer import Answer
from .wire import ClientUrl

# A token bucket limits the fetches that skip the link's pause.
BURST_MAX = 20
FETCHES_PER_SECOND = 2
# A group that is refused again within this time has to wait for that pause.
REPEAT_SECONDS = 5
REFUSED_GROUPS_MAX = 1000
# The tries to fetch a new token, and then to present it. They have a limit because all
# joins and publishes wait meanwhile.
TRIES_MAX = 3


@dataclass
class Offer:
    """A new token for a session whose old token still works.

    After a failed try, the next is due only once the old token has resumed the session.
    So an outage costs one try, however long it lasts.
    """

    url: ClientUrl
    is_due: bool = True
    failures: int = 0


class Refreshes:
    """The waiting calls of `refresh_token`, which are numbered. Each call of `get_url`
    notes `count` as it begins, and its outcome answers only the calls up to that number.
    """

    def __init__(self) -> None:
        self.count = 0
        self._waiters: dict[Answer[None], int] = {}

    def add(self, waiter: Answer[None]) -> None:
        self.count += 1
        self._waiters[waiter] = self.count

    def discard(self, waiter: Answer[None]) -> None:
        self._waiters.pop(waiter, None)

    def has_waiter(self, after: int = 0) -> bool:
        return any(number > after for number in self._waiters.values())

    def answer(self, through: int, error: Exception | None = None) -> None:
        for waiter, number in list(self._waiters.items()):
            if number <= through:
                del self._waiters[waiter]
                waiter.give(error)


class Pace:
    def __init__(self) -> None:
        self._credit: float = BURST_MAX
        self._credited_at = time.monotonic()
        self._refused_at: dict[str, float] = {}
        """The groups for which a token was fetched, oldest first."""

    def has_new_group(self, names: set[str]) -> bool:
        recent = time.monotonic() - REPEAT_SECONDS
        return any(self._refused_at.get(name, recent) <= recent for name in names)

    def note_refused(self, names: set[str]) -> None:
        for name in names:
            self._refused_at.pop(name, None)
            self._refused_at[name] = time.monotonic()
            if len(self._refused_at) > REFUSED_GROUPS_MAX:
                del self._refused_at[next(iter(self._refused_at))]

    def take_credit(self) -> bool:
        now = time.monotonic()
        earned = (now - self._credited_at) * FETCHES_PER_SECOND
        self._credit = min(self._credit + earned, BURST_MAX)
        self._credited_at = now
        if self._credit < 1:
            return False
        self._credit -= 1
        return True
