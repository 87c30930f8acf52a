"""Publishes each message once and in order.

    queued --> in the window, with an ack id --> executed, and deleted
       ^                  |
       +---- retry ---- failed: refused for good, or unknown

The *window* is the oldest messages of the queue, and only those are sent. The gateway
executes each ack id of a session once, so a new socket can send the whole window again.
If the session is lost, its tombstone says which ids were executed.

The window has one *value* (a message with `latest`) of a group at a time. A value that
waits outside the window is dropped when the group's next value is queued.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from .._errors import OutcomeUnknown, QueueFull, Unavailable
from .answer import Answer
from .helpers import log_later
from .outbox_rows import Failure, rows_in
from .store import Store
from .values import Values
from .wire import (
    BAD_FRAME,
    DAMAGED,
    TEMPORARY_ERRORS,
    Frame,
    backoff,
    error_of,
    is_publish,
    parse_message,
    was_executed,
    with_ack_id,
)

WINDOW_MAX = 100
WINDOW_BYTES_MAX = 2 * 1024 * 1024
ACK_ID_MAX = 2**52
# How much longer `with_ack_id` can make a frame.
ACK_ID_BYTES_MAX = len(with_ack_id(b"}", ACK_ID_MAX)) - len(b"}")


@dataclass
class Publish:
    id: int
    frame: bytes
    copies: int = 0
    """How often this process has sent it, not counting sends that got `TooManyRequests`."""


class Outbox:
    def __init__(
        self, store: Store, queue_max: int, next_ack_id: Callable[[], int]
    ) -> None:
        self._store = store
        self._rows = rows_in(store)
        self._queue_max = queue_max
        self._next_ack_id = next_ack_id
        self.window: dict[int, Publish] = {}
        """The oldest messages in their order, by ack id."""
        self.in_flight: set[int] = set()
        """The ack ids that this socket has carried, and not answered."""
        self._rejected: set[int] = set()
        """The ack ids that were in flight when a socket was closed for a bad frame."""
        for id_, ack_id, frame in self._rows.oldest(WINDOW_MAX):
            if ack_id is not None:
                self.window[ack_id] = Publish(id_, frame)
        self.queued, self.failures = self._rows.counts()
        self._last_executed: int = store.load("outbox").get("last_executed", 0)
        self._values = Values(store)
        self._publishers: dict[int, Answer[bool | None]] = {}
        self.flushes: dict[Answer[None], int] = {}
        """Each waiting `flush`, and the id of the last message that it waits for."""
        self._is_window_checked = False
        self._retries = 0
        self._retry_at: float | None = None

    @property
    def count(self) -> int:
        return self.queued + self.failures

    # The application's calls

    def add(
        self,
        frame: bytes,
        publisher: Answer[bool | None] | None = None,
        latest_of: str | None = None,
    ) -> None:
        """`latest_of` is the message's group, if the message is a value."""
        if not self._store.has_room(len(frame)):
            raise QueueFull("The store's disk is nearly full.")
        has_replaced = latest_of is not None and self._drop_waiting_value(latest_of)
        if self.count >= self._queue_max and not has_replaced:
            raise QueueFull(f"The store has {self.count} queued or failed messages.")
        id_ = self._rows.append(frame)
        self.queued += 1
        if latest_of is not None:
            self._values.add(id_, latest_of)
        if publisher:
            publisher.is_in_doubt = True
            self._publishers[id_] = publisher

    def _drop_waiting_value(self, group: str) -> bool:
        id_ = self._values.newest.get(group)
        if id_ is None or not self._withdraw(id_):
            return False
        if publisher := self._publishers.pop(id_, None):
            self._store.answer(publisher, None)
        return True

    def give_up(self, publisher: Answer[bool | None]) -> None:
        """Answers a `publish` now, and withdraws its message unless that was sent."""
        ids = (id_ for id_, other in self._publishers.items() if other is publisher)
        if (id_ := next(ids, None)) is None:
            return
        del self._publishers[id_]
        error: Exception
        if self._withdraw(id_):
            error = Unavailable("The message could not be sent, and is withdrawn.")
        else:
            error = OutcomeUnknown("The message has no answer yet, and stays queued.")
        self._store.answer(publisher, error)

    def withdraw_unsent(self, error: BaseException) -> None:
        """Withdraws the unsent message of each waiting `publish`, which raises `error`."""
        for id_, publisher in self._publishers.items():
            if self._withdraw(id_):
                self._store.answer(publisher, error)

    def _withdraw(self, id_: int) -> bool:
        if not self._rows.delete_unsent(id_):
            return False
        self.queued -= 1
        self._values.discard(id_)
        return True

    def flush(self, waiter: Answer[None]) -> None:
        newest = self._rows.newest_id()
        if newest is None:
            self._store.answer(waiter)
        else:
            self.flushes[waiter] = newest

    def failed(self) -> list[Failure]:
        return self._rows.failures()

    def retry(self, id_: int) -> None:
        if (frame := self._rows.pop_failure(id_)) is not None:
            self.failures -= 1
            self._rows.append(frame)
            self.queued += 1

    def discard(self, id_: int) -> None:
        if self._rows.pop_failure(id_) is not None:
            self.failures -= 1

    # The protocol

    def due(self, frame_bytes_max: int) -> list[bytes]:
        """Returns the frames to send after this step's commit."""
        if self._retry_at is not None:
            # After a temporary error, the gateway also refuses the later publishes, to
            # keep their order. They are sent again when all of them have their acks.
            if self.in_flight or time.monotonic() < self._retry_at:
                return []
            self._retry_at = None
        self._check_inherited_window()
        self._fill_window(frame_bytes_max)
        frames = []
        size = 0
        for ack_id, publish in self.window.items():
            # The window's last message may take it over the limit. The gateway would
            # end the session if that much had to wait for a rate limit.
            size += len(publish.frame) + ACK_ID_BYTES_MAX
            if self.in_flight and size > WINDOW_BYTES_MAX:
                break
            if ack_id not in self.in_flight:
                self.in_flight.add(ack_id)
                publish.copies += 1
                frames.append(with_ack_id(publish.frame, ack_id))
        return frames

    def on_ack(self, ack_id: int, error: str | None, reason: str) -> None:
        self.in_flight.remove(ack_id)
        if error in TEMPORARY_ERRORS:
            if error == "TooManyRequests":
                self.window[ack_id].copies -= 1
            if self._retry_at is None:
                self._retry_at = time.monotonic() + backoff(self._retries)
                self._retries += 1
            return
        self._retries = 0
        publish = self.window.pop(ack_id)
        if error is None or error == "Duplicate":
            # If it was sent only once, `Duplicate` means that the hub had its message id.
            self._succeed(publish, is_new=error is None or publish.copies > 1)
        else:
            self._fail(publish, error, reason)

    def on_socket_end(self, is_for_bad_frame: bool) -> None:
        if is_for_bad_frame:
            self._rejected |= self.in_flight
        self.in_flight.clear()

    def on_resumed(self) -> None:
        """The gateway ends a session for a bad frame. So if the session is still there,
        a proxy has closed the socket, and will never let the largest frame pass.
        """
        if self._rejected:
            largest = max(self._rejected, key=lambda id_: len(self.window[id_].frame))
            self._fail(self.window.pop(largest), "Unknown", BAD_FRAME)
            self._rejected.clear()

    def on_session_lost(self, tombstone: Frame | None) -> None:
        """Leaves only those messages in the window that the next session can send."""
        for ack_id in list(self.window):
            if was_executed(ack_id, tombstone):
                self._succeed(self.window.pop(ack_id), is_new=True)
        for ack_id, publish in list(self.window.items()):
            is_known = tombstone is not None and ack_id >= tombstone["knownFrom"]
            # If a later message was published, this one would now be out of order.
            is_overtaken = publish.id < self._last_executed
            if not is_known or is_overtaken:
                reason = "The session was lost before the message was answered."
                self._fail(self.window.pop(ack_id), "Unknown", reason)
            elif ack_id in self._rejected:
                self._fail(self.window.pop(ack_id), "BadRequest", BAD_FRAME)
        self._rejected.clear()

    def on_new_session(self) -> None:
        """Gives the window consecutive ack ids, because a tombstone keeps only 16 ranges."""
        inherited = list(self.window.values())
        self.window.clear()
        for publish in inherited:
            publish.copies = 0
            self._add_to_window(publish)

    def save(self) -> None:
        self._store.save("outbox", "last_executed", self._last_executed)
        for waiter, newest in list(self.flushes.items()):
            oldest = self._rows.oldest_id()
            if oldest is None or oldest > newest:
                del self.flushes[waiter]
                self._store.answer(waiter)

    def _check_inherited_window(self) -> None:
        """Fails the damaged messages in the window. An earlier run may have sent them."""
        if self._is_window_checked:
            return
        self._is_window_checked = True
        for ack_id, publish in list(self.window.items()):
            if not is_publish(publish.frame):
                self._fail(self.window.pop(ack_id), "Unknown", DAMAGED)

    def _fill_window(self, frame_bytes_max: int) -> None:
        if self.queued == len(self.window):
            return
        size = sum(len(publish.frame) for publish in self.window.values())
        newest = max((publish.id for publish in self.window.values()), default=0)
        while len(self.window) < WINDOW_MAX and size < WINDOW_BYTES_MAX:
            row = self._rows.first_after(newest)
            if row is None:
                return
            publish = Publish(*row)
            if self._waits_for_earlier_value(publish):
                return
            newest = publish.id
            # Only a file can damage a frame, and the check costs as much as the rest.
            if self._store.is_durable and not is_publish(publish.frame):
                self._fail(publish, "BadRequest", DAMAGED)
            elif len(publish.frame) + ACK_ID_BYTES_MAX > frame_bytes_max:
                reason = f"The gateway's message_bytes_max is {frame_bytes_max}."
                self._fail(publish, "BadRequest", reason)
            else:
                size += len(publish.frame)
                self._add_to_window(publish)

    def _waits_for_earlier_value(self, publish: Publish) -> bool:
        groups = self._values.groups
        if publish.id not in groups:
            return False
        in_window = (groups.get(other.id) for other in self.window.values())
        return groups[publish.id] in in_window

    def _add_to_window(self, publish: Publish) -> None:
        ack_id = self._next_ack_id()
        self.window[ack_id] = publish
        self._rows.set_ack_id(publish.id, ack_id)

    def _succeed(self, publish: Publish, is_new: bool) -> None:
        self._last_executed = max(self._last_executed, publish.id)
        self._finish(publish, is_new)

    def _fail(self, publish: Publish, error: str, reason: str) -> None:
        is_awaited = publish.id in self._publishers
        if not is_awaited and publish.id in self._values.groups:
            # A retry from `failed` could publish this value after a newer one.
            text = "A latest value for %s has failed, and is dropped. %s: %s"
            group = self._values.groups[publish.id]
            log_later(logging.WARNING, text, group, error, reason)
        elif not is_awaited:
            fields = parse_message(publish.frame) or {}
            log_later(
                logging.WARNING,
                "A message to %s has failed, and waits in client.failed(). %s: %s",
                fields.get("group", "an unknown group"),
                error,
                reason,
            )
            self._rows.add_failure((publish.id, error, reason, publish.frame))
            self.failures += 1
        self._finish(publish, error_of(error, reason))

    def _finish(self, publish: Publish, outcome: bool | Exception) -> None:
        self._rows.delete(publish.id)
        self.queued -= 1
        self._values.discard(publish.id)
        if publisher := self._publishers.pop(publish.id, None):
            self._store.answer(publisher, outcome)
