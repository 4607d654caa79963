"""The events that the node really holds, and those that it has scavenged."""

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple, TypeAlias

import trio

from trio_extreme import Position
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.embedded.storage.store import Store
from trio_extreme.model.values import ALL

Offset: TypeAlias = int | Position
"""An event number in a stream, or a position in the log."""

_EVERYTHING = 2**62
_order = attrgetter("commit", "position")


class Stored(NamedTuple):
    """One event, as it is stored."""

    offset: Offset
    id: bytes
    #: Whether it could be read at all times, so that no consumer may miss it.
    lasting: bool
    #: When a scavenge removed it, or None.
    scavenged_at: float | None


class Oracle:
    """Reads the stored events directly from the node.

    For a node with a file, `durable` events are on the disk. A crash may lose the others, which nobody was told about.
    It watches the storage from its creation on, so its answers include scavenged events.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._scavenged: dict[Position, Record] = {}
        self._scavenged_at: dict[Position, float] = {}
        storage = store.storage
        self._remove, storage.remove = storage.remove, self._remember_and_remove
        self._crash, storage.crash = storage.crash, self._crash_and_forget

    def _remember_and_remove(self, records: Iterable[Record]) -> None:
        records = list(records)
        for record in records:
            # A scavenge may read them without their data.
            self._scavenged[_position(record)] = self._store.storage.event(record.stream, record.number) or record
            self._scavenged_at.setdefault(_position(record), trio.current_time())
        self._remove(records)

    def _crash_and_forget(self) -> None:
        self._crash()
        self._scavenged = {at: record for at, record in self._scavenged.items() if at.commit < self._store.log.end}
        self._scavenged_at = {at: self._scavenged_at[at] for at in self._scavenged}

    def records(self, stream: str) -> Sequence[Record]:
        """Return all events that a stream ever had, in order."""
        return _merged(self._store.records(stream), [one for one in self._scavenged.values() if one.stream == stream])

    def stored(self, source: str) -> list[Stored]:
        """The events of a stream, or of the log, in order."""
        if source == ALL:
            return self.matching(lambda _: True)
        records, metadata = self.records(source), self.records(f"$${source}")
        return [
            Stored(one.number, one.id, _is_lasting(one, len(records), metadata), self._scavenged_at.get(_position(one)))
            for one in records
        ]

    def durable(self, source: str) -> list[Stored]:
        """Return the events that no crash can lose, and that every consumer must be able to read."""
        if source == ALL:
            return [event for event in self.stored(source) if event.offset < Position(self._durable_end, 0)]
        return self.stored(source)[: self._durable_count(source)]

    def matching(self, matches: Callable[[Record], bool]) -> list[Stored]:
        """Return the events of the log that match, in order."""
        found = [(_position(record), record.id) for record in self.log() if matches(record)]
        return [Stored(at, event_id, at not in self._scavenged, self._scavenged_at.get(at)) for at, event_id in found]

    def log(self) -> Sequence[Record]:
        """Every event there ever was, in the order in which they were written."""
        return _merged(self._store.log.forward(LogPosition(0, 0), _EVERYTHING).records, self._scavenged.values())

    def next_offset(self, source: str) -> Offset:
        """Return the number or position of the next event."""
        if source == ALL:
            return Position(self._store.log.end, self._store.log.end)
        return len(self.records(source))

    def next_durable_offset(self, source: str) -> Offset:
        """Return the lowest possible number or position of the next event, after any crash."""
        return Position(self._durable_end, self._durable_end) if source == ALL else self._durable_count(source)

    @property
    def is_durable(self) -> bool:
        """Return whether a crash would lose nothing."""
        return self._durable_end == self._store.log.end

    @property
    def _durable_end(self) -> int:
        storage = self._store.storage
        return storage._durable_end if isinstance(storage, SqliteStorage) else storage.end

    def _durable_count(self, stream: str) -> int:
        return sum(record.commit < self._durable_end for record in self.records(stream))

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
        return source != ALL and self._store.last_number(source) == WIDE_TOMBSTONE


def _is_lasting(record: Record, count: int, metadata: Sequence[Record]) -> bool:
    """Return whether neither `$tb` nor `$maxCount` ever hid this event."""
    return all(hidden_below <= record.number for hidden_below in _bounds_after(record, count, metadata))


def _bounds_after(record: Record, count: int, metadata: Sequence[Record]) -> Iterator[int]:
    """Yield the first readable event number under each metadata of the stream since this event."""
    before = [entry for entry in metadata if entry.commit < record.commit]
    after = metadata[len(before) :]
    for entry in after or before[-1:]:
        settings = json.loads(entry.event.data)
        yield settings.get("$tb", 0)
        if "$maxCount" in settings:
            yield count - settings["$maxCount"]


def _merged(held: Sequence[Record], scavenged: Collection[Record]) -> Sequence[Record]:
    """Return both in the order of the log. An event is in both until its removal is on the disk."""
    if not scavenged:
        return held
    return sorted({_order(record): record for record in (*scavenged, *held)}.values(), key=_order)


def _position(record: Record) -> Position:
    return Position(record.commit, record.position)
