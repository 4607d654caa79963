"""Streams, and what appends, deletes and transactions do to them (docs/protocol.md, 3.1 to 3.3).

Rule 1: everything that changes the log is in this file.
Rule 2: nothing here knows who the client is. `acl` checks rights before.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple, TypeAlias

from trio_extreme.embedded.storage.cache import Cache
from trio_extreme.embedded.storage.log import EPOCH_SIZE, Log
from trio_extreme.embedded.storage.metadata import (
    META,
    METASTREAM,
    NO_ACL,
    NO_METADATA,
    Acl,
    Metadata,
    dump,
    parse_metadata,
    parse_settings,
    split_metastream,
    with_truncate_before,
)
from trio_extreme.embedded.storage.recent_ids import RecentIds
from trio_extreme.embedded.storage.records import (
    COMMIT_OVERHEAD,
    DELETED_TYPE,
    JSON,
    METADATA_TYPE,
    WIDE_TOMBSTONE,
    Record,
    make_event,
    make_record,
    make_records,
    record_size,
)
from trio_extreme.embedded.storage.storage import Batch, MemoryStorage, Storage
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.wire import schema

SETTINGS_STREAM = "$settings"
_CACHE_SIZE = 4 * 1024 * 1024
"""Roughly how many bytes the cached metadata of streams may take."""


@dataclass(frozen=True, slots=True)
class Written:
    """An append that is in the log. If it was there before, `position` is -1 and `records` is empty.

    `records` are all events that became visible, in the order of the log. If a soft-deleted stream was recreated, its
    new metadata comes last.
    """

    first: int
    last: int
    position: int
    records: Sequence[Record] = ()


@dataclass(frozen=True, slots=True)
class Refused:
    """An append or delete that the stream's state forbids. `current` is its last event number, if the reply has it."""

    result: schema.OperationResult
    current: int = -1


class OwnEvent(NamedTuple):
    """An event that the node itself writes."""

    stream: str
    type: str
    data: bytes
    metadata: bytes = b""
    is_json: bool = False


@dataclass(frozen=True, slots=True)
class _Fresh:
    """New events may be written after `current`. `recreates`: they bring a soft-deleted stream back."""

    current: int
    recreates: bool = False


_Decision: TypeAlias = _Fresh | Written | Refused


class Store:
    """Everything that one node stores.

    `storage` holds the records; by default it is memory. `now` returns seconds since 1970, for the dates of events and
    for `$maxAge`. `random` makes the ids of events that the node itself writes.
    """

    def __init__(
        self,
        version: ServerVersion,
        *,
        storage: Storage | None = None,
        now: Callable[[], float] = time.time,
        random: Random | None = None,
    ) -> None:
        self.version = version
        self.storage: Storage = MemoryStorage() if storage is None else storage
        self.log = Log(self.storage)
        self._now = now
        self._random = random or Random()  # noqa: S311 - ids, not secrets
        self._recent = RecentIds()
        # Parsed metadata of streams, and of `$settings`.
        self._metadata: Cache[Metadata] = Cache(_CACHE_SIZE)
        self._settings: tuple[Acl, Acl] | None = None
        # The first records of transactions.
        self._begun: Cache[schema.TransactionStart] = Cache(_CACHE_SIZE)

    def __repr__(self) -> str:
        return f"<Store {self.version.name}: {self.log.end} bytes>"

    def now(self) -> int:
        """Return microseconds since 1970."""
        return round(self._now() * 1_000_000)

    # Reading

    def records(self, stream: str) -> Sequence[Record]:
        """Return all events of a stream, for tests. Requests read a few at a time."""
        return self.storage.events(stream, 0, WIDE_TOMBSTONE)

    def last_number(self, stream: str) -> int:
        """Return the last event number, -1 if there never was an event, WIDE_TOMBSTONE after a hard delete."""
        owner = split_metastream(stream)[1]
        # A hard delete includes the metastream.
        if owner != stream and self.storage.last_number(owner) == WIDE_TOMBSTONE:
            return WIDE_TOMBSTONE
        return self.storage.last_number(stream)

    def metadata(self, stream: str) -> Metadata:
        """Return the parts of a stream's metadata that the server obeys."""
        metadata = self._metadata.get(stream)
        if metadata is None:
            metadata = self._read_metadata(stream)
            self._metadata.put(stream, metadata)
        return metadata

    def _read_metadata(self, stream: str) -> Metadata:
        if stream.startswith(META):
            return METASTREAM
        last = self.storage.last_event(META + stream)
        if last is None:
            return NO_METADATA
        event = last.event
        return parse_metadata(event.data) if event.data_content_type == JSON else NO_METADATA

    def settings(self) -> tuple[Acl, Acl]:
        """Return the default rights on user streams and on system streams that `$settings` defines."""
        if self._settings is None:
            is_gone = self.last_number(SETTINGS_STREAM) == WIDE_TOMBSTONE
            last = None if is_gone else self.storage.last_event(SETTINGS_STREAM)
            self._settings = (NO_ACL, NO_ACL) if last is None else parse_settings(last.event.data)
        return self._settings

    @property
    def allows_anonymous(self) -> bool:
        """True if anonymous clients can have any rights."""
        return self.version.allows_anonymous

    @property
    def opens_nested_metastreams(self) -> bool:
        """True if anybody may read and write the metadata of a metastream."""
        return self.version.opens_nested_metastreams

    def is_soft_deleted(self, stream: str) -> bool:
        """Return whether `$tb` hides the whole stream, future events included."""
        return self.metadata(stream).truncate_before == self.version.tombstone

    def _ever_was(self, stream: str) -> bool:
        """Return whether the stream has events or metadata."""
        return self.last_number(stream) >= 0 or self.last_number(META + stream) >= 0

    # Writing

    def append(self, stream: str, expected: int, events: Sequence[schema.NewEvent]) -> Written | Refused:
        """Write all events or none. If they were written before, as `expected` tells, do not write them again."""
        decision = self._decide(stream, expected, [event.event_id for event in events])
        if not isinstance(decision, _Fresh):
            return decision
        batch = Batch(self.storage)
        if events:
            batch.write(*self._make_records(batch, stream, decision.current + 1, events))
        else:
            batch.mark(self._empty_size(stream))
        return self._conclude(batch, stream, decision, len(events))

    def delete(self, stream: str, expected: int, *, hard: bool) -> Written | Refused:
        """Delete a stream: soft with a metadata event, or with `hard` for ever, with a tombstone.

        Some servers refuse a soft delete of a stream that never existed.
        """
        decision = self._decide(stream, expected, [self.new_id()])
        if not isinstance(decision, _Fresh):
            return decision
        if not (hard or self.version.deletes_what_never_was or self._ever_was(stream)):
            return self._wrong(decision.current)
        batch = Batch(self.storage)
        if hard:
            new = schema.NewEvent(event_id=self.new_id(), event_type=DELETED_TYPE)
            record = self._write(batch, stream, WIDE_TOMBSTONE, new)
        else:
            # This replaces all other metadata: rights and limits are gone too.
            record = self._write_metadata(batch, stream, dump({"$tb": self.version.tombstone}))
        self._add(batch)
        return Written(record.number, record.number, record.position, batch.records)

    def emit(self, events: Sequence[OwnEvent]) -> Sequence[Record]:
        """Write events of the node itself, all or none, each at the end of its stream. Return what was written.

        Events for hard-deleted streams are left out.
        """
        batch = Batch(self.storage)
        numbers: dict[str, int] = {}
        for stream, type_, data, metadata, is_json in events:
            last = numbers[stream] if stream in numbers else self.last_number(stream)
            numbers[stream] = min(last + 1, WIDE_TOMBSTONE)
            if last != WIDE_TOMBSTONE:
                new = schema.NewEvent(
                    event_id=self.new_id(),
                    event_type=type_,
                    data_content_type=JSON if is_json else 0,
                    data=data,
                    metadata=metadata,
                )
                self._write(batch, stream, last + 1, new)
        if batch.records:
            self._add(batch)
        return batch.records

    def begin(self, stream: str, expected: int) -> int:
        """Start an explicit transaction and return its id. `expected` is checked when it is committed."""
        batch = Batch(self.storage)
        begun = schema.TransactionStart(event_stream_id=stream, expected_version=expected)
        batch.mark(self._empty_size(stream), batch.end, begun.SerializeToString(), commits=False)
        self._add(batch)
        return batch.marks[0].position

    def begun(self, transaction: int) -> schema.TransactionStart | None:
        """Return the first record of a transaction, or None if there is none with this id."""
        begun = self._begun.get(str(transaction))
        if begun is None and (marks := self.storage.transaction(transaction)):
            begun = schema.TransactionStart.FromString(marks[0].data)
            self._begun.put(str(transaction), begun)
        return begun

    def write(self, transaction: int, stream: str, events: Sequence[schema.NewEvent]) -> None:
        """Add events to a transaction. They get their place in the log and their date, but nobody sees them yet."""
        batch = Batch(self.storage)
        for new in events:
            event = make_event(stream, 0, new, self.now())
            batch.mark(self._size(event), transaction, event.SerializeToString(), commits=False)
        self._add(batch)

    def commit(self, transaction: int, begun: schema.TransactionStart) -> Written | Refused:
        """Make all events of a transaction visible, or none. If they were committed before, do not repeat that."""
        stream = begun.event_stream_id
        marks = self.storage.transaction(transaction)[1:]
        events = [schema.EventRecord.FromString(mark.data) for mark in marks]
        decision = self._decide(stream, begun.expected_version, [event.event_id for event in events])
        batch = Batch(self.storage)
        # Servers write this record before they check whether the transaction may be committed.
        batch.mark(self._empty_size(stream), commits=False)
        if not isinstance(decision, _Fresh):
            self._add(batch)
            return decision
        begin = batch.mark(COMMIT_OVERHEAD + self.version.number_size)
        for event, mark in zip(events, marks, strict=True):
            event.event_number = decision.current + 1 + len(batch.records)
            batch.write(make_record(mark.position, self._size(event), event, (begin, batch.end)))
        return self._conclude(batch, stream, decision, len(events))

    def _conclude(self, batch: Batch, stream: str, decision: _Fresh, count: int) -> Written:
        """Add the batch, with the metadata that makes a soft-deleted stream visible again."""
        first, position = decision.current + 1, batch.last
        if decision.recreates:
            self._recreate(batch, stream, first)
        owner = stream.removeprefix(META)
        if owner != stream and self.is_soft_deleted(owner):
            # New metadata recreates the stream, but its old events stay hidden.
            self._recreate(batch, owner, self.last_number(owner) + 1)
        self._add(batch)
        return Written(first, first + count - 1, position, batch.records)

    def begin_epoch(self) -> int:
        """Write the record with which a new master starts, and return its position."""
        batch = Batch(self.storage)
        position = batch.mark(EPOCH_SIZE)
        self._add(batch)
        self.log.epochs.append(position)
        return position

    def follow(self, batch: Batch) -> None:
        """Take note of a batch that another node wrote. Only the node that writes remembers event ids."""
        self._forget(batch)

    def restart(self, *, crashed: bool) -> None:
        """Forget what a server forgets when it restarts, such as recent event ids.

        If it `crashed`, everything that was not on the disk is lost too.
        """
        if crashed:
            self.storage.crash()
        self._recent = RecentIds()
        self._metadata.clear()
        self._settings = None
        self._begun.clear()

    def _add(self, batch: Batch) -> None:
        self.storage.add(batch)
        for stream, records in batch.streams.items():
            self._recent.add(stream, records[0].number, [record.id for record in records])
        self._forget(batch)

    def _forget(self, batch: Batch) -> None:
        """Drop cached metadata that the batch replaces."""
        for stream in batch.streams:
            if stream.startswith(META):
                self._metadata.forget(stream.removeprefix(META))
            elif stream == SETTINGS_STREAM:
                self._settings = None

    def _decide(self, stream: str, expected: int, ids: Sequence[bytes]) -> _Decision:
        """Decide about an append (docs/protocol.md, 3.1): write it, report it as written before, or refuse it."""
        current = self.last_number(stream)
        if current == WIDE_TOMBSTONE or (expected == STREAM_EXISTS and self.is_soft_deleted(stream)):
            return Refused(schema.OperationResult.StreamDeleted)
        if expected == STREAM_EXISTS and not self._ever_was(stream):
            return self._wrong(current)
        if expected in (ANY, STREAM_EXISTS):
            return self._decide_any(stream, current, ids)
        if expected < current:
            return self._decide_earlier(stream, current, expected, ids)
        if expected > current:
            return self._wrong(current)
        return _Fresh(current, self.is_soft_deleted(stream))

    def _decide_any(self, stream: str, current: int, ids: Sequence[bytes]) -> _Decision:
        first = self._recent.find(ids[0], stream) if ids else None
        if first is None:
            return _Fresh(current, self.is_soft_deleted(stream))
        last = self._recent.find(ids[-1], stream)
        if last is None or not all(self._recent.has(event_id, stream) for event_id in ids):
            return self._wrong(current)
        return Written(first, last, -1)

    def _decide_earlier(self, stream: str, current: int, expected: int, ids: Sequence[bytes]) -> _Decision:
        """Decide about an expected version in the past: right only if exactly these events followed it."""
        following = self.storage.events(stream, expected + 1, expected + len(ids))
        if ids and [record.id for record in following] == list(ids):
            return Written(expected + 1, expected + len(ids), -1)
        is_new = bool(ids) and (not following or following[0].id != ids[0])
        if is_new and expected == NO_STREAM and self.is_soft_deleted(stream):
            return _Fresh(current, recreates=True)
        return self._wrong(current)

    @staticmethod
    def _wrong(current: int) -> Refused:
        return Refused(schema.OperationResult.WrongExpectedVersion, current)

    def _write(self, batch: Batch, stream: str, number: int, new: schema.NewEvent) -> Record:
        (record,) = self._make_records(batch, stream, number, [new])
        batch.write(record)
        return record

    def _make_records(
        self, batch: Batch, stream: str, first: int, events: Iterable[schema.NewEvent]
    ) -> Sequence[Record]:
        size = self.version.number_size
        return make_records(stream, first, events, created=self.now(), position=batch.end, number_size=size)

    def _size(self, event: schema.EventRecord) -> int:
        size = len(event.data) + len(event.metadata)
        return record_size(event.event_stream_id, event.event_type, size, self.version.number_size)

    def _empty_size(self, stream: str) -> int:
        """Return the size of a record that is no event."""
        return record_size(stream, "", 0, self.version.number_size)

    def _write_metadata(self, batch: Batch, stream: str, data: bytes) -> Record:
        metastream = META + stream
        last = batch.last_event(metastream)
        new = schema.NewEvent(event_id=self.new_id(), event_type=METADATA_TYPE, data_content_type=JSON, data=data)
        return self._write(batch, metastream, 0 if last is None else last.number + 1, new)

    def new_id(self) -> bytes:
        """Return the bytes of a new event id."""
        return self._random.randbytes(16)

    def _recreate(self, batch: Batch, stream: str, first: int) -> None:
        """Make a soft-deleted stream visible again from event `first` on. Its other metadata stays."""
        metadata = batch.last_event(META + stream)
        # If the metadata is no JSON object, the stream was not hidden, so there is nothing to change.
        if metadata and (data := with_truncate_before(metadata.event.data, first)) is not None:
            self._write_metadata(batch, stream, data)
