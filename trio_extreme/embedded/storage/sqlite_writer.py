"""Writing to a node's file: many records with few statements, and one commit.

Only the commit waits for the disk, so only the commit runs in a thread. Statements would be slow there: each one
releases the GIL, and takes five milliseconds to get it back while the node is busy.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, repeat
from threading import Lock
from typing import Any

from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.embedded.storage.sqlite_file import EVENTS, StoreFile, failure
from trio_extreme.embedded.storage.storage import Mark, MemoryStorage, StorageError

_ROWS = 512
"""The most rows that one statement writes."""
_EVERYTHING = 2**62


class PendingCommit:
    """Changes that are committed together: after a crash, the file has all of them or none."""

    def __init__(self) -> None:
        #: The new events and marks, for reads until they are in the file.
        self.tail = MemoryStorage()
        self.marks: list[Mark] = []
        self.removed: list[Record] = []
        #: `streams.id` of the streams of the events, and those that the file does not have yet.
        self.stream_keys: dict[str, int] = {}
        self.new_streams: list[tuple[int, str]] = []
        #: Bytes that the log grows by.
        self.size = 0
        #: The storage's `end`, `last` and `written` with these changes.
        self.end = self.last = self.number = 0
        self.is_committed = False
        self._claim = Lock()

    def __repr__(self) -> str:
        return f"<PendingCommit of {self.size} bytes, up to {self.end}>"

    def close(self, end: int, last: int, number: int) -> None:
        """Add nothing more."""
        self.end, self.last, self.number = end, last, number

    def claim(self) -> bool:
        """Return true for the first call. Its caller commits the changes, perhaps in another thread, or drops them."""
        return self._claim.acquire(blocking=False)

    @property
    def begin(self) -> int:
        """The end of the log without these changes."""
        return self.end - self.size


class Writer:
    """The connection that writes. Any thread may use it, one at a time."""

    def __init__(self, file: StoreFile) -> None:
        self._file = file
        self._db = file.connect(writes=True)
        self._most_values = self._db.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
        #: True if a write failed. Then nothing more can be committed, and closing rolls back what was inserted.
        self.failed = False

    def __repr__(self) -> str:
        return f"<Writer to {self._file.path}>"

    def close(self) -> None:
        """Close the connection. The last one to a file copies the write-ahead log into it."""
        self._db.close()

    def insert(self, commit: PendingCommit) -> None:
        """Write the changes without committing them. Raises `StorageError`."""
        with self._noting_failure():
            if self._db.in_transaction:
                # The last changes were dropped in a crash.
                self._db.execute("ROLLBACK")
            self._db.execute("BEGIN IMMEDIATE")
            keys = commit.stream_keys
            records = commit.tail.forward(LogPosition(0, 0), _EVERYTHING)
            self._insert("INSERT INTO streams VALUES", 2, commit.new_streams)
            self._insert(
                "INSERT INTO events VALUES", len(EVENTS), [(keys[record[0]], *record[1:]) for record in records]
            )
            self._insert("INSERT INTO marks VALUES", 3, commit.marks)
            marks = [(record.position, 0, b"") for record in commit.removed]
            self._insert("INSERT OR IGNORE INTO marks VALUES", 3, marks)
            # With a simpler statement, SQLite would look at every event in the file.
            self._insert(
                "DELETE FROM events WHERE rowid IN (SELECT events.rowid FROM (VALUES",
                2,
                [(record.commit, record.position) for record in commit.removed],
                ") CROSS JOIN events ON (commit_begin, prepare_begin) = (column1, column2))",
            )
            self._db.execute('UPDATE log SET "end" = ?, last = ?', (commit.end, commit.last))

    def commit(self) -> None:
        """Commit what was inserted. Then it survives a power cut. Raises `StorageError`."""
        with self._noting_failure():
            self._db.execute("COMMIT")
            self._file.check_in_place()

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, StorageError) as error:
            self.failed = True
            if isinstance(error, StorageError):
                raise
            raise failure(self._file.path, error) from error

    def _insert(self, begin: str, width: int, rows: Sequence[Sequence[Any]], end: str = "") -> None:
        """Run one statement for many rows. Their number is a power of two, so that SQLite can cache the statements."""
        row = f"({','.join(repeat('?', width))})"
        start = 0
        while start < len(rows):
            count = 1 << min(len(rows) - start, _ROWS, self._most_values // width).bit_length() - 1
            values = list(chain.from_iterable(rows[start : start + count]))
            self._db.execute(f"{begin} {','.join(repeat(row, count))}{end}", values)
            start += count
