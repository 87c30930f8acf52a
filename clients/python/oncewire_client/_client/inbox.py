"""The messages that wait in the store for their readers. A gap is an entry too, so it is
reported in its place, and survives a crash.
"""

from collections import defaultdict, deque

from .answer import Answer
from .inbox_rows import REMOVAL, Entry, GapReason, key_of_gap, rows_in
from .store import Store
from .wire import Frame, parse_message

UNREAD_MAX = 30_000
UNREAD_BYTES_MAX = 32 * 1024 * 1024
# The newest large messages also stay parsed, which takes several times the memory of
# their frames. Keeping a small one would cost more than parsing it again.
PARSED_BYTES_MAX = 2 * 1024 * 1024
LARGE_BYTES = 1024
# The name for messages that were not sent to a group. No group can have it.
DIRECT = ""


class Inbox:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._rows = rows_in(store)
        self._arrivals: dict[str, list[tuple[str, bytes | None]]] = defaultdict(list)
        self._parsed: dict[str, Frame] = {}
        self._parsed_sizes: deque[tuple[str, int]] = deque()
        """The key and size of each message in `_parsed`, also after a reader took it."""
        self._parsed_bytes = 0
        self.watchers: dict[str, Answer[None]] = {}
        """For each name, the answer that its next change will give."""

    def add(self, name: str, key: str, frame: bytes) -> None:
        self._arrivals[name].append((key, frame))

    def keep_parsed(self, key: str, fields: Frame, size: int) -> None:
        """Saves the message's reader from parsing it a second time."""
        if size < LARGE_BYTES:
            return
        self._parsed[key] = fields
        self._parsed_sizes.append((key, size))
        self._parsed_bytes += size
        while self._parsed_bytes > PARSED_BYTES_MAX:
            oldest, oldest_size = self._parsed_sizes.popleft()
            self._parsed.pop(oldest, None)
            self._parsed_bytes -= oldest_size

    def parse(self, entry: Entry) -> Frame | None:
        """Returns None for a gap or a damaged message. Any thread may call this, and
        gets its own copy, because the application may change it.
        """
        return parse_message(entry.frame, self._parsed.pop(entry.key, None))

    def add_gap(self, name: str, reason: GapReason) -> None:
        self._arrivals[name].append((key_of_gap(reason), None))

    def add_removal(self, name: str, reason: GapReason) -> None:
        self._arrivals[name].append((key_of_gap(reason, REMOVAL), None))

    def has_unread(self, name: str) -> bool:
        return name in self._arrivals or self.first(name) is not None

    def first(self, name: str) -> Entry | None:
        return self._rows.first(name)

    def remove(self, entry: Entry) -> None:
        self._rows.remove(entry)

    def all(self, name: str) -> list[Frame | None]:
        """Returns the unprocessed messages, and None for each gap or damaged message."""
        self.save()
        return [parse_message(frame) for frame in self._rows.frames(name)]

    def clear(self, name: str) -> None:
        self._arrivals.pop(name, None)
        self._rows.clear(name)

    def wake(self, name: str) -> None:
        if watcher := self.watchers.pop(name, None):
            self._store.answer(watcher)

    def save(self) -> None:
        # This comes first, because the numbers of an empty inbox begin at 1 again.
        self._rows.purge()
        for name, arrivals in self._arrivals.items():
            number, end = self._rows.end(name)
            entries = []
            for key, frame in arrivals:
                number += 1
                entries.append(Entry(name, number, end, key, frame))
                end += len(frame or b"")
            self._rows.append(name, entries)
            self._rows.trim(name, number - UNREAD_MAX + 1, end - UNREAD_BYTES_MAX)
            self.wake(name)
        self._arrivals.clear()
