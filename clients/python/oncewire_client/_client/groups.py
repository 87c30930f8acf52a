"""Puts each message of a group into the inbox once and in order, or else a gap.

Within a session, sequence ids are enough for that. When the client may have missed
messages, as after a lost session, the group is *interrupted*:

1. The client skips the group's live messages, which would overtake the missed ones.
2. It joins again with a *continuation*, a rewind that starts at the group's place.
3. The ack says after which sequence id to stop skipping (`rewoundAfter`), and whether
   history had every missed message (`complete`). If not, the reader gets a gap.

A group without history has no place, so each interruption is a gap.

Joins are not queued. Each step compares what the application wants with what the
session has, so the next socket repeats a join that got no ack.
"""

from collections.abc import Callable
from dataclasses import dataclass

from .._message import to_json
from .._threads import log
from .inbox import Inbox
from .place import Place, parse_position
from .store import Store
from .wire import TEMPORARY_ERRORS, Frame, error_of

JOINS_MAX = 100


@dataclass
class Group:
    name: str
    place: Place | None = None

    # What the application has asked for
    is_wanted: bool = False
    is_left: bool = False
    has_had_reader: bool = False
    metadata: dict[str, str] | None = None
    rewind: str | None = None
    """The `rewind` given to `group()`. It is cleared when the first rewound message
    arrives. Until then the reader waits, because the inbox may have newer messages.
    """

    # What the session has
    is_member: bool = False
    is_added_by_server: bool = False
    """True if the server has added the session, which may lack the role to join again."""
    is_up_to_date: bool = False
    """True if the gateway has answered a request for what the application wants."""
    is_rewinding: bool = False
    """True while the join with `rewind` has no ack."""
    rewind_after: int | None = None
    """The sequence id after which the messages for `rewind` arrive."""
    skip_through: int | None = 0
    """Messages up to this sequence id are skipped. None skips all, until a join's ack."""
    owes_gap: bool = False
    """True if a gap must be reported when the session is in the group again. If `on_gap`
    reloaded the application's state before that, it would miss later changes.
    """

    @property
    def skips_all(self) -> bool:
        return self.skip_through is None

    @property
    def must_ask_for_rewind(self) -> bool:
        return self.rewind is not None and self.rewind_after is None


@dataclass
class Request:
    group: Group
    rewind: str | None
    """The application's rewind, if this request asks for it."""
    metadata: dict[str, str] | None
    was_joined_by_token: bool


class Groups:
    def __init__(
        self, store: Store, inbox: Inbox, next_ack_id: Callable[[], int]
    ) -> None:
        self._store = store
        self._inbox = inbox
        self._next_ack_id = next_ack_id
        self._groups: dict[str, Group] = {}
        for name, fields in store.load("group").items():
            place = fields.pop("place")
            # Forget the earlier run's metadata: this run's token may not allow any.
            fields["metadata"] = None
            self._groups[name] = Group(**fields, place=place and Place(**place))
        self._position: str | None = store.load("groups").get("position")
        """The first `EPOCH.REVISION` that the gateway has sent in this session."""
        self._changed: set[str] = set()
        self._in_token: list[str] = []
        self._errors: dict[str, tuple[str, str]] = {}
        self.in_flight: dict[int, Request] = {}
        self.postponed: set[str] = set()
        """The groups that got a temporary error. The link clears this at each tick."""
        self.forbidden: set[str] = set()
        """The groups that get a second try after a resume, which may bring new rights."""
        self._second_tries: set[str] = set()
        self.on_socket_end()

    # The application's calls

    def open(
        self, name: str, rewind: str | None, metadata: dict[str, str] | None
    ) -> None:
        group = self._edit(name)
        if group.is_left:
            group = self._groups[name] = Group(name, skip_through=None)
        if rewind and not (group.has_had_reader and group.place):
            group.rewind = rewind
        if metadata is not None:
            group.metadata = metadata
        if group.rewind or metadata is not None or not group.is_wanted:
            group.is_up_to_date = False
        group.is_wanted = True
        group.has_had_reader = True
        self._errors.pop(name, None)

    def leave(self, name: str) -> None:
        self._groups[name] = Group(name, is_left=True, skip_through=None)
        self._changed.add(name)
        self._inbox.clear(name)

    def is_readable(self, name: str) -> bool:
        return name not in self._groups or self._groups[name].rewind is None

    def is_joined(self, name: str) -> bool:
        group = self._groups.get(name)
        return group is None or (group.is_up_to_date and group.rewind is None)

    def raise_if_refused(self, name: str) -> None:
        if name in self._errors:
            raise error_of(*self._errors[name])

    # Sessions and sockets

    def on_new_session(self, in_token: list[str]) -> None:
        self._in_token = in_token
        for name in in_token:
            self._edit(name).is_member = True

    def on_position(self, position: str) -> None:
        """Learns the epoch. A session has only one, because a restore ends it."""
        if self._position is not None:
            return
        self._position = position
        self._store.save("groups", "position", position)
        for name, group in self._groups.items():
            if group.place and group.place.epoch is None:
                group.place.epoch = self._epoch()
                self._changed.add(name)

    def on_renewed(
        self, in_token: list[str], members: set[str], interrupted: set[str]
    ) -> None:
        """The session is in `members`, and was out of `interrupted` for a while."""
        self._in_token = in_token
        for name in members | self._groups.keys():
            group = self._edit(name)
            if group.is_member and name not in members:
                group.is_added_by_server = False
                self._interrupt(group)
            elif group.is_member and name in interrupted:
                self._interrupt(group)
            group.is_member = name in members

    def on_socket_end(self) -> None:
        self.in_flight.clear()
        self._second_tries |= self.forbidden
        self.forbidden.clear()
        for group in self._groups.values():
            if group.is_rewinding:
                # Without the ack, nothing tells rewound messages from live ones.
                group.is_rewinding = False
                group.skip_through = None
                if group.place and not group.place.epoch:
                    group.owes_gap = True
                self._changed.add(group.name)

    def on_session_lost(self, is_same_epoch: bool) -> None:
        self._position = None
        self._store.save("groups", "position", None)
        for name in list(self._groups):
            group = self._edit(name)
            if group.is_left:
                del self._groups[name]
                continue
            self._interrupt(group)
            group.is_member = False
            if not group.skips_all and not is_same_epoch:
                group.place = None

    def _interrupt(self, group: Group) -> None:
        group.is_up_to_date = False
        group.rewind_after = None
        can_continue = (
            group.place and group.place.epoch and not group.is_added_by_server
        )
        if can_continue or group.is_left:
            group.skip_through = None
            return
        group.skip_through = 0
        starts_with_rewind = group.rewind and group.place is None
        if group.is_member and not starts_with_rewind:
            group.owes_gap = True
        if group.place:
            group.place.digests = []

    # Joins

    def due(self, frame_bytes_max: int) -> list[bytes]:
        """Returns the joins and leaves to send after this step's commit."""
        busy = {request.group.name for request in self.in_flight.values()}
        busy |= self.postponed | self.forbidden
        frames = []
        for name, group in self._groups.items():
            if group.is_up_to_date or name in busy or len(self.in_flight) >= JOINS_MAX:
                continue
            if not (
                group.is_wanted or group.is_left or self._is_joined_by_token(group)
            ):
                continue
            frame = self._request(self._edit(name))
            if len(encoded := to_json(frame)) > frame_bytes_max:
                self.on_ack(frame, "BadRequest", "The join is above message_bytes_max.")
            else:
                frames.append(encoded)
        return frames

    def _request(self, group: Group) -> Frame:
        request = Request(group, None, group.metadata, self._is_joined_by_token(group))
        ack_id = self._next_ack_id()
        self.in_flight[ack_id] = request
        frame: Frame = {"type": "joinGroup", "group": group.name, "ackId": ack_id}
        if group.is_left:
            return {**frame, "type": "leaveGroup"}
        if group.metadata is not None:
            frame["metadata"] = group.metadata
        if group.skips_all and group.place and group.place.epoch:
            return {**frame, "rewind": group.place.begin_continuation()}

        if group.must_ask_for_rewind:
            request.rewind = group.rewind
            group.is_rewinding = True
        if request.rewind and "." in request.rewind:
            # The gateway refuses a position that is too old, except in a continuation.
            epoch, revision = parse_position(request.rewind)
            frame["rewind"] = f"{request.rewind}~{epoch}.{revision}"
        elif self._is_joined_by_token(group) and self._position:
            # In a group that the token names, a continuation needs no role.
            frame["rewind"] = f"{request.rewind or 0}~{self._position}"
            if group.place is None and not group.skips_all:
                group.place = Place(*parse_position(self._position))
        elif request.rewind:
            frame["rewind"] = request.rewind
        return frame

    def on_ack(self, ack: Frame, error: str | None, reason: str) -> None:
        request = self.in_flight.pop(ack["ackId"])
        group = self._edit(request.group.name)
        if group is not request.group:
            # The application has left or reopened the group since this request.
            return
        group.is_rewinding = False
        if error in TEMPORARY_ERRORS:
            self.postponed.add(group.name)
        elif group.is_left:
            group.is_up_to_date = True
            if error:
                log.warning(
                    "The client can't leave %s. %s: %s", group.name, error, reason
                )
        elif error is None:
            group.is_member = True
            group.is_added_by_server = False
            self._on_joined(request, ack)
        else:
            self._on_refused(request, error, reason)

    def _on_joined(self, request: Request, ack: Frame) -> None:
        group = request.group
        was_skipping = group.skips_all
        if request.rewind or (was_skipping and group.place):
            group.owes_gap |= not ack.get("complete")
        if "position" in ack:
            group.place = self._place_after(group, ack)
        elif was_skipping or (group.place and group.place.first is None):
            group.place = None
        if was_skipping:
            group.skip_through = ack.get("rewoundAfter", 0)
        if request.rewind and ack.get("rewound"):
            group.rewind_after = ack["rewoundAfter"]
        elif request.rewind:
            group.rewind = None
        if group.is_member:
            self._report_gap(group)

        # The application may have asked for more since this request.
        has_same_metadata = request.metadata == group.metadata
        group.is_up_to_date = has_same_metadata and not group.must_ask_for_rewind
        self._second_tries.discard(group.name)

    def _place_after(self, group: Group, ack: Frame) -> Place | None:
        """The ack's own revision is the place only if no earlier message will follow."""
        epoch, revision = parse_position(ack["position"])
        place = group.place
        if not group.skips_all:
            if place or ack.get("rewound"):
                return place
            return Place(epoch, revision)

        if place and place.epoch != epoch:
            # A restored hub uses the old revisions for other messages.
            place = Place(epoch)
        if not ack.get("rewound"):
            first = place.first if place else None
            return Place(epoch, revision, first or revision)
        if place:
            place.joined_at = revision
        return place

    def _on_refused(self, request: Request, error: str, reason: str) -> None:
        group = request.group
        if self._is_joined_by_token(group) and not request.was_joined_by_token:
            # A message has shown that the session is a member. So the next step can
            # send this join as a continuation, which needs no role.
            return
        needs_no_role = (
            group.is_member or group.is_added_by_server
        ) and not request.metadata
        if error == "Forbidden" and needs_no_role:
            group.is_added_by_server = not self._is_joined_by_token(group)
            self._on_joined(request, {})
        elif error == "Forbidden" and group.name not in self._second_tries:
            self.forbidden.add(group.name)
        else:
            self._second_tries.discard(group.name)
            self._errors[group.name] = (error, reason)
            # A group that is joined only for presence has no loop that would raise.
            log.warning("The client can't join %s. %s: %s", group.name, error, reason)
            if group.rewind:
                # This reader got nothing, so the next one's rewind must still apply.
                group.has_had_reader = False
            group.is_wanted = False
            group.is_up_to_date = True
            group.rewind = None
            group.metadata = None

    # Messages

    def accepts(self, message: Frame) -> bool:
        """Moves the group's place, and returns whether its reader gets the message."""
        group = self._edit(message["group"])
        if not group.is_wanted and not group.place and not group.is_left:
            group.is_added_by_server = group.name not in self._in_token
        group.is_member = True
        if group.skip_through is None or message["sequenceId"] <= group.skip_through:
            return False
        after = group.rewind_after
        if after is not None and message["sequenceId"] > after:
            self._begin_rewind(group, message.get("revision"))

        if "revision" in message:
            group.place = group.place or Place(self._epoch())
            match group.place.advance(message):
                case "repeat":
                    return False
                case "ask again":
                    self._interrupt(group)
                    self._forget_request(group)
                    return False
                case "gap":
                    self._inbox.add_gap(group.name)
                    return False
        self._report_gap(group)
        return True

    def _begin_rewind(self, group: Group, revision: int | None) -> None:
        """Chooses between the rewind and the messages that have waited for a reader.

        Both end with the same message, so the one that starts earlier is kept. For
        example, if 3 and 4 have waited, a rewind of 2, 3 and 4 replaces them.
        """
        group.rewind = None
        group.rewind_after = None
        if revision is None:
            return
        if group.place and group.place.first and group.place.first <= revision:
            group.place.digests = []
            return
        group.owes_gap |= not self._inbox.is_all_in_history(group.name)
        group.place = None
        self._inbox.clear(group.name)

    def save(self) -> None:
        for name in self._changed:
            self._store.save("group", name, self._groups.get(name))
            self._inbox.wake(name)
        self._changed.clear()

    def _forget_request(self, group: Group) -> None:
        for ack_id, request in list(self.in_flight.items()):
            if request.group is group:
                del self.in_flight[ack_id]

    def _report_gap(self, group: Group) -> None:
        if group.owes_gap:
            group.owes_gap = False
            self._inbox.add_gap(group.name)

    def _is_joined_by_token(self, group: Group) -> bool:
        return group.is_member and group.name in self._in_token

    def _epoch(self) -> str | None:
        return parse_position(self._position)[0] if self._position else None

    def _edit(self, name: str) -> Group:
        """Returns the group, which it creates if needed, and marks it to be saved."""
        self._changed.add(name)
        if name not in self._groups:
            self._groups[name] = Group(name)
        return self._groups[name]
