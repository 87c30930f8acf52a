"""How far a group with history has been read."""

from typing import NamedTuple

# The position in an ack or in `connected` comes after all parts of its revision.
ALL_PARTS = 2**32


class Place(NamedTuple):
    """Two places can be compared if they have the same epoch."""

    epoch: str
    revision: int
    part: int = ALL_PARTS

    @classmethod
    def parse(cls, position: str) -> Place:
        epoch, revision = position.split(".")
        return cls(epoch, int(revision))

    def is_before(self, later: Place) -> bool:
        """A new epoch uses the old revisions for other messages, so all of it is new."""
        return self.epoch != later.epoch or self < later

    def __str__(self) -> str:
        if self.part == ALL_PARTS:
            return f"{self.epoch}.{self.revision}"
        return f"{self.epoch}.{self.revision}.{self.part}"
