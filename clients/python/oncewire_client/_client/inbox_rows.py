"""Where the inbox keeps its entries: in memory, or in the file."""

import contextlib
import uuid
from collections import defaultdict, deque
from typing import Literal, NamedTuple, Protocol, cast

from .store import FileStore, Store

# One query fetches a reader's next entries, until it has this many or this size.
READ_AHEAD_MAX = 100
READ_AHEAD_BYTES = 64 * 1024
# The key of a gap is `KIND.REASON.RANDOM`. With this kind, the session is out of the group
# from there on.
REMOVAL = "removal"

GapReason = Literal[
    "session", "removal", "permission", "restart", "overflow", "rewind", "doubt"
]


class Entry(NamedTuple):
    name: str
    number: int
    start: int
    """The total size of the earlier frames."""
    key: str
    frame: bytes | None
    """None for a gap."""

    @property
    def is_removal(self) -> bool:
        return self.frame is None and self.key.startswith(f"{REMOVAL}.")

    @property
    def gap_reason(self) -> GapReason:
        """A damaged message has none in its key, and nor has a gap of an earlier release."""
        parts = self.key.split(".")
        return cast(GapReason, parts[1]) if len(parts) == 3 else "doubt"


def key_of_gap(reason: GapReason, kind: str = "gap") -> str:
    return f"{kind}.{reason}.{uuid.uuid4().hex}"


class Rows(Protocol):
    """A reader calls `first` and `remove` in its own thread. There, a signal handler may
    raise, or let a step run, between any two lines.
    """

    def first(self, name: str) -> Entry | None: ...

    def remove(self, entry: Entry) -> None:
        """Takes an entry from `first`, which may be gone by now."""

    def purge(self) -> None:
        """Finishes the work of `remove`. It must come before the methods below."""

    def frames(self, name: str) -> list[bytes | None]: ...

    def end(self, name: str) -> tuple[int, int]:
        """Returns the last entry's number and the next one's start, or else zeros."""

    def append(self, name: str, entries: list[Entry]) -> None: ...

    def trim(self, name: str, number: int, start: int) -> None:
        """Replaces the entries below `number` or `start` with one gap. The last entry
        always stays.
        """

    def clear(self, name: str) -> None: ...


def rows_in(store: Store) -> Rows:
    return FileRows(store) if isinstance(store, FileStore) else MemoryRows()


class MemoryRows:
    def __init__(self) -> None:
        self._entries: dict[str, deque[Entry]] = defaultdict(deque)

    def first(self, name: str) -> Entry | None:
        entries = self._entries.get(name)
        return entries[0] if entries else None

    def remove(self, entry: Entry) -> None:
        entries = self._entries.get(entry.name)
        if entries and entries[0] is entry:
            # If a step has trimmed the entry just now, `popleft` would drop the gap.
            with contextlib.suppress(ValueError):
                entries.remove(entry)

    def purge(self) -> None:
        pass

    def frames(self, name: str) -> list[bytes | None]:
        return [entry.frame for entry in self._entries.get(name, ())]

    def end(self, name: str) -> tuple[int, int]:
        entries = self._entries.get(name)
        if not entries:
            return 0, 0
        last = entries[-1]
        return last.number, last.start + len(last.frame or b"")

    def append(self, name: str, entries: list[Entry]) -> None:
        self._entries[name].extend(entries)

    def trim(self, name: str, number: int, start: int) -> None:
        entries = self._entries[name]
        count = len(entries)
        while len(entries) > 1:
            if entries[0].number >= number and entries[0].start >= start:
                break
            entries.popleft()
        if len(entries) < count:
            entries.appendleft(_gap_before(name, entries[0].number, entries[0].start))

    def clear(self, name: str) -> None:
        self._entries.pop(name, None)


class FileRows:
    def __init__(self, store: FileStore) -> None:
        self._store = store
        self._read_ahead: dict[str, deque[Entry]] = defaultdict(deque)
        """For each name, a copy of its first unprocessed entries."""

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

    def purge(self) -> None:
        marks = self._store.execute("SELECT name, number FROM processed").fetchall()
        if marks:
            self._store.execute_many(
                "DELETE FROM inbox WHERE name = ? AND number <= ?", marks
            )
            self._store.execute("DELETE FROM processed")

    def frames(self, name: str) -> list[bytes | None]:
        rows = self._store.execute(
            "SELECT CAST(frame AS BLOB) FROM inbox WHERE name = ? ORDER BY number",
            [name],
        )
        return [frame for (frame,) in rows]

    def end(self, name: str) -> tuple[int, int]:
        last = self._store.execute(
            "SELECT number, start + ifnull(length(frame), 0) FROM inbox"
            " WHERE name = ? ORDER BY number DESC LIMIT 1",
            [name],
        ).fetchone()
        return last or (0, 0)

    def append(self, name: str, entries: list[Entry]) -> None:
        self._store.execute_many("INSERT INTO inbox VALUES (?, ?, ?, ?, ?)", entries)

    def trim(self, name: str, number: int, start: int) -> None:
        oldest, oldest_start = self._store.execute(
            "SELECT number, start FROM inbox WHERE name = ? AND number >= ?"
            " AND (start >= ? OR number = (SELECT max(number) FROM inbox WHERE name = ?))"
            " ORDER BY number LIMIT 1",
            [name, number, start, name],
        ).fetchone()
        dropped = self._store.execute(
            "DELETE FROM inbox WHERE name = ? AND number < ?", [name, oldest]
        )
        if dropped.rowcount:
            self._read_ahead.pop(name, None)
            self.append(name, [_gap_before(name, oldest, oldest_start)])

    def clear(self, name: str) -> None:
        self._read_ahead.pop(name, None)
        self._store.execute("DELETE FROM inbox WHERE name = ?", [name])

    def _fetch(self, name: str, entries: deque[Entry]) -> None:
        rows = self._store.execute(
            "SELECT number, start, key, CAST(frame AS BLOB) FROM inbox WHERE name = ?"
            " AND number > ifnull((SELECT number FROM processed WHERE name = ?), 0)"
            " ORDER BY number LIMIT ?",
            [name, name, READ_AHEAD_MAX],
        )
        size = 0
        with contextlib.closing(rows):
            for number, start, key, frame in rows:
                entries.append(Entry(name, number, start, key, frame))
                size += len(frame or b"")
                if size >= READ_AHEAD_BYTES:
                    break


def _gap_before(name: str, number: int, start: int) -> Entry:
    return Entry(name, number - 1, start, key_of_gap("overflow"), None)
