"""Publishes with `latest`: for each group, one value is sent, and at most one waits.

Each call sends its own value when its turn comes, so no thread or task is needed.

A value must never arrive after a newer one. But a request that has timed out, or whose
task was cancelled, may still be on its way. So the group's next call first repeats that
request, with the same identity. Once the repeat has an answer, the gateway won't
execute a late copy.

A publish without `latest` follows the group's earlier values too, and precedes its later
ones. Otherwise, a late "90 %" could follow "done", or the next task's "0 %" precede it.
"""

import contextlib
import threading
import time
from collections.abc import Awaitable
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol

from .._errors import OutcomeUnknown, Refused, Unavailable
from .._threads import pending
from .response import Response
from .rest import RESPONSE_SECONDS_MAX, Identity, OnAttempt, Rest

# Beyond this many groups, the oldest unanswered request is forgotten.
UNANSWERED_MAX = 1000


class Send(Protocol):
    """`Rest.send`, with the request of one message filled in."""

    def __call__(
        self,
        *,
        began: float = ...,
        identity: Identity | None = ...,
        on_attempt: OnAttempt = ...,
    ) -> Awaitable[Response]: ...


class Unanswered(NamedTuple):
    send: Send
    identity: Identity | None


class Turn(NamedTuple):
    may_send: Future[bool]
    """The result is False if the call's value is dropped."""
    ended: Future[None]


class Ordinary:
    """A call without `latest`."""

    ended: Future[None] | None = None
    """It exists only once a value waits for the call, because a future is costly."""


class LatestValues:
    """Serves the threads and event loops of one process."""

    def __init__(self, rest: Rest) -> None:
        self._rest = rest
        # A signal handler may publish while its own thread holds the lock.
        self._lock = threading.RLock()
        self._turns: dict[str, list[Turn]] = {}
        """For each group, the call that sends, and the one that waits."""
        self._ordinary: dict[str, set[Ordinary]] = {}
        """For each group, the calls without `latest` that are under way."""
        self._unanswered: dict[str, Unanswered] = {}

    async def publish(self, group: str, send: Send) -> Response | None:
        """Returns None if a newer value has replaced this one."""
        began = time.monotonic()
        turn = Turn(pending(), pending())
        # Each call looks before it enters, so no two calls wait for each other.
        earlier = self._ends_of_ordinary(group)
        try:
            self._enter(group, turn)
            await self._wait(turn.may_send, began)
            if not turn.may_send.result():
                return None
            for ended in earlier:
                await self._wait(ended, began)
            await self._repeat_unanswered(group, began)
            return await self._send(group, send, began)
        finally:
            self._leave(group, turn)
            turn.ended.set_result(None)

    async def publish_behind(self, group: str, send: Send) -> Response:
        """Sends an ordinary message after the group's present values."""
        began = time.monotonic()
        earlier = self._turns.get(group, []).copy()
        call = Ordinary()
        with self._lock:
            calls = self._ordinary.setdefault(group, set())
            calls.add(call)
        try:
            for turn in earlier:
                await self._wait(turn.ended, began)
            await self._repeat_unanswered(group, began)
            return await send(began=began)
        finally:
            with self._lock:
                calls.remove(call)
                if not calls:
                    self._ordinary.pop(group, None)
            if call.ended is not None:
                call.ended.set_result(None)

    def _ends_of_ordinary(self, group: str) -> list[Future[None]]:
        ends = []
        with self._lock:
            for call in self._ordinary.get(group, set()).copy():
                if call.ended is None:
                    call.ended = pending()
                ends.append(call.ended)
        return ends

    def _enter(self, group: str, turn: Turn) -> None:
        with self._lock:
            turns = self._turns.setdefault(group, [])
            is_first = not turns
            replaced = turns[1:]
            turns[1:] = [turn]
        for other in replaced:
            other.may_send.set_result(False)
        if is_first:
            turn.may_send.set_result(True)

    def _leave(self, group: str, turn: Turn) -> None:
        with self._lock:
            turns = self._turns.get(group, [])
            if turn not in turns:
                return
            successors = turns[turns.index(turn) + 1 :]
            turns.remove(turn)
            if not turns:
                del self._turns[group]
        for successor in successors:
            successor.may_send.set_result(True)

    async def _wait(self, future: Future[Any], began: float) -> None:
        # The call ahead may never end: its event loop may have stopped, or this call
        # may be in a signal handler that has interrupted it.
        deadline = began + self._rest.retry_seconds + RESPONSE_SECONDS_MAX
        while not future.done():
            seconds = min(deadline - time.monotonic(), RESPONSE_SECONDS_MAX)
            if seconds <= 0:
                raise Unavailable("The group's previous message is still being sent.")
            await self._rest.transport.wait(future, seconds)

    async def _repeat_unanswered(self, group: str, began: float) -> None:
        request = self._unanswered.get(group)
        if request is None:
            return
        try:
            with contextlib.suppress(Refused):
                await request.send(began=began, identity=request.identity)
        except OutcomeUnknown as error:
            # A refusal, such as 412 for a request that is too old, meets a late copy too.
            if not isinstance(error.__cause__, Refused):
                text = "The group's previous value has no answer, so nothing is sent."
                raise Unavailable(text) from error
        with self._lock:
            # Another call may have repeated it too, and a newer value failed since.
            if self._unanswered.get(group) is request:
                del self._unanswered[group]

    async def _send(self, group: str, send: Send, began: float) -> Response:
        identities: list[Identity | None] = []
        try:
            return await send(began=began, on_attempt=identities.append)
        except BaseException as error:
            if identities and not isinstance(error, Refused | Unavailable):
                self._remember(group, Unanswered(send, identities[-1]))
            raise

    def _remember(self, group: str, request: Unanswered) -> None:
        with self._lock:
            self._unanswered[group] = request
            if len(self._unanswered) > UNANSWERED_MAX:
                del self._unanswered[next(iter(self._unanswered))]
