"""What the client keeps for its next run, and the answers that wait for a commit."""

import contextlib
import json
import os
import shutil
import sqlite3
from collections.abc import Iterator
from typing import Any

from .._errors import StoreError
from .answer import Answer

APPLICATION_ID = int.from_bytes(b"Once")
VERSION = 5
# A reader writes one page to the log for each message, so pages are small.
PAGE_BYTES = 1024
# SQLite moves its log into the file at this size, as it does with its default pages.
LOG_BYTES = 4 * 1024 * 1024
# Sending and receiving need commits too. So the queue leaves this much of the disk for
# the log and for a large step.
RESERVE_BYTES = 12 * 1024 * 1024
SCHEMA = f"""
BEGIN;
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = {VERSION};
-- The session and each group, as JSON.
CREATE TABLE state (kind TEXT, name TEXT, value TEXT, PRIMARY KEY (kind, name));
-- A message with an ack id may have been sent. One without has not.
CREATE TABLE outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, ack_id INTEGER, frame BLOB);
CREATE TABLE failed (id INTEGER PRIMARY KEY, error TEXT, reason TEXT, frame BLOB);
-- A row without a frame is a gap. `start` is the total size of the earlier frames.
CREATE TABLE inbox (
    name TEXT, number INTEGER, start INTEGER, key TEXT, frame BLOB,
    PRIMARY KEY (name, number)
);
-- The inbox's rows up to `number` are processed, and the next step deletes them.
CREATE TABLE processed (name TEXT PRIMARY KEY, number INTEGER) WITHOUT ROWID;
COMMIT;
"""


class Store:
    """The store of a client without a file. It has no next run, so it saves nothing."""

    is_durable = False

    def __init__(self) -> None:
        self._answers: list[tuple[Answer[Any], object]] = []

    def transaction(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def close(self) -> None:
        pass

    def has_room(self, size: int) -> bool:
        return True

    def load(self, kind: str) -> dict[str, Any]:
        return {}

    def save(self, kind: str, name: str, value: object) -> None:
        pass

    def answer(self, answer: Answer[Any], result: object = None) -> None:
        """Gives a result or an exception, once this transaction is committed."""
        self._answers.append((answer, result))

    def release_answers(self) -> None:
        for answer, result in self._answers:
            answer.give(result)
        self._answers.clear()


class FileStore(Store):
    """A SQLite file. A statement in a `transaction` survives a power cut. One outside
    survives `kill -9` at once, and a power cut after the next transaction that writes.
    """

    is_durable = True

    def __init__(self, path: str | os.PathLike[str]) -> None:
        super().__init__()
        self._path = os.path.realpath(path)
        try:
            self._database = _open(self._path)
        except (sqlite3.Error, OSError) as error:
            is_busy = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY
            reason = "another client has it open" if is_busy else error
            raise StoreError(f"Can't open the store {path}: {reason}.") from error
        self.execute = self._database.execute
        self.execute_many = self._database.executemany
        self._synced_changes = 0

    def close(self) -> None:
        self._database.close()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        """After an exception, call `roll_back` or `close`."""
        has_unsynced = self._database.total_changes > self._synced_changes
        self.execute("PRAGMA synchronous = FULL")
        self.execute("BEGIN")
        if has_unsynced:
            # SQLite syncs only if the transaction writes something.
            self.execute(f"PRAGMA user_version = {VERSION}")
        yield
        self.execute("COMMIT")
        self.execute("PRAGMA synchronous = NORMAL")
        self._synced_changes = self._database.total_changes

    def roll_back(self) -> None:
        self._answers.clear()
        self._database.rollback()

    def has_room(self, size: int) -> bool:
        """True if the reserve is left after `size` more bytes."""
        try:
            disk = shutil.disk_usage(self._path)
            file_bytes = os.path.getsize(self._path)
            log_bytes = os.path.getsize(f"{self._path}-wal")
        except OSError:
            return True
        # The file never shrinks, so its free pages are room too. Pages that are only in
        # the log so far will need room, and can make `unused_bytes` negative.
        [pages] = self.execute("PRAGMA page_count").fetchone()
        [free_pages] = self.execute("PRAGMA freelist_count").fetchone()
        unused_bytes = file_bytes - (pages - free_pages) * PAGE_BYTES
        # The reserve includes the log, so what the log has already taken counts as room.
        room = disk.free + unused_bytes + min(log_bytes, LOG_BYTES)
        # Some file systems, such as ramfs, report no size.
        return disk.total == 0 or room - size >= RESERVE_BYTES

    def load(self, kind: str) -> dict[str, Any]:
        rows = self.execute("SELECT name, value FROM state WHERE kind = ?", [kind])
        return {name: json.loads(value) for name, value in rows}

    def save(self, kind: str, name: str, value: object) -> None:
        """Saves JSON or a dataclass. None deletes the entry."""
        if value is None:
            self.execute("DELETE FROM state WHERE kind = ? AND name = ?", [kind, name])
            return
        self.execute(
            "INSERT INTO state VALUES (?, ?, ?) ON CONFLICT (kind, name)"
            " DO UPDATE SET value = excluded.value WHERE value != excluded.value",
            [kind, name, json.dumps(value, default=vars)],
        )


def _open(path: str) -> sqlite3.Connection:
    # The file has the secret that resumes the session.
    with contextlib.suppress(FileExistsError):
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    database = sqlite3.connect(
        path, timeout=0, isolation_level=None, check_same_thread=False
    )
    try:
        database.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        # SQLite keeps this lock until the connection or its process ends.
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        database.executescript("BEGIN EXCLUSIVE; COMMIT")
        # On macOS, a plain fsync leaves the data in the drive's cache.
        database.execute("PRAGMA fullfsync = ON")
        if not database.execute("SELECT 1 FROM sqlite_master").fetchall():
            database.executescript(SCHEMA)
        marks = "SELECT * FROM pragma_application_id, pragma_user_version"
        if database.execute(marks).fetchall() != [(APPLICATION_ID, VERSION)]:
            raise sqlite3.DatabaseError("it belongs to another program or version")
        database.execute("PRAGMA journal_mode = WAL")
        database.execute(f"PRAGMA wal_autocheckpoint = {LOG_BYTES // PAGE_BYTES}")
    except BaseException:
        database.close()
        raise
    return database
