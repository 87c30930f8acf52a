"""Where the outbox keeps its queued and failed messages: in memory, or in the file."""

from collections import OrderedDict
from typing import Protocol

from .store import FileStore, Store

# A failed message's id, error, reason and frame.
Failure = tuple[int, str, str, bytes]

# The SQL that reads a frame. Damage can turn the column into NULL, a number or text.
FRAME_AS_BYTES = "CAST(ifnull(frame, '') AS BLOB)"


class Rows(Protocol):
    """Each message gets a higher id than all before it. The messages with an ack id may
    have been sent, and are the oldest of the queue.
    """

    def append(self, frame: bytes) -> int:
        """Returns the message's id."""

    def oldest(self, count: int) -> list[tuple[int, int | None, bytes]]:
        """Returns the id, ack id and frame of the oldest messages."""

    def first_after(self, id_: int) -> tuple[int, bytes] | None:
        """Returns the next message's id and frame."""

    def oldest_id(self) -> int | None: ...

    def newest_id(self) -> int | None: ...

    def set_ack_id(self, id_: int, ack_id: int) -> None: ...

    def delete(self, id_: int) -> None: ...

    def delete_unsent(self, id_: int) -> bool:
        """Returns False if the message has an ack id, or is gone."""

    def add_failure(self, failure: Failure) -> None: ...

    def failures(self) -> list[Failure]: ...

    def pop_failure(self, id_: int) -> bytes | None:
        """Deletes a failed message and returns its frame, unless it is gone."""

    def counts(self) -> tuple[int, int]:
        """Returns the numbers of queued and of failed messages."""


def rows_in(store: Store) -> Rows:
    return FileRows(store) if isinstance(store, FileStore) else MemoryRows()


class MemoryRows:
    def __init__(self) -> None:
        self._last_id = 0
        # A plain dict is slow to find its first key after many deletions.
        self._frames = OrderedDict[int, bytes]()
        self._ack_ids: dict[int, int] = {}
        self._failures: dict[int, Failure] = {}

    def append(self, frame: bytes) -> int:
        self._last_id += 1
        self._frames[self._last_id] = frame
        return self._last_id

    def oldest(self, count: int) -> list[tuple[int, int | None, bytes]]:
        rows = list(self._frames.items())[:count]
        return [(id_, self._ack_ids.get(id_), frame) for id_, frame in rows]

    def first_after(self, id_: int) -> tuple[int, bytes] | None:
        if id_ + 1 in self._frames:
            return id_ + 1, self._frames[id_ + 1]
        later = (row for row in self._frames.items() if row[0] > id_)
        return next(later, None)

    def oldest_id(self) -> int | None:
        return next(iter(self._frames), None)

    def newest_id(self) -> int | None:
        return next(reversed(self._frames), None)

    def set_ack_id(self, id_: int, ack_id: int) -> None:
        self._ack_ids[id_] = ack_id

    def delete(self, id_: int) -> None:
        del self._frames[id_]
        self._ack_ids.pop(id_, None)

    def delete_unsent(self, id_: int) -> bool:
        if id_ in self._ack_ids:
            return False
        return self._frames.pop(id_, None) is not None

    def add_failure(self, failure: Failure) -> None:
        self._failures[failure[0]] = failure

    def failures(self) -> list[Failure]:
        return sorted(self._failures.values())

    def pop_failure(self, id_: int) -> bytes | None:
        failure = self._failures.pop(id_, None)
        return failure[3] if failure else None

    def counts(self) -> tuple[int, int]:
        return len(self._frames), len(self._failures)


class FileRows:
    def __init__(self, store: FileStore) -> None:
        self._execute = store.execute

    def append(self, frame: bytes) -> int:
        row = self._execute("INSERT INTO outbox (frame) VALUES (?)", [frame])
        assert row.lastrowid
        return row.lastrowid

    def oldest(self, count: int) -> list[tuple[int, int | None, bytes]]:
        query = f"SELECT id, ack_id, {FRAME_AS_BYTES} FROM outbox ORDER BY id LIMIT ?"
        return self._execute(query, [count]).fetchall()

    def first_after(self, id_: int) -> tuple[int, bytes] | None:
        row: tuple[int, bytes] | None = self._execute(
            f"SELECT id, {FRAME_AS_BYTES} FROM outbox WHERE id > ? ORDER BY id LIMIT 1",
            [id_],
        ).fetchone()
        return row

    def oldest_id(self) -> int | None:
        id_: int | None = self._execute("SELECT min(id) FROM outbox").fetchone()[0]
        return id_

    def newest_id(self) -> int | None:
        id_: int | None = self._execute("SELECT max(id) FROM outbox").fetchone()[0]
        return id_

    def set_ack_id(self, id_: int, ack_id: int) -> None:
        self._execute("UPDATE outbox SET ack_id = ? WHERE id = ?", [ack_id, id_])

    def delete(self, id_: int) -> None:
        self._execute("DELETE FROM outbox WHERE id = ?", [id_])

    def delete_unsent(self, id_: int) -> bool:
        statement = "DELETE FROM outbox WHERE id = ? AND ack_id IS NULL"
        return self._execute(statement, [id_]).rowcount > 0

    def add_failure(self, failure: Failure) -> None:
        self._execute("INSERT INTO failed VALUES (?, ?, ?, ?)", failure)

    def failures(self) -> list[Failure]:
        query = f"SELECT id, error, reason, {FRAME_AS_BYTES} FROM failed ORDER BY id"
        return self._execute(query).fetchall()

    def pop_failure(self, id_: int) -> bytes | None:
        query = f"SELECT {FRAME_AS_BYTES} FROM failed WHERE id = ?"
        row = self._execute(query, [id_]).fetchone()
        self._execute("DELETE FROM failed WHERE id = ?", [id_])
        return row[0] if row else None

    def counts(self) -> tuple[int, int]:
        [queued] = self._execute("SELECT count(*) FROM outbox").fetchone()
        [failed] = self._execute("SELECT count(*) FROM failed").fetchone()
        return queued, failed
