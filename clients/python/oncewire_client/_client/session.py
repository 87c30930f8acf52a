"""The session: the URLs that open and resume it, and what its frames mean. Nothing here
waits or touches the network.
"""

import logging
import math
import secrets
import time
from dataclasses import dataclass, field

from .._errors import AccessDenied
from .._message import to_json
from .groups import Groups
from .helpers import log_later
from .inbox import DIRECT, Inbox
from .inbox_rows import Entry
from .outbox import Outbox
from .store import Store
from .wire import ClientUrl, Frame

# Each run skips at least this many ack ids. If the store is an older copy, the next ids
# are already used, and the gateway could take a new message for a duplicate.
RESTART_ID_GAP = 2**24
# A lost session can leave a gap in many groups. Those within this time make one warning.
GAP_BURST_SECONDS = 5
# Without a file, whose sync costs far more, a `sequenceAck` is a large part of the cost
# of a message. So such a client waits this long after one before it sends the next.
SEQUENCE_ACK_SECONDS = 0.025

SESSION_LOST = (
    "The session %s is lost, with any messages to its user or connection. To recover"
    " those, pass on_gap to messages()"
)
REMOVED = (
    "The client is out of %s, and perhaps of other groups. Your server has removed it, or"
    " the session that your server added is lost"
)
GAP = (
    "Messages to %s may be missing, and perhaps to other groups. Reload your data in"
    " on_gap, or give the group a longer history"
)


@dataclass
class State:
    """What the store keeps of the session."""

    client_id: str = field(default_factory=lambda: secrets.token_urlsafe(16))
    """The `oncewire_client` of each new session."""
    owner: list[str | None] | None = None
    """The hub and the user in the store's first URL."""
    user: str | None = None
    """The session's user, which a `connect` handler may have chosen."""
    keys: dict[str, str] | None = None
    """The parameters that resume the session, or ask for its tombstone."""
    predecessor: dict[str, str] | None = None
    """The keys of the lost session whose unanswered messages this one will send. Its
    tombstone would tell an older copy of the store to send them too, so nothing is
    published until the gateway has forgotten that tombstone.
    """
    ack_id: int = 0
    sequence_id: int = 0
    frame_bytes_max: int = 0
    removals: int = 0
    """The `removals` of the last `renewed`. With it, the gateway can tell which groups a
    token has taken away for a while, if the answer to that token was lost.
    """
    removed_revision: int = 0
    """The `revision` of the last `added` or `removed`, which each resume may bring again."""


class Session:
    def __init__(self, store: Store, queue_max: int) -> None:
        self._store = store
        self._queue_max = queue_max
        self._warned_of_gap_at = -math.inf
        self._next_sequence_ack_at = -math.inf
        self._has_reader = False
        self._unreported_loss: str | None = None
        """The id of a lost session whose warning waits for the first reader."""
        self.progressed_at = -math.inf
        """The last time that the queue came closer to being sent, by `time.monotonic`."""
        self.load()

    def load(self) -> None:
        """Goes back to the last commit."""
        store = self._store
        self.state = State(**store.load("session").get("state", {}))
        if self.state.keys:
            self.state.ack_id += RESTART_ID_GAP + secrets.randbelow(RESTART_ID_GAP)
        self.inbox = Inbox(store)
        self.outbox = Outbox(store, self._queue_max, self._next_ack_id)
        self.groups = Groups(store, self.inbox, self._next_ack_id)
        self.can_resume = self.state.keys is not None
        self.is_attached = False
        """True while a socket has the session."""
        self.wants_rights = False
        """True from a `Forbidden` or `refresh_token` until the link has a new token."""
        self._owes_sequence_ack = False

    @property
    def connection_id(self) -> str | None:
        return self.state.keys["awps_connection_id"] if self.state.keys else None

    @property
    def sequence_ack_due_at(self) -> float | None:
        """When a step must send the `sequenceAck` that waits, by `time.monotonic`."""
        is_waiting = self._owes_sequence_ack and self.is_attached
        return self._next_sequence_ack_at if is_waiting else None

    def check_owner(self, url: ClientUrl) -> None:
        self.state.owner = self.state.owner or url.owner
        if url.owner != self.state.owner:
            raise AccessDenied(
                f"The URL has the hub and user {url.owner}, but the store {self.state.owner}."
            )

    def address(self, url: ClientUrl) -> str:
        """Returns the address that resumes the session, or else opens a new one."""
        if not self.can_resume:
            return url.with_parameters(
                access_token=url.token, oncewire_client=self.state.client_id
            )
        return url.with_parameters(
            **(self.state.keys or {}),
            oncewire_token=url.token,
            oncewire_removals=self.state.removals,
            oncewire_sequence=self.state.sequence_id,
            oncewire_received=self.state.sequence_id,
            # This removes a rewind that the application has put into its URL.
            oncewire_rewind=None,
        )

    def on_frame(self, frame: Frame, encoded: bytes) -> None:
        match frame["type"], frame.get("event"):
            case "message", _:
                self._on_message(frame, encoded)
            case "ack", _:
                self._on_ack(frame)
            case "system", "connected" if not self.can_resume:
                self._on_connected(frame)
            case "system", "renewed":
                self._on_renewed(frame)
            case "system", "added" | "removed":
                self._on_notice(frame)
            case "pong", _:
                # The link pings only a socket that has been quiet for a while.
                self.groups.on_quiet_socket()

    def on_socket_end(self, is_for_bad_frame: bool) -> None:
        self.is_attached = False
        self.outbox.on_socket_end(is_for_bad_frame)
        self.groups.on_socket_end(is_for_bad_frame)

    def on_lost(self, tombstone: Frame | None) -> None:
        """Keeps the keys, so that a restart can ask for the tombstone again."""
        self._unreported_loss = self.connection_id
        self._warn_of_loss()
        self._warned_of_gap_at = -math.inf
        self.can_resume = False
        self.outbox.on_session_lost(tombstone)
        self.groups.on_session_lost(tombstone)

    def on_reader(self) -> None:
        self._has_reader = True
        self._warn_of_loss()

    def _warn_of_loss(self) -> None:
        """Warns only once there is a reader. A program that only publishes, such as a
        cron job, has missed nothing.
        """
        if self._has_reader and self._unreported_loss:
            log_later(logging.WARNING, SESSION_LOST, self._unreported_loss)
            self._unreported_loss = None

    def warn_of_gap(self, gap: Entry) -> None:
        now = time.monotonic()
        if now - self._warned_of_gap_at >= GAP_BURST_SECONDS:
            self._warned_of_gap_at = now
            text = REMOVED if gap.is_removal else GAP
            log_later(logging.WARNING, text, gap.name or "this client")

    def note_progress(self) -> None:
        self.progressed_at = time.monotonic()

    def finish_step(self) -> list[bytes]:
        """Saves what has changed, and returns the frames to send after the commit."""
        frames = self._due() if self.is_attached else []
        self.inbox.save()
        self.outbox.save()
        self.groups.save()
        self._store.save("session", "state", self.state)
        return frames

    def _due(self) -> list[bytes]:
        requests = []
        if not self.wants_rights:
            requests = self.groups.due(self.state.frame_bytes_max)
        # The rewind of a join needs the room that the ack frees in the session's outbox.
        frames = self._due_sequence_ack(is_urgent=bool(requests))
        # Joins go first, so that a reader gets the replies to what is published next.
        frames += requests
        if self.wants_rights:
            return frames
        if not self.state.predecessor and not self.groups.is_pacing():
            frames += self.outbox.due(self.state.frame_bytes_max)
        return frames

    def _due_sequence_ack(self, is_urgent: bool) -> list[bytes]:
        if not self._owes_sequence_ack:
            return []
        now = time.monotonic()
        may_wait = not is_urgent and not self._store.is_durable
        if may_wait and now < self._next_sequence_ack_at:
            return []
        self._owes_sequence_ack = False
        self._next_sequence_ack_at = now + SEQUENCE_ACK_SECONDS
        return [to_json({"type": "sequenceAck", "sequenceId": self.state.sequence_id})]

    def _on_connected(self, frame: Frame) -> None:
        lost = self.state
        if lost.keys and lost.user != frame.get("userId"):
            raise AccessDenied("The new session has another user than the store.")
        if lost.keys:
            self.inbox.add_gap(DIRECT, "session")
        self.state = State(
            client_id=lost.client_id,
            owner=lost.owner,
            user=frame.get("userId"),
            keys={
                "awps_connection_id": frame["connectionId"],
                "awps_reconnection_token": frame["reconnectionToken"],
            },
            predecessor=lost.keys if self.outbox.window else None,
            frame_bytes_max=frame["messageBytesMax"],
        )
        self.can_resume = True
        self.is_attached = True
        self._owes_sequence_ack = False
        self.outbox.on_new_session()
        self.groups.on_connected(frame)

    def _on_renewed(self, frame: Frame) -> None:
        removals = frame.get("removals", 0)
        has_token_taken_groups = removals != self.state.removals
        self.state.removals = removals
        self.is_attached = True
        self.outbox.on_resumed()
        interrupted = frame.get("interrupted", [])
        self.groups.on_attached(
            frame["groups"], frame["named"], interrupted, has_token_taken_groups
        )

    def _on_notice(self, frame: Frame) -> None:
        if frame["revision"] <= self.state.removed_revision:
            return
        self.state.removed_revision = frame["revision"]
        if frame["event"] == "added":
            self.groups.on_added(frame["groups"])
        else:
            self.groups.on_removed(frame["groups"])

    def _on_ack(self, ack: Frame) -> None:
        error = ack.get("error", {}).get("name")
        reason = ack.get("error", {}).get("message", "")
        if ack["ackId"] in self.outbox.in_flight:
            self.outbox.on_ack(ack["ackId"], error, reason)
            self.wants_rights |= error == "Forbidden"
            if ack["ackId"] not in self.outbox.window:
                self.note_progress()
        elif ack["ackId"] in self.groups.in_flight:
            self.groups.on_ack(ack, error, reason, self.state.sequence_id)
            self.wants_rights |= bool(self.groups.forbidden)

    def _on_message(self, message: Frame, encoded: bytes) -> None:
        self._owes_sequence_ack = True
        if message["sequenceId"] <= self.state.sequence_id:
            return
        self.state.sequence_id = message["sequenceId"]
        name = message.get("group", DIRECT)
        is_new = name == DIRECT or self.groups.accepts(message)
        if is_new and "stream" not in message:
            key = f"{self.connection_id}.{message['sequenceId']}"
            self.inbox.add(name, key, encoded)
            self.inbox.keep_parsed(key, message, len(encoded))

    def _next_ack_id(self) -> int:
        self.state.ack_id += 1
        return self.state.ack_id
