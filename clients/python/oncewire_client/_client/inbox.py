"""The messages that wait in the store for their readers. A gap is an entry too, so it is
reported in its place, and survives a crash.
"""

import contextlib
import uuid
from collections import defaultdict, deque
from typing import NamedTuple

from .answer import Answer
from .store import Store
from .wire import Frame, parse_message

UNREAD_MAX = 30_000
UNREAD_BYTES_MAX = 32 * 1024 * 1024
# One query fetches a reader's next entries, until it has this many or this size.
READ_AHEAD_MAX = 100
READ_AHEAD_BYTES = 64 * 1024
# The name for messages that were not sent to a group. No group can have it.
DIRECT = ""
# The key of a gap begins with this if the session is out of the group from there on.
REMOVAL = "removal."


class Entry(NamedTuple):
    name: str
    number: int
    key: str
    frame: bytes | None
    """None for a gap."""

    @property
    def is_removal(self) -> bool:
        return self.frame is None and self.key.startswith(REMOVAL)


class Inbox:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._arrivals: dict[str, list[tuple[str, bytes | None]]] = defaultdict(list)
        self._read_ahead: dict[str, deque[Entry]] = defaultdict(deque)
        """For each name, a copy of its first unprocessed entries."""
        self.watchers: dict[str, Answer[None]] = {}
        """For each name, the answer that its next change will give."""

    def add(self, name: str, key: str, frame: bytes) -> None:
        self._arrivals[name].append((key, frame))

    def add_gap(self, name: str) -> None:
        self._arrivals[name].append((uuid.uuid4().hex, None))

    def add_removal(self, name: str) -> None:
        self._arrivals[name].append((REMOVAL + uuid.uuid4().hex, None))

    def has_unread(self, name: str) -> bool:
        return name in self._arrivals or self.first(name) is not None

    def first(self, name: str) -> Entry | None:
        entries = self._read_ahead[name]
        if not entries:
            self._fetch(name, entries)
        return entries[0] if entries else None

    def remove(self, entry: Entry) -> None:
        """Marks the entry as processed. That writes one page, where deleting it would
        write several. The key is compared because a newer entry may have the number.
        """
        entries = self._read_ahead.get(entry.name)
        if entries and entries[0].key == entry.key:
            entries.popleft()
        self._store.execute(
            "INSERT INTO processed"
            " SELECT name, number FROM inbox WHERE name = ? AND number = ? AND key = ?"
            " ON CONFLICT (name) DO UPDATE SET number = max(number, excluded.number)",
            [entry.name, entry.number, entry.key],
        )

    def all(self, name: str) -> list[Frame | None]:
        """Returns the unprocessed messages, and None for each gap or damaged message."""
        self.save()
        rows = self._store.execute(
            "SELECT CAST(frame AS BLOB) FROM inbox WHERE name = ? ORDER BY number",
            [name],
        )
        return [parse_message(frame) for (frame,) in rows]

    def clear(self, name: str) -> None:
        self._arrivals.pop(name, None)
        self._read_ahead.pop(name, None)
        self._store.execute("DELETE FROM inbox WHERE name = ?", [name])

    def wake(self, name: str) -> None:
        if watcher := self.watchers.pop(name, None):
            self._store.answer(watcher)

    def save(self) -> None:
        # This comes first, because the numbers of an empty inbox begin at 1 again.
        self._delete_processed()
        for name, arrivals in self._arrivals.items():
            last = self._store.execute(
                "SELECT number, start + ifnull(length(frame), 0) FROM inbox"
                " WHERE name = ? ORDER BY number DESC LIMIT 1",
                [name],
            ).fetchone()
            number, end = last or (0, 0)
            rows = []
            for key, frame in arrivals:
                number += 1
                rows.append((name, number, end, key, frame))
                end += len(frame or b"")
            self._store.execute_many("INSERT INTO inbox VALUES (?, ?, ?, ?, ?)", rows)
            self._trim(name, number, end)
            self.wake(name)
        self._arrivals.clear()

    def _fetch(self, name: str, entries: deque[Entry]) -> None:
        rows = self._store.execute(
            "SELECT number, key, CAST(frame AS BLOB) FROM inbox WHERE name = ?"
            " AND number > ifnull((SELECT number FROM processed WHERE name = ?), 0)"
            " ORDER BY number LIMIT ?",
            [name, name, READ_AHEAD_MAX],
        )
        size = 0
        with contextlib.closing(rows):
            for number, key, frame in rows:
                entries.append(Entry(name, number, key, frame))
                size += len(frame or b"")
                if size >= READ_AHEAD_BYTES:
                    break

    def _delete_processed(self) -> None:
        marks = self._store.execute("SELECT name, number FROM processed").fetchall()
        if marks:
            self._store.execute_many(
                "DELETE FROM inbox WHERE name = ? AND number <= ?", marks
            )
            self._store.execute("DELETE FROM processed")

    def _trim(self, name: str, last: int, end: int) -> None:
        """Replaces the oldest entries beyond the limits with one gap."""
        oldest, start = self._store.execute(
            "SELECT number, start FROM inbox WHERE name = ? AND number > ?"
            " AND (start >= ? OR number = ?) ORDER BY number LIMIT 1",
            [name, last - UNREAD_MAX, end - UNREAD_BYTES_MAX, last],
        ).fetchone()
        dropped = self._store.execute(
            "DELETE FROM inbox WHERE name = ? AND number < ?", [name, oldest]
        )
        if dropped.rowcount:
            self._read_ahead.pop(name, None)
            self._store.execute(
                "INSERT INTO inbox VALUES (?, ?, ?, ?, NULL)",
                [name, oldest - 1, start, uuid.uuid4().hex],
            )
