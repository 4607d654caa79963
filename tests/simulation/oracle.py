"""The events that the node really holds."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypeAlias

from trio_extreme import Position
from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.embedded.storage.store import Store
from trio_extreme.model.values import ALL

Offset: TypeAlias = int | Position
"""An event number in a stream, or a position in the log."""

_EVERYTHING = 2**62


class Stored(NamedTuple):
    """One event, as it is stored."""

    offset: Offset
    id: bytes
    #: Whether it could be read at all times, so that no consumer may miss it.
    lasting: bool


class Oracle:
    """Reads the stored events directly from the node.

    For a node with a file, `durable` events are on the disk. A crash may lose the others, which nobody was told about.
    """

    def __init__(self, store: Store) -> None:
        self._store = store

    def stored(self, source: str) -> list[Stored]:
        """The events of a stream, or of the log, in order."""
        if source == ALL:
            return [Stored(_position(record), record.id, lasting=True) for record in self.log()]
        records = self._store.records(source)
        return [Stored(record.number, record.id, self._is_lasting(record, len(records))) for record in records]

    def durable(self, source: str) -> list[Stored]:
        """Return the events that no crash can lose, and that every consumer must be able to read."""
        if source == ALL:
            return [event for event in self.stored(source) if event.offset < Position(self._durable_end, 0)]
        return self.stored(source)[: self._durable_count(source)]

    def matching(self, matches: Callable[[Record], bool]) -> list[Stored]:
        """Return the events of the log that match, in order."""
        return [Stored(_position(record), record.id, lasting=True) for record in self.log() if matches(record)]

    def log(self) -> Sequence[Record]:
        """Every event there is, in the order in which they were written."""
        return self._store.log.forward(LogPosition(0, 0), _EVERYTHING).records

    def next_offset(self, source: str) -> Offset:
        """Return the number or position of the next event."""
        if source == ALL:
            return Position(self._store.log.end, self._store.log.end)
        return len(self._store.records(source))

    def next_durable_offset(self, source: str) -> Offset:
        """Return the lowest possible number or position of the next event, after any crash."""
        return Position(self._durable_end, self._durable_end) if source == ALL else self._durable_count(source)

    @property
    def _durable_end(self) -> int:
        storage = self._store.storage
        return storage._durable_end if isinstance(storage, SqliteStorage) else storage.end

    def _durable_count(self, stream: str) -> int:
        return sum(record.commit < self._durable_end for record in self._store.records(stream))

    def ends(self, record: Record) -> tuple[int, ...]:
        """Return the positions that an answer may give for a write whose last event this is.

        For a transaction that was committed already, servers return either nothing or the event's position.
        """
        return (record.commit, record.position) if self._store.version.repeats_position else (record.commit,)

    @property
    def may_find_nothing(self) -> bool:
        """Return whether a stream that never existed cannot be deleted."""
        return not self._store.version.deletes_missing_streams

    def is_hard_deleted(self, source: str) -> bool:
        """Return whether the stream was hard-deleted."""
        return source != ALL and self._store.last_number(source) > len(self._store.records(source))

    def _is_lasting(self, record: Record, count: int) -> bool:
        """Return whether neither `$tb` nor `$maxCount` ever hid this event."""
        return all(hidden_below <= record.number for hidden_below in self._bounds_after(record, count))

    def _bounds_after(self, record: Record, count: int) -> Iterator[int]:
        """Yield the first readable event number under each metadata of the stream since this event."""
        metadata = self._store.records(f"$${record.stream}")
        before = [entry for entry in metadata if entry.commit < record.commit]
        after = metadata[len(before) :]
        for entry in after or before[-1:]:
            settings = json.loads(entry.event.data)
            yield settings.get("$tb", 0)
            if "$maxCount" in settings:
                yield count - settings["$maxCount"]


def _position(record: Record) -> Position:
    return Position(record.commit, record.position)
