"""A storage in an SQLite file. Reads combine the file with what is not committed yet.

There are three layers, oldest first: the file, up to the last commit that was settled; the changes that are being
committed, perhaps in another thread; and the changes since then, which are in the next commit. The file may already
have rows of the second layer, so rows from `_durable_end` on are ignored there.

Memory does not grow with the file, except for SQLite's cache and ours, which are bounded. It grows with what was added
and is not committed yet, so callers have to stop adding when `pending_bytes` is large.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from trio_extreme.embedded.storage.cache import Cache
from trio_extreme.embedded.storage.lock import locked
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.sqlite_file import EVENTS, connect, failure, prepare
from trio_extreme.embedded.storage.sqlite_writer import PendingCommit, Writer
from trio_extreme.embedded.storage.storage import Batch, Mark, Storage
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
_OF_STREAM = f"SELECT {_COLUMNS} FROM events WHERE stream = ? AND commit_begin < ?"  # noqa: S608 - the columns are ours
_EVENTS = f"{_OF_STREAM} AND number BETWEEN ? AND ? ORDER BY number"
_LAST_EVENT = f"{_OF_STREAM} AND number < {WIDE_TOMBSTONE} ORDER BY number DESC LIMIT 1"
_LOG = f"SELECT name, {_COLUMNS} FROM events JOIN streams ON streams.id = stream WHERE commit_begin < ?"  # noqa: S608 - as above
_FORWARD = f"{_LOG} AND (commit_begin, prepare_begin) >= (?, ?) ORDER BY commit_begin, prepare_begin LIMIT ?"
_BACKWARD = f"{_LOG} AND (commit_end, prepare_end) <= (?, ?) ORDER BY commit_begin DESC, prepare_begin DESC LIMIT ?"
_BEGINS = """
SELECT EXISTS (SELECT 1 FROM events WHERE commit_begin = ?) OR EXISTS (SELECT 1 FROM marks WHERE position = ?)
"""
# Other marks have the id 0. SQLite uses the index of transactions only if the statement excludes them.
_TRANSACTION = "SELECT * FROM marks WHERE transaction_id = ? AND transaction_id > 0 AND position < ? ORDER BY position"


class _Head(NamedTuple):
    """The state of a stream: its `streams.id`, or 0 if it has none, and its last event number."""

    key: int
    number: int


class SqliteStorage(Storage):
    """The locked file of one node. Raises `StorageError` if the file fails.

    Opening, `commit` and `close` wait for the disk and may run in any thread. Nothing else may.
    """

    removes_at_once = 1000

    def __init__(self, path: Path, version: ServerVersion) -> None:
        #: Called when there is something to commit.
        self.on_change: Callable[[], object] = lambda: None
        #: The number of changes, and of those that would survive a crash.
        self.written = self.durable = 0
        # Symbolic links are resolved, so that all of them share one lock.
        self._path = path = path.resolve()
        with ExitStack() as resources:
            resources.enter_context(locked(path))
            try:
                prepare(path, version)
                self._writer = Writer(path, resources.enter_context(connect(path)))
                self._reader = resources.enter_context(connect(path))
            except sqlite3.Error as error:
                raise failure(path, error) from error
            self._read("PRAGMA query_only = ON")
            self._load()
            self._resources = resources.pop_all()

    def _load(self) -> None:
        """Start from what is in the file."""
        ((self.end, self.last),) = self._read('SELECT "end", last FROM log')
        ((self._last_key,),) = self._read("SELECT ifnull(max(id), 0) FROM streams")
        self._heads: Cache[_Head] = Cache(_CACHE_SIZE)
        # The commit in flight, if there is one, and the next one.
        self._layers = [PendingCommit(self.end, self.last)]
        self.is_removing = False

    @property
    def _durable_end(self) -> int:
        return self._layers[0].begin

    # Streams

    def last_number(self, stream: str) -> int:
        return self._head(stream).number

    def last_event(self, stream: str) -> Record | None:
        for layer in reversed(self._layers):
            if record := layer.last_event(stream):
                return record
        found = self._read_stream(_LAST_EVENT, stream)
        return found[0] if found else None

    def events(self, stream: str, first: int, last: int) -> Sequence[Record]:
        found = self._read_stream(_EVENTS, stream, first, min(last, WIDE_TOMBSTONE - 1))
        for layer in self._layers:
            found += layer.events(stream, first, last)
        return found

    def streams(self, prefix: str) -> Iterator[str]:
        last = prefix
        while rows := self._read(_STREAMS, last, f"{prefix}\U0010ffff", _NAMES):
            yield from [name for (name,) in rows]
            last = f"{rows[-1][0]}\0"
        yield from [name for layer in self._layers for _, name in layer.new_streams if name.startswith(prefix)]

    def _read_stream(self, statement: str, stream: str, *values: int) -> list[Record]:
        key = self._head(stream).key
        return [Record(stream, *row) for row in self._read(statement, key, self._durable_end, *values)] if key else []

    def _head(self, stream: str) -> _Head:
        head = self._heads.get(stream)
        if head is None:
            for layer in reversed(self._layers):
                if stream in layer.stream_keys:
                    head = _Head(layer.stream_keys[stream], layer.last_number(stream))
                    break
            else:
                rows = self._read(_FIND_HEAD, stream)
                head = _Head(*rows[0]) if rows else _Head(0, -1)
            self._heads.put(stream, head)
        return head

    # The log

    def begins(self, position: int) -> bool:
        if position < self._durable_end:
            return bool(self._read(_BEGINS, position, position)[0][0])
        return any(layer.begins(position) for layer in self._layers)

    def forward(self, position: LogPosition, count: int, *, with_data: bool = True) -> Sequence[Record]:
        statement = _FORWARD if with_data else _FORWARD.replace("events.field", "x''")
        found = [Record._make(row) for row in self._read(statement, self._durable_end, *position, max(count, 0))]
        for layer in self._layers:
            found += layer.forward(position, count - len(found))
        return found

    def backward(self, position: LogPosition, count: int) -> Sequence[Record]:
        found: list[Record] = []
        for layer in reversed(self._layers):
            found += layer.backward(position, count - len(found))
        before = min(position.commit, self._durable_end)
        rows = self._read(_BACKWARD, before, *position, max(count - len(found), 0))
        return found + [Record._make(row) for row in rows]

    def transaction(self, id: int) -> Sequence[Mark]:
        found = [Mark._make(row) for row in self._read(_TRANSACTION, id, self._durable_end)]
        return found + [mark for layer in self._layers for mark in layer.transaction(id)]

    def _read(self, statement: str, *values: Any) -> list[Any]:
        try:
            return self._reader.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise failure(self._path, error) from error

    # Changes

    def add(self, batch: Batch) -> None:
        commit = self._layers[-1]
        for stream, records in batch.streams.items():
            key = self._head(stream).key
            if not key:
                self._last_key = key = self._last_key + 1
                commit.new_streams.append((key, stream))
            commit.stream_keys[stream] = key
            self._heads.put(stream, _Head(key, records[-1].number))
        commit.add(batch)
        commit.batches.append(batch)
        self.end, self.last = batch.end, batch.last
        self.written += 1
        self.on_change()

    def remove(self, records: Iterable[Record]) -> None:
        # It is not counted in `written`, because no reply has to wait for it.
        self._layers[-1].removed += records
        self.is_removing = True
        self.on_change()

    # Committing

    @property
    def pending_bytes(self) -> int:
        """Bytes that wait for the next `take`."""
        return self.end - self._layers[-1].begin

    @property
    def has_changes(self) -> bool:
        return self.written > self.durable or self.is_removing

    def take(self) -> PendingCommit:
        """Return all changes that wait. Pass them to `commit` and then to `settle`, before you call this again."""
        commit = self._layers[-1]
        self._layers.append(PendingCommit(self.end, self.last))
        self.is_removing = False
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
            self.durable += len(commit.batches)
        del self._layers[:-1]

    def crash(self) -> None:
        """Drop uncommitted changes, except those that are being committed at this moment."""
        in_flight = self._layers[:-1]
        self._load()
        self.written = self.durable
        for commit in in_flight:
            if not commit.claim():
                self.end, self.last = commit.end, commit.last
                self.written += len(commit.batches)
                self._layers = [commit, PendingCommit(self.end, self.last)]
                self._last_key = max([self._last_key, *commit.stream_keys.values()])

    def close(self) -> None:
        """Commit all changes, unless a commit failed before, and close the file. No `commit` may be running."""
        with self._resources:
            if not self._writer.failed:
                for in_flight in self._layers[:-1]:
                    self.commit(in_flight)
                if self.has_changes:
                    self.commit(self.take())
