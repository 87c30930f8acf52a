"""How far a group with history has been read.

Usually, that is the revision of the last message. But the messages of a transaction
share a revision, and a session can be lost between them. The client then asks for the
whole revision again, and recognizes the messages that it has by their digests. It can't
count them instead, because a rewind leaves out expired messages.
"""

from dataclasses import dataclass, field
from typing import Literal

from .wire import Frame, digest


@dataclass
class Place:
    epoch: str | None
    """None until the gateway has named a position. A message has only a revision."""
    revision: int = 0
    """0 stands for the start of the epoch."""
    first: int | None = None
    """The revision at which reading began. Until there is one, any message is new."""
    joined_at: int = 0
    """The revision of the last continuation, which has reported all earlier gaps."""
    digests: list[str] = field(default_factory=list)
    """A digest of each message received with `revision`. Empty if no more can follow."""
    repeats: list[str] = field(default_factory=list)
    """The digests that the current continuation may bring again."""
    is_transaction: bool = False
    """True if `revision` is known to have several messages."""

    def begin_continuation(self) -> str:
        """Returns the rewind that brings everything after this place."""
        self.repeats = list(self.digests)
        if self.revision == 0:
            start = "epoch"
        elif not self.digests:
            start = f"{self.epoch}.{self.revision}"
        elif self.is_transaction:
            start = f"{self.epoch}.{self.revision - 1}"
        else:
            # This starts after the revision's first message. Asking for that one too
            # would report a false gap if it has expired, as in any quiet mailbox.
            start = f"{self.epoch}.{self.revision}.0"
        return f"{start}~{self.epoch}.{max(self.revision, self.joined_at)}"

    def advance(self, message: Frame) -> Literal["new", "repeat", "ask again", "gap"]:
        """Classifies a message, and moves past it if it is new.

        "ask again" means that the last revision has turned out to be a transaction, so
        another continuation must bring all of it.
        """
        revision = message["revision"]
        content = digest([message.get("data"), message.get("metadata")])
        if self.first is None or revision > self.revision:
            self.first = self.first or revision
            self.revision = revision
            self.digests = [] if "stream" in message else [content]
            self.repeats = []
            self.is_transaction = False
            return "new"
        if revision < self.revision or not self.digests:
            return "repeat"

        was_asked_whole = self.is_transaction
        self.is_transaction = True
        if self.repeats and not was_asked_whole:
            return "ask again"
        if content in self.repeats:
            del self.repeats[: self.repeats.index(content) + 1]
            return "repeat"
        if self.repeats and revision == self.first:
            # A rewind by count can begin inside a transaction, so this message may be
            # older than those that were read.
            return "gap"
        self.repeats = []
        self.digests.append(content)
        return "new"


def parse_position(position: str) -> tuple[str, int]:
    epoch, revision, *_ = position.split(".")
    return epoch, int(revision)
