"""Lets a limited number of calls use a connection at once. The others wait in order.

The limits of the HTTP libraries would not do: they have no exception for a job's
requests, and they can't tell a long queue from a gateway that has stopped.
"""

import math
import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol

CONNECTIONS_MAX = 100


class Turn(Protocol):
    """One attempt's claim to a connection."""

    def wake(self) -> None:
        """Is called when a turn that was queued is granted."""

    async def wait(self, seconds: float) -> None:
        """Returns after `wake`, or after `seconds`."""


class ConnectionLimit:
    def __init__(self, new_turn: Callable[[], Turn]) -> None:
        self.new_turn = new_turn
        # A signal handler may publish while its own thread holds the lock.
        self._lock = threading.RLock()
        self._active: set[Turn] = set()
        self._waiting: OrderedDict[Turn, None] = OrderedDict()
        self.answered_at = -math.inf
        """When a call last got the gateway's final answer."""

    def enter(self, turn: Turn) -> None:
        with self._lock:
            if len(self._active) < CONNECTIONS_MAX:
                self._active.add(turn)
            else:
                self._waiting[turn] = None

    def is_granted(self, turn: Turn) -> bool:
        return turn in self._active

    def leave(self, turn: Turn) -> None:
        """Ends a turn, or the wait for it."""
        with self._lock:
            self._waiting.pop(turn, None)
            self._active.discard(turn)
            if not self._waiting or len(self._active) >= CONNECTIONS_MAX:
                return
            successor, _ = self._waiting.popitem(last=False)
            self._active.add(successor)
        successor.wake()
