"""Puts each message of one group into the inbox once and in order, or else a gap.

Within a session, sequence ids are enough for that. When the client may have missed
messages, as after a lost session, it *continues* the group:

1. It drops the group's live messages, which would overtake the missed ones.
2. It joins again, with a rewind that starts at the group's place.
3. The ack says after which sequence id to stop dropping (`rewoundAfter`), and whether
   history had every missed message (`complete`). If not, the reader gets a gap.

A group that the server has taken away is not continued. Its reader gets one gap at once,
and another when the session is in the group again.
"""

import enum
import re
from dataclasses import dataclass

from .inbox import Inbox
from .inbox_rows import GapReason
from .place import Place
from .wire import Frame


class Wish(enum.StrEnum):
    """What the application has asked for."""

    NOTHING = enum.auto()
    """The group has had no reader, so its messages wait for the first."""
    JOIN = enum.auto()
    REFUSED = enum.auto()
    """The gateway has refused the join. Only a new reader asks again."""
    LEAVE = enum.auto()


#              enters                 the session or the group is lost
#      NEW -------------> LIVE ----------------------------------------> INTERRUPTED
#       |                 ^  ^                                             |  ^  |
#       |                 |  +---- continues, or enters with a gap --------+  |  |
#       |   first message |                                                   |  |
#       +---------> REWINDING -------- lost, or the rewind is too short ------+  |
#   ack of `rewind`       ^                                                      |
#                         +------------------- ack of `rewind` ------------------+
#
#      any state --- leave() ---> LEFT --- ack of a join ---> LIVE or REWINDING
#                                   +----- a new session ---> NEW
#
#      NEW or LEFT --- the session is lost before the ack of a join ---> INTERRUPTED
class State(enum.StrEnum):
    NEW = enum.auto()
    """The session has never been in the group, so nothing can be missing."""
    LIVE = enum.auto()
    """Each message goes into the inbox."""
    INTERRUPTED = enum.auto()
    """Messages may be missing. A gap is reported only once the session is in the group
    again. If `on_gap` reloaded the application's state earlier, it would miss later changes.
    """
    REWINDING = enum.auto()
    """The join with the reader's `rewind` has its ack, but no message yet."""
    LEFT = enum.auto()
    """Messages that are still under way are dropped."""


@dataclass
class Group:
    """What the store keeps of a group."""

    name: str
    wish: Wish = Wish.NOTHING
    state: State = State.NEW
    place: Place | None = None
    """No message up to here is new."""
    joined_at: Place | None = None
    """The position of a join. Gaps up to here have been reported."""
    drop_through: int = 0
    """The last `rewoundAfter` of this session."""
    rewind: str | None = None
    """The first reader's `rewind`, until its first message arrives."""
    is_added_by_server: bool = False
    """True if the client may have no role to join, and must then wait for the server."""
    has_had_history: bool = False
    """True once the inbox has had a message that a rewind could bring again."""
    unanswered_joins: int = 0
    """The number of joins that were sent and have had no ack. Each may have put the
    session into the group.
    """
    has_lost_rewind: bool = False
    """True if a session was lost before the ack of the join with `rewind`."""
    is_removed: bool = False
    """True from the gap that says that the session is out, until it is in again."""
    owes_gap: bool = False
    """True if the return to the group is a gap: the application has left before it had
    all messages, or the gateway has refused to let the client back in.
    """
    is_leave_done: bool = False
    """In `LEFT`, true once the session is out. A later message is the server's doing."""
    gap_reason: GapReason | None = None
    """Why the next gap would come. With "doubt", no continuation cancels that gap."""
    last_dropped: int = 0
    """The sequence id of the last message that was dropped for lack of an ack."""

    def __post_init__(self) -> None:
        """Restores the types that JSON has lost."""
        self.wish = Wish(self.wish)
        self.state = State(self.state)
        if self.place:
            self.place = Place(*self.place)
        if self.joined_at:
            self.joined_at = Place(*self.joined_at)

    @property
    def start(self) -> Place | None:
        """Where a continuation would start."""
        return self.place or self.joined_at

    def will_continue(self, is_named: bool) -> bool:
        """True if the next join asks for the messages that the group has missed."""
        if self.state is not State.INTERRUPTED or self.start is None or self.is_removed:
            return False
        return is_named or (self.wish is Wish.JOIN and not self.is_added_by_server)

    def needs_request(self, is_named: bool) -> bool:
        """True if a join or a leave has to be sent."""
        if self.state is State.LEFT:
            return self.wish in (Wish.JOIN, Wish.LEAVE)
        if self.is_removed:
            return self.rewind is not None
        is_wanted = is_named or self.wish is Wish.JOIN
        return is_wanted and self.state in (State.NEW, State.INTERRUPTED)

    def awaits_ack(self, is_named: bool) -> bool:
        """True if messages are dropped until the ack of a join. Without that ack,
        nothing tells rewound messages from live ones.
        """
        if self.rewind:
            return self.state is not State.REWINDING
        return self.state is State.LEFT or self.will_continue(is_named)

    def continuation(self) -> str:
        """Returns the reader's `rewind`, or else the rewind from `start`. After its `~`
        comes the position up to which gaps have been reported.
        """
        seen = self.start
        if self.place and self.joined_at and self.place.epoch == self.joined_at.epoch:
            seen = max(self.place, self.joined_at)
        return f"{self.rewind or self.start}~{seen}"

    def on_session_lost(self, has_tombstone: bool) -> None:
        self.interrupt("session")
        if self.unanswered_joins and self.rewind:
            self.has_lost_rewind = True
        elif self.unanswered_joins:
            self.state = State.INTERRUPTED
            self.gap_reason = self.gap_reason or "session"
        self.unanswered_joins = 0
        if self.state is State.INTERRUPTED and not has_tombstone:
            # The hub's storage may have been rolled back, and its positions used again.
            self.gap_reason = "doubt"

    def on_new_session(self, position: Place) -> None:
        self.drop_through = 0
        self.last_dropped = 0
        if self.state is State.LEFT and self.wish is not Wish.LEAVE:
            self.state = State.NEW
        if self.start and not self.start.is_before(position):
            # The hub's storage was rolled back, so it uses these revisions again.
            self._forget_place()

    def interrupt(self, reason: GapReason) -> None:
        if self.state in (State.LIVE, State.REWINDING):
            self.state = State.INTERRUPTED
            self.gap_reason = reason

    def on_removed(self, inbox: Inbox, reason: GapReason) -> None:
        """The session is out of the group, and no message from before that will come."""
        if self.state is State.LEFT or self.is_removed:
            return
        if self.state is State.REWINDING:
            self.rewind = None
        self.state = State.INTERRUPTED
        self.is_removed = True
        self.gap_reason = reason
        inbox.add_removal(self.name, reason)

    def enter(self, inbox: Inbox) -> None:
        """The session is in the group, and no rewind will bring what it has missed."""
        if self.state is State.INTERRUPTED or self.owes_gap:
            self._add_gap(inbox)
        if self.state is not State.REWINDING:
            self.state = State.LIVE

    def on_awaited_ack(self, ack: Frame, inbox: Inbox) -> None:
        """Takes the ack of the join for which `awaits_ack` was true."""
        has_asked_for_messages = self.rewind or self.state is State.INTERRUPTED
        is_incomplete = has_asked_for_messages and not ack.get("complete")
        was_out = self.is_removed or self.owes_gap
        if was_out or self.gap_reason == "doubt" or self._has_dropped_new(ack):
            self._add_gap(inbox)
        elif is_incomplete or self._falls_short(ack):
            self._add_gap(inbox, "rewind" if self.rewind else None)
        self.gap_reason = None
        self.has_lost_rewind = False
        self.drop_through = ack.get("rewoundAfter", 0)
        self.state = State.LIVE
        if "position" not in ack:
            # The group has no history.
            self.rewind = None
            self._forget_place()
            return

        self.place = self.start
        self.joined_at = Place.parse(ack["position"])
        if self.rewind and ack["rewound"]:
            self.state = State.REWINDING
        elif self.rewind and self.place:
            # An empty rewind does not bring the messages that were dropped for it.
            self.rewind = None
            self.interrupt("rewind")
        elif not ack["rewound"]:
            self.rewind = None
            self.place = self.joined_at

    def _has_dropped_new(self, ack: Frame) -> bool:
        """True unless each dropped message is from before the join, or is in its rewind."""
        if self.state is State.LEFT and self.unanswered_joins > 0:
            # An earlier join may have brought it.
            return True
        rewound_after: int = ack.get("rewoundAfter", self.last_dropped)
        return self.last_dropped > rewound_after

    def _falls_short(self, ack: Frame) -> bool:
        """True if the rewind may not reach back to its first try, whose ack was lost.
        The last 20 messages do if there are only 19. A position always does.
        """
        # If `start` is set, `_begin_rewind` catches up from there after a short rewind.
        has_dropped = self.unanswered_joins > 0 and self.start is None
        if not self.rewind or not (self.has_lost_rewind or has_dropped):
            return False
        if self.rewind.isdigit():
            rewound: int = ack.get("rewound", 0)
            return rewound >= int(self.rewind)
        return re.fullmatch(r"\d+[smh]", self.rewind) is not None

    def on_other_ack(self, ack: Frame, sequence_id: int, inbox: Inbox) -> None:
        """Takes the ack of a join while messages were not dropped. It may have overtaken
        some of them, so its position can't be the place. `sequence_id` is that of the
        session's last message.
        """
        self.enter(inbox)
        if "position" not in ack:
            self._forget_place()
        elif self.start is None and ack.get("rewoundAfter", 0) <= sequence_id:
            self.joined_at = Place.parse(ack["position"])

    def rely_on_server(self) -> None:
        """Without the role to join, the client can get nothing from history."""
        self.is_added_by_server = True
        if self.rewind:
            self.rewind = None
            self.state = State.INTERRUPTED
            self.gap_reason = "permission"

    def on_refused(self, inbox: Inbox) -> None:
        is_reported = self.is_removed or self.owes_gap
        if self.state is State.INTERRUPTED and not is_reported:
            # Unlike after a removal, the next reader raises too, or else catches up.
            inbox.add_removal(self.name, "permission")
            self.gap_reason = "permission"
            self.owes_gap = True
        self.unanswered_joins = 0
        if self.rewind:
            # This reader got nothing, so the next one's rewind must still apply.
            self.wish = Wish.NOTHING
        elif self.wish is not Wish.NOTHING:
            self.wish = Wish.REFUSED
        self.rewind = None

    def on_dropped(self, sequence_id: int) -> None:
        """A message was dropped because of `awaits_ack`. That ack must account for it."""
        self.last_dropped = sequence_id
        if self.state is State.LEFT and self.is_leave_done:
            # The server has added the session again, and no rewind will ask for this.
            self.owes_gap = True

    def accepts(self, message: Frame, epoch: str, inbox: Inbox) -> bool:
        """Moves the place, and returns whether the reader gets the message."""
        if message["sequenceId"] <= self.drop_through:
            return False
        place = _place_of(message, epoch)
        if self.state is State.REWINDING and not self._begin_rewind(place, inbox):
            return False
        if place and self.place and not self.place.is_before(place):
            return False
        self.enter(inbox)
        if place:
            self.place = place
            self.has_had_history = True
        return True

    def _begin_rewind(self, first: Place | None, inbox: Inbox) -> bool:
        """Chooses between the rewind and the messages that have waited for a reader.

        The one that starts earlier is kept. For example, if 3 and 4 have waited, a
        rewind of 2, 3 and 4 replaces them. After a rewind of 4 alone, this returns
        False, and the group continues from its place.
        """
        self.rewind = None
        self.state = State.LIVE
        if self.place is None:
            return True
        waiting = [_place_of(entry, self.place.epoch) for entry in inbox.all(self.name)]
        kept = [place for place in waiting if place]
        oldest = kept[0] if kept else self.place
        if first is None or oldest.is_before(first):
            self.interrupt("rewind")
            return False
        self.place = None
        inbox.clear(self.name)
        if None in waiting:
            # The rewind brings back neither a gap nor a message that history does not keep.
            inbox.add_gap(self.name, "rewind")
        return True

    def _add_gap(self, inbox: Inbox, reason: GapReason | None = None) -> None:
        """Adds the gap with which the session is back in the group."""
        inbox.add_gap(self.name, reason or self.gap_reason or "doubt")
        self.gap_reason = None
        self.is_removed = False
        self.owes_gap = False

    def _forget_place(self) -> None:
        self.place = None
        self.joined_at = None


def _place_of(message: Frame | None, epoch: str) -> Place | None:
    """Returns None for a gap, and for a message that history does not keep."""
    if message is None or "revision" not in message:
        return None
    return Place(epoch, message["revision"], message.get("part", 0))
