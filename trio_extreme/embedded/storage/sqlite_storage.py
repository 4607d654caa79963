"""A storage in an SQLite file. Reads combine the file with what is not committed yet.

There are three layers, oldest first: the file, up to the last commit that was settled; the changes that are being
committed, perhaps in another thread; and the changes since then, which are in the next commit. The file may already
have rows of the second layer, so rows from `_durable_end` on are ignored there.

Memory does not grow with the file, except for SQLite's cache and ours, which are bounded. It grows with what was added
and is not committed yet, so whoever adds has to stop when `gathered` is large.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from trio_extreme.embedded.storage.cache import Cache
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.sqlite_file import EVENTS, StoreFile, failure, read_heads
from trio_extreme.embedded.storage.sqlite_writer import PendingCommit, Writer
from trio_extreme.embedded.storage.storage import Batch, Mark
from trio_extreme.embedded.versions import ServerVersion

_CACHE_SIZE = 16 * 1024 * 1024
"""Roughly how many bytes `_heads` may take."""
_NAMES = 1000
"""Names of streams that are read at a time."""

_COLUMNS = ", ".join(f"events.{column}" for column in EVENTS[1:])
_FIND_HEAD = """
SELECT id, ifnull((SELECT max(number) FROM events WHERE stream = +streams.id), -1) FROM streams WHERE name = ?
"""
_STREAMS = "SELECT name FROM streams WHERE name BETWEEN ? AND ? ORDER BY name LIMIT ?"
_EVENTS = f"""
SELECT {_COLUMNS} FROM events WHERE stream = ? AND number BETWEEN ? AND ? AND commit_begin < ? ORDER BY number
"""  # noqa: S608 - the columns are ours
_LAST_EVENT = f"""
SELECT {_COLUMNS} FROM events WHERE stream = ? AND number < {WIDE_TOMBSTONE} AND commit_begin < ?
ORDER BY number DESC LIMIT 1
"""  # noqa: S608 - the columns are ours
_FORWARD = f"""
SELECT name, {_COLUMNS} FROM events JOIN streams ON streams.id = stream
WHERE (commit_begin, prepare_begin) >= (?, ?) AND commit_begin < ? ORDER BY commit_begin, prepare_begin LIMIT ?
"""  # noqa: S608 - the columns are ours
_OUTLINES = _FORWARD.replace("events.field", "x''")
_BACKWARD = f"""
SELECT name, {_COLUMNS} FROM events JOIN streams ON streams.id = stream
WHERE commit_begin < ? AND (commit_end, prepare_end) <= (?, ?)
ORDER BY commit_begin DESC, prepare_begin DESC LIMIT ?
"""  # noqa: S608 - the columns are ours
_BEGINS = """
SELECT EXISTS (SELECT 1 FROM events WHERE commit_begin = ?) OR EXISTS (SELECT 1 FROM marks WHERE position = ?)
"""
_TRANSACTION = """
SELECT position, transaction_id, data FROM marks WHERE transaction_id = ? AND position < ? ORDER BY position
"""


class _Head(NamedTuple):
    """The state of a stream: its `streams.id`, or 0 if it has none, and its last event number."""

    key: int
    number: int


class SqliteStorage:
    """See `Storage` and the module. Raises `StorageError` if the file fails.

    Opening, `commit` and `close` wait for the disk and may run in any thread. Nothing else may.
    """

    removes_at_once = 1000

    def __init__(self, path: Path, version: ServerVersion) -> None:
        #: Called when there is something to commit.
        self.on_change: Callable[[], object] = lambda: None
        #: The number of changes, and of those that would survive a crash.
        self.written = 0
        self.durable = 0
        self._file = StoreFile(path, version)
        try:
            self._writer = Writer(self._file)
            self._open_reader()
        except BaseException:
            self._close()
            raise

    def __repr__(self) -> str:
        return f"<SqliteStorage at {self._file.path}: {self.end} bytes>"

    def _open_reader(self) -> None:
        self._reader = self._file.connect(writes=False)
        self._heads: Cache[_Head] = Cache(_CACHE_SIZE)
        self._in_flight: PendingCommit | None = None
        self._next = PendingCommit()
        try:
            self.end, self.last, self._streams = read_heads(self._reader)
        except sqlite3.Error as error:
            raise failure(self._file.path, error) from error
        self._durable_end = self.end

    # Streams

    def last_number(self, stream: str) -> int:
        """See `Storage`."""
        return self._head(stream).number

    def last_event(self, stream: str) -> Record | None:
        """See `Storage`."""
        for layer in reversed(self._layers()):
            record = layer.tail.last_event(stream)
            if record is not None:
                return record
        found = self._read_stream(_LAST_EVENT, stream, self._durable_end)
        return found[0] if found else None

    def event(self, stream: str, number: int) -> Record | None:
        """See `Storage`."""
        found = self.events(stream, number, number)
        return found[0] if found else None

    def events(self, stream: str, first: int, last: int) -> Sequence[Record]:
        """See `Storage`."""
        found = self._read_stream(_EVENTS, stream, first, min(last, WIDE_TOMBSTONE - 1), self._durable_end)
        for layer in self._layers():
            found += layer.tail.events(stream, first, last)
        return found

    def streams(self, prefix: str) -> Iterator[str]:
        """See `Storage`."""
        last = prefix
        while rows := self._read(_STREAMS, last, f"{prefix}\U0010ffff", _NAMES):
            yield from [name for (name,) in rows]
            last = f"{rows[-1][0]}\0"
        yield from [name for layer in self._layers() for _, name in layer.new_streams if name.startswith(prefix)]

    def _read_stream(self, statement: str, stream: str, *values: int) -> list[Record]:
        key = self._head(stream).key
        return [Record(stream, *row) for row in self._read(statement, key, *values)] if key else []

    def _head(self, stream: str) -> _Head:
        head = self._heads.get(stream)
        if head is None:
            for layer in reversed(self._layers()):
                if stream in layer.stream_keys:
                    head = _Head(layer.stream_keys[stream], layer.tail.last_number(stream))
                    break
            else:
                rows = self._read(_FIND_HEAD, stream)
                head = _Head(*rows[0]) if rows else _Head(0, -1)
            self._heads.put(stream, head)
        return head

    # The log

    def begins(self, position: int) -> bool:
        """See `Storage`."""
        if position < self._durable_end:
            return bool(self._read(_BEGINS, position, position)[0][0])
        return any(layer.tail.begins(position) for layer in self._layers())

    def forward(self, position: LogPosition, count: int) -> Sequence[Record]:
        """See `Storage`."""
        return self._read_forward(_FORWARD, position, count)

    def outlines(self, position: LogPosition, count: int) -> Sequence[Record]:
        """See `Storage`."""
        return self._read_forward(_OUTLINES, position, count)

    def _read_forward(self, statement: str, position: LogPosition, count: int) -> Sequence[Record]:
        found = [Record._make(row) for row in self._read(statement, *position, self._durable_end, max(count, 0))]
        for layer in self._layers():
            found += layer.tail.forward(position, count - len(found))
        return found

    def backward(self, position: LogPosition, count: int) -> Sequence[Record]:
        """See `Storage`."""
        found: list[Record] = []
        for layer in reversed(self._layers()):
            found += layer.tail.backward(position, count - len(found))
        before = min(position.commit, self._durable_end)
        rows = self._read(_BACKWARD, before, *position, max(count - len(found), 0))
        return found + [Record._make(row) for row in rows]

    def transaction(self, id: int) -> Sequence[Mark]:
        """See `Storage`."""
        found = [Mark._make(row) for row in self._read(_TRANSACTION, id, self._durable_end)]
        return [*found, *chain.from_iterable(layer.tail.transaction(id) for layer in self._layers())]

    def _layers(self) -> Sequence[PendingCommit]:
        """Return the changes that the file may not have yet, oldest first."""
        return (self._next,) if self._in_flight is None else (self._in_flight, self._next)

    def _read(self, statement: str, *values: Any) -> list[Any]:
        try:
            return self._reader.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise failure(self._file.path, error) from error

    # Changes

    def add(self, batch: Batch) -> None:
        """See `Storage`."""
        commit = self._next
        for stream, records in batch.streams.items():
            key = self._head(stream).key
            if not key:
                self._streams = key = self._streams + 1
                commit.new_streams.append((key, stream))
            commit.stream_keys[stream] = key
            self._heads.put(stream, _Head(key, records[-1].number))
        commit.tail.add(batch)
        commit.marks += batch.marks
        commit.size += batch.end - self.end
        self.end, self.last = batch.end, batch.last
        self.written += 1
        self.on_change()

    def remove(self, records: Iterable[Record]) -> None:
        """See `Storage`."""
        # It is not counted in `written`, because no reply has to wait for it.
        self._next.removed += records
        self.on_change()

    @property
    def is_removing(self) -> bool:
        """See `Storage`."""
        return bool(self._next.removed)

    # Committing

    @property
    def gathered(self) -> int:
        """Bytes that wait for the next `take`."""
        return self._next.size

    @property
    def has_changes(self) -> bool:
        """True if there is anything to commit."""
        return self.written > self.durable or self.is_removing

    def take(self) -> PendingCommit:
        """Return all changes that wait. Pass them to `commit` and then to `settle`, before you call this again."""
        commit = self._in_flight = self._next
        commit.close(self.end, self.last, self.written)
        self._next = PendingCommit()
        self._writer.insert(commit)
        return commit

    def commit(self, commit: PendingCommit) -> None:
        """Wait until the changes are on the disk, unless a crash dropped them."""
        if commit.claim():
            self._writer.commit()
            commit.is_committed = True

    def settle(self, commit: PendingCommit) -> None:
        """Read the changes from the file from now on."""
        if commit.is_committed:
            self._durable_end, self.durable = commit.end, commit.number
        self._in_flight = None

    def crash(self) -> None:
        """See `Storage`. Changes that are being committed at this moment are kept."""
        in_flight = self._in_flight
        self._reader.close()
        self._open_reader()
        if in_flight is None or in_flight.claim():
            self.written = self.durable
        else:
            self._in_flight = in_flight
            self._durable_end = in_flight.begin
            self.end, self.last, self.written = in_flight.end, in_flight.last, in_flight.number
            self._streams = max(self._streams, *in_flight.stream_keys.values(), 0)

    def close(self) -> None:
        """Commit all changes, unless a commit failed before, and close the file. No `commit` may be running."""
        try:
            if not self._writer.failed:
                if self._in_flight is not None and not self._in_flight.is_committed:
                    self.commit(self._in_flight)
                if self.has_changes:
                    self.commit(self.take())
        finally:
            self._close()

    def _close(self) -> None:
        for name in ("_reader", "_writer"):
            with suppress(AttributeError):
                getattr(self, name).close()
        self._file.release()
