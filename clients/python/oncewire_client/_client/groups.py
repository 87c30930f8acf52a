"""Keeps the session in its groups: it sends the joins and leaves, and hands each ack and
message to its `Group`.

A request is never sent twice. If it gets no ack or a temporary error, its group is still
*due*, and gets a new request with a new ack id.
"""

import logging
from collections.abc import Callable

from .._message import to_json
from .group import Group, State, Wish
from .helpers import log_later
from .inbox import Inbox
from .place import Place
from .store import Store
from .wire import BAD_FRAME, TEMPORARY_ERRORS, Frame, error_of, was_executed

# The most joins and leaves that are in flight at a time.
JOINS_MAX = 100
# The joins in flight, once a socket has ended with more. A full outbox would otherwise
# end each further session in the same way.
SLOW_JOINS_MAX = 8
# The store remembers no further groups that were left, and assumes that all were.
LEFT_MAX = 10_000


class Groups:
    def __init__(
        self, store: Store, inbox: Inbox, next_ack_id: Callable[[], int]
    ) -> None:
        self._store = store
        self._inbox = inbox
        self._next_ack_id = next_ack_id
        self._groups = {name: Group(**row) for name, row in store.load("group").items()}
        self._changed: set[str] = set()
        self._left = set(store.load("left"))
        """The groups that were left after a message, which a rewind could repeat."""
        self._owed_gaps = set(store.load("owed_gap"))
        """All that is kept of a `Group` with `owes_gap` after its session."""
        self._position: str = store.load("groups").get("position", "")
        """The position in the session's `connected`. A restore ends all sessions, so
        each message has this epoch.
        """
        self._members: set[str] = set()
        self._possible_members: set[str] = set()
        """The groups that the session may be in although `_members` lacks them. A join
        may be under way, or a `removed` may be older than the `renewed` before it.
        """
        self._awaiting_removal: set[str] = set()
        """The groups that `renewed` lacked, whose last messages and `removed` follow."""
        self._named: set[str] = set()
        """The groups that the token or the `connect` handler names."""
        self._metadata: dict[str, dict[str, str]] = {}
        """This is not stored, because the next run's token may not allow any."""
        self._errors: dict[str, tuple[str, str]] = {}

        self._due: set[str] = set()
        self.in_flight: dict[int, str] = {}
        self._joins_max = JOINS_MAX
        self._rejected: dict[int, str] = {}
        """The requests that were in flight when a socket was closed for a bad frame."""
        self.postponed: set[str] = set()
        """The groups that got a temporary error. The link clears this at each tick."""
        self.forbidden: set[str] = set()
        """The groups that get a second try after a resume, which may bring new rights."""
        self._second_tries: set[str] = set()
        self.token_problem: str | None = None
        """Why the second tries have to do without a new token."""
        self._rejoined: set[str] = set()
        """The groups without history that were left and joined since the last message."""

    # The application's calls

    def open(
        self, name: str, rewind: str | None, metadata: dict[str, str] | None
    ) -> None:
        group = self._edit(name)
        before = (group.wish, group.rewind, self._metadata.get(name))
        is_first_reader = group.wish in (Wish.NOTHING, Wish.LEAVE)
        if rewind and (is_first_reader or group.state is State.NEW):
            group.rewind = rewind
        if metadata is not None:
            self._metadata[name] = metadata
        group.wish = Wish.JOIN
        self._errors.pop(name, None)
        is_new_wish = before != (group.wish, group.rewind, self._metadata.get(name))
        if is_new_wish or group.is_removed:
            self._ask_anew(name)
            if group.rewind:
                group.interrupt("rewind")

    def leave(self, name: str) -> None:
        group = self._edit(name)
        if group.has_had_history and len(self._left) < LEFT_MAX:
            self._left.add(name)
            self._store.save("left", name, True)
        has_missed = group.owes_gap or group.state is State.INTERRUPTED
        owes_gap = has_missed or self._inbox.has_unread(name)
        self._groups[name] = Group(name, Wish.LEAVE, State.LEFT, owes_gap=owes_gap)
        self._metadata.pop(name, None)
        self._inbox.clear(name)
        self._ask_anew(name)

    def is_readable(self, name: str) -> bool:
        """False while a rewind is due, which may bring older messages than the inbox has."""
        return name not in self._groups or self._groups[name].rewind is None

    def is_joined(self, name: str) -> bool:
        group = self._groups.get(name)
        if group is None:
            return True
        if name in self._due or group.rewind:
            return False
        return group.state is State.LIVE or group.is_added_by_server or group.is_removed

    def raise_if_refused(self, name: str) -> None:
        if name in self._errors:
            raise error_of(*self._errors[name])

    # Sessions and sockets

    def on_connected(self, frame: Frame) -> None:
        self._position = frame["position"]
        self._store.save("groups", "position", self._position)
        position = Place.parse(self._position)
        for group in self._groups.values():
            group.on_new_session(position)
        for name in frame["groups"]:
            group = self._edit(name)
            if group.state is not State.NEW:
                continue
            # With a rewind in the URL, earlier messages follow. A place would drop them.
            if not frame.get("rewound"):
                group.place = group.place or position
            elif self._may_have_left(name):
                # The application may have read those messages before it left.
                group.place = group.place or position
                self._inbox.add_gap(name, "rewind")
        for name, group in self._groups.items():
            if group.is_added_by_server and name not in frame["groups"]:
                group.on_removed(self._inbox, "session")
            # A removal lasts only as long as its session.
            if group.is_removed and group.wish is Wish.JOIN:
                self._due.add(name)
        self.on_attached(frame["groups"], frame["groups"], [])

    def on_attached(
        self,
        members: list[str],
        named: list[str],
        interrupted: list[str],
        has_token_taken_groups: bool = False,
    ) -> None:
        """The session is in `members`, and was out of `interrupted` for a while."""
        self._members = set(members)
        self._possible_members = set(members)
        self._awaiting_removal.clear()
        self._named = set(named)
        self._rejected.clear()
        for name in self._members | self._groups.keys():
            group = self._edit(name)
            is_member = name in self._members
            is_missing = not is_member and group.state in (State.LIVE, State.REWINDING)
            if is_missing and (name in self._named or not has_token_taken_groups):
                self._awaiting_removal.add(name)
                continue
            if is_missing:
                group.is_added_by_server = False
            if is_member:
                self._note_who_added(group)
            if name in interrupted or not is_member:
                group.interrupt("permission")
            if group.needs_request(is_member and name in self._named):
                self._due.add(name)
            if is_member and not self._awaits_ack(group):
                group.enter(self._inbox)

    def on_added(self, names: list[str]) -> None:
        for name in names:
            self._members.add(name)
            self._awaiting_removal.discard(name)
            group = self._edit(name)
            if not self._awaits_ack(group):
                self._note_who_added(group)
                group.enter(self._inbox)

    def on_removed(self, names: list[str]) -> None:
        for name in names:
            self._members.discard(name)
            self._awaiting_removal.discard(name)
            group = self._edit(name)
            if group.wish is Wish.JOIN and not group.is_added_by_server:
                # An `added` frame may be on its way when the application leaves.
                self._possible_members.add(name)
            group.on_removed(self._inbox, "removal")

    def on_quiet_socket(self) -> None:
        """A `removed` that is still awaited will not come. An older gateway sends none,
        and an older client may have ignored it before this one opened its store.
        """
        self.on_removed(list(self._awaiting_removal))

    def on_socket_end(self, is_for_bad_frame: bool) -> None:
        if is_for_bad_frame:
            self._rejected |= self.in_flight
        if len(self.in_flight) + len(self.postponed) > SLOW_JOINS_MAX:
            self._joins_max = SLOW_JOINS_MAX
        self.in_flight.clear()
        self._second_tries |= self.forbidden
        self.forbidden.clear()

    def on_token_refused(self) -> None:
        """Only before such a close do acks overtake messages (R16). So the next socket
        may bring messages from before a leave, and only history could tell which.
        """
        for name in self._rejoined:
            self._edit(name).interrupt("doubt")
        self._rejoined.clear()

    def on_session_lost(self, tombstone: Frame | None) -> None:
        self._rejoined.clear()
        for ack_id, name in self._rejected.items():
            if not was_executed(ack_id, tombstone):
                self._refuse(self._edit(name), "BadRequest", BAD_FRAME)
        self._rejected.clear()
        for name in list(self._groups):
            group = self._edit(name)
            group.on_session_lost(tombstone is not None)
            has_request = group.wish in (Wish.JOIN, Wish.LEAVE)
            if group.state is State.LEFT and not has_request:
                self._forget(group)

    # Requests

    def is_pacing(self) -> bool:
        """True while requests wait for their turn under `SLOW_JOINS_MAX`."""
        return self._joins_max == SLOW_JOINS_MAX and bool(self.unsent())

    def unsent(self) -> set[str]:
        """Returns the groups whose request waits only for room."""
        busy = {*self.in_flight.values(), *self.postponed, *self.forbidden}
        return self._due - busy

    def due(self, frame_bytes_max: int) -> list[bytes]:
        """Returns the joins and leaves to send after this step's commit."""
        frames = []
        for name in sorted(self.unsent()):
            if len(self.in_flight) >= self._joins_max:
                break
            group = self._edit(name)
            may_be_member = name in self._members or name in self._possible_members
            if group.wish is Wish.LEAVE and not may_be_member:
                self._on_left(group, None, "")
                continue
            ack_id = self._next_ack_id()
            frame = to_json({**self._request(group), "ackId": ack_id})
            if len(frame) > frame_bytes_max:
                reason = "The request is above message_bytes_max."
                self._refuse(group, "BadRequest", reason)
                continue
            if group.wish is not Wish.LEAVE:
                group.unanswered_joins += 1
                self._possible_members.add(name)
            self.in_flight[ack_id] = name
            frames.append(frame)
        return frames

    def on_ack(
        self, ack: Frame, error: str | None, reason: str, sequence_id: int
    ) -> None:
        """`sequence_id` is that of the session's last message."""
        name = self.in_flight.pop(ack["ackId"])
        group = self._edit(name)
        group.unanswered_joins = max(group.unanswered_joins - 1, 0)
        if not group.unanswered_joins and error not in TEMPORARY_ERRORS:
            self._possible_members.discard(name)
        if error in TEMPORARY_ERRORS:
            self.postponed.add(name)
        elif group.wish is Wish.LEAVE:
            self._on_left(group, error, reason)
        elif error is None:
            self._on_joined(group, ack, sequence_id)
        elif error == "Forbidden" and self._depends_on_server(group):
            self._finish(name)
            group.rely_on_server()
            if name in self._members:
                group.enter(self._inbox)
        elif error == "Forbidden" and name not in self._second_tries:
            self.forbidden.add(name)
        elif error == "Forbidden" and self.token_problem:
            reason = f"{reason.removesuffix('.')}. {self.token_problem}"
            self._refuse(group, error, reason)
        else:
            self._refuse(group, error, reason)

    def _request(self, group: Group) -> Frame:
        if group.wish is Wish.LEAVE:
            return {"type": "leaveGroup", "group": group.name}
        frame: Frame = {"type": "joinGroup", "group": group.name}
        if group.name in self._metadata:
            frame["metadata"] = self._metadata[group.name]
        if rewind := self._rewind_for(group):
            frame["rewind"] = rewind
        return frame

    def _rewind_for(self, group: Group) -> str | None:
        # The join of a named group needs no role, so it would undo a removal.
        is_named = group.name in self._named and not group.is_removed
        if group.rewind and _is_position(group.rewind):
            # The gateway refuses a position that is too old, except in a continuation.
            return f"{group.rewind}~{group.rewind}"
        if group.will_continue(is_named):
            return group.continuation()
        if is_named or group.name in self._members or group.state is State.LEFT:
            # As a continuation, the join of a named group needs no role. Its ack also
            # says which messages came before it, and whether history lacks one of them.
            return f"{group.rewind or 0}~{self._position}"
        return group.rewind

    def _on_joined(self, group: Group, ack: Frame, sequence_id: int) -> None:
        self._finish(group.name)
        self._members.add(group.name)
        self._awaiting_removal.discard(group.name)
        if ack.get("rewound") and self._rewind_could_repeat(group):
            # The group then gets a gap, and a place that drops the rewound messages.
            ack = ack | {"rewound": 0, "complete": False}
        if group.state is State.LEFT and "position" not in ack:
            self._rejoined.add(group.name)
        if self._awaits_ack(group):
            group.on_awaited_ack(ack, self._inbox)
        else:
            group.on_other_ack(ack, sequence_id, self._inbox)
        group.is_added_by_server = False
        group.unanswered_joins = 0
        if group.state is State.INTERRUPTED:
            self._due.add(group.name)

    def _rewind_could_repeat(self, group: Group) -> bool:
        """With a position, the application itself says which messages it has had."""
        if not group.rewind or _is_position(group.rewind):
            return False
        return self._may_have_left(group.name)

    def _may_have_left(self, name: str) -> bool:
        return name in self._left or len(self._left) >= LEFT_MAX

    def _on_left(self, group: Group, error: str | None, reason: str) -> None:
        self._finish(group.name)
        group.wish = Wish.NOTHING
        if error:
            text = "The client can't leave %s. %s: %s"
            log_later(logging.WARNING, text, group.name, error, reason)
        else:
            self._members.discard(group.name)
            group.is_leave_done = True

    def _refuse(self, group: Group, error: str, reason: str) -> None:
        self._finish(group.name)
        self._errors[group.name] = (error, reason)
        self._metadata.pop(group.name, None)
        # A group that is joined only for presence has no loop that would raise.
        text = "The client can't join %s. %s: %s"
        log_later(logging.WARNING, text, group.name, error, reason)
        group.on_refused(self._inbox)

    def _depends_on_server(self, group: Group) -> bool:
        """True if a forbidden join is no error, because the server adds the client."""
        if group.name in self._metadata:
            return False
        if group.is_removed:
            return True
        if group.name in self._named:
            return False
        return group.name in self._members or group.is_added_by_server

    def _ask_anew(self, name: str) -> None:
        """The ack of a request in flight is ignored, because it answers an older wish."""
        self._due.add(name)
        for ack_id, other in list(self.in_flight.items()):
            if other == name:
                del self.in_flight[ack_id]

    def _finish(self, name: str) -> None:
        self._due.discard(name)
        self._second_tries.discard(name)

    # Messages

    def accepts(self, message: Frame) -> bool:
        """Returns whether the group's reader gets the message."""
        self._rejoined.clear()
        group = self._edit(message["group"])
        self._members.add(group.name)
        if self._awaits_ack(group):
            group.on_dropped(message["sequenceId"])
            return False
        self._note_who_added(group)
        epoch, _, _ = self._position.partition(".")
        is_new = group.accepts(message, epoch, self._inbox)
        if group.will_continue(group.name in self._named):
            self._due.add(group.name)
        return is_new

    def save(self) -> None:
        for name in self._changed:
            self._store.save("group", name, self._groups.get(name))
            self._inbox.wake(name)
        self._changed.clear()

    def _note_who_added(self, group: Group) -> None:
        """The session is in the group. Without a join or a token, that is the server's doing."""
        was_forbidden = group.name in self.forbidden or group.name in self._second_tries
        if was_forbidden or group.wish in (Wish.NOTHING, Wish.REFUSED):
            group.is_added_by_server = group.name not in self._named

    def _awaits_ack(self, group: Group) -> bool:
        return group.awaits_ack(group.name in self._named)

    def _edit(self, name: str) -> Group:
        """Returns the group, which it creates if needed, and marks it to be saved."""
        self._changed.add(name)
        if name not in self._groups:
            self._groups[name] = Group(name, owes_gap=name in self._owed_gaps)
        if name in self._owed_gaps:
            self._owed_gaps.remove(name)
            self._store.save("owed_gap", name, None)
        return self._groups[name]

    def _forget(self, group: Group) -> None:
        del self._groups[group.name]
        self._due.discard(group.name)
        if group.owes_gap:
            self._owed_gaps.add(group.name)
            self._store.save("owed_gap", group.name, True)


def _is_position(rewind: str) -> bool:
    return "." in rewind
