"""Streams, and what appends, deletes and transactions do to them (docs/internals/protocol.md, 3.1 to 3.3).

Rule 1: everything that changes the log is in this file.
Rule 2: nothing here knows who the client is. `acl` checks rights before.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from trio_extreme.embedded.storage.cache import Cache
from trio_extreme.embedded.storage.index_state import IndexState
from trio_extreme.embedded.storage.log import EPOCH_SIZE, Log
from trio_extreme.embedded.storage.metadata import (
    META,
    METASTREAM,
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
    UNREADABLE,
    WIDE_TOMBSTONE,
    LogPosition,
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
SOFT_DELETED, TOMBSTONED = -5, -6
"""States that an append to several streams can expect and report, besides those of other appends."""
_CACHE_SIZE = 4 * 1024 * 1024
"""Roughly how many bytes the cached metadata of streams may take."""
_PAST_TOMBSTONES = 1
"""The id under which the storage keeps the marks of empty appends to hard-deleted streams. No transaction has it: their
ids are positions, and this one is inside the log's first record."""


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


class WrittenToSeveral(NamedTuple):
    """An append to several streams that is in the log. If it was there before, `position` is None."""

    #: The last event number of each stream that has events of this append.
    last: Mapping[str, int]
    position: int | None
    records: Sequence[Record] = ()


class Violation(NamedTuple):
    """A stream that is not in the expected state, or that already has the events while other streams do not."""

    stream: str
    expected: int
    actual: int


class OwnEvent(NamedTuple):
    """An event that the node itself writes."""

    stream: str
    type: str
    data: bytes
    metadata: bytes = b""
    is_json: bool = False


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
        #: The streams that still read as missing although an append has recreated them. Each has the numbers of the
        #: events that its subscriptions skip.
        self.recreating: dict[str, range] = {}
        #: Called with a stream and its first new number when an append recreates it.
        self.on_recreated: Callable[[str, int], None] | None = None
        #: Gets a stream and its last number, and returns the number that a read saw before it collected its events.
        self.earlier_last_number: Callable[[str, int], int] | None = None
        #: After a start: the time, by Trio's clock, at which the rules for access are loaded.
        self.has_rules_at: float | None = None
        self.restart(crashed=False)

    def restart(self, *, crashed: bool) -> None:
        """Forget recent event ids and caches, like a server. If it `crashed`, uncommitted writes are lost too."""
        if crashed:
            self.storage.crash()
        self.indexes = IndexState(flushed=LogPosition(self.log.end, 0))
        self._recent = RecentIds()
        # Parsed metadata of streams, and of `$settings`.
        self._metadata: Cache[Metadata] = Cache(_CACHE_SIZE)
        self._settings: tuple[Acl, Acl] | None = None
        # The first records of transactions.
        self._begun: Cache[schema.TransactionStart] = Cache(_CACHE_SIZE)

    def now(self) -> int:
        """Return microseconds since 1970."""
        return round(self._now() * 1_000_000)

    def new_id(self) -> bytes:
        return self._random.randbytes(16)

    def new_event(self, type: str, data: bytes, metadata: bytes = b"", *, is_json: bool = True) -> schema.NewEvent:
        return schema.NewEvent(
            event_id=self.new_id(), event_type=type, data_content_type=int(is_json), data=data, metadata=metadata
        )

    # Reading

    def records(self, stream: str) -> Sequence[Record]:
        """Return all events of a stream, including hidden ones."""
        return self.storage.events(stream, 0, WIDE_TOMBSTONE)

    def last_number(self, stream: str) -> int:
        """Return the last event number, -1 if there never was an event, WIDE_TOMBSTONE after a hard delete."""
        owner = split_metastream(stream)[1]
        # A hard delete includes the metastream.
        if owner != stream and self.storage.last_number(owner) == WIDE_TOMBSTONE:
            return WIDE_TOMBSTONE
        return self.storage.last_number(stream)

    def metadata(self, stream: str) -> Metadata:
        metadata = self._metadata.get(stream)
        if metadata is None:
            metadata = NO_METADATA
            if stream.startswith(META):
                metadata = METASTREAM
            elif (last := self.storage.last_event(META + stream)) and (event := last.event).data_content_type == JSON:
                metadata = parse_metadata(event.data, obeys_overflow=self.version.obeys_overflow)
            self._metadata.put(stream, metadata)
        return metadata

    def settings(self) -> tuple[Acl, Acl]:
        """Return the default rights on user streams and on system streams that `$settings` defines."""
        if self._settings is None:
            is_gone = self.last_number(SETTINGS_STREAM) == WIDE_TOMBSTONE
            last = None if is_gone else self.storage.last_event(SETTINGS_STREAM)
            self._settings = ({}, {}) if last is None else parse_settings(last.event.data)
        return self._settings

    def is_soft_deleted(self, stream: str) -> bool:
        """Return whether `$tb` hides the whole stream, future events included."""
        return self.metadata(stream).truncate_before == self.version.tombstone

    def appends_past_tombstones(self) -> dict[int, str]:
        """Return the hard-deleted streams that accepted an empty append, by its position. Each breaks scavenges."""
        return {mark.position: mark.data.decode() for mark in self.storage.transaction(_PAST_TOMBSTONES)}

    def _has_existed(self, stream: str) -> bool:
        """Return whether the stream has events or metadata."""
        return self.last_number(stream) >= 0 or self.last_number(META + stream) >= 0

    # Writing

    def append(self, stream: str, expected: int, events: Sequence[schema.NewEvent]) -> Written | Refused:
        """Write all events or none. A repeated append is idempotent, as far as `expected` allows."""
        current = self.last_number(stream)
        if not events and expected in (ANY, NO_STREAM) and self.version.empty_appends_ignore_deletes:
            if current == WIDE_TOMBSTONE:
                return self._pass_tombstone(stream)
            if self.is_soft_deleted(stream):
                expected = ANY
        if outcome := self._check(stream, current, expected, [event.event_id for event in events]):
            return outcome
        batch = Batch(self.storage)
        if events:
            self._write(batch, stream, current + 1, events)
        else:
            batch.mark(self._empty_size(stream))
        return self._finish_append(batch, stream, current + 1, len(events))

    def _pass_tombstone(self, stream: str) -> Written:
        """Accept an append without events to a hard-deleted stream, which stays deleted."""
        batch = Batch(self.storage)
        position = batch.mark(self._empty_size(stream), _PAST_TOMBSTONES, stream.encode())
        self._add(batch)
        # No number follows that of a tombstone.
        return Written(WIDE_TOMBSTONE, WIDE_TOMBSTONE, position)

    def append_to_several(
        self, expected: Mapping[str, int], events: Sequence[tuple[str, schema.NewEvent]]
    ) -> WrittenToSeveral | list[Violation]:
        """Write events to their streams, all or none. `expected` has each of these streams, and may have others.

        If every stream has its events already, the append is a retry, and succeeds whatever the other streams are like.
        """
        ids: dict[str, list[bytes]] = {}
        for stream, event in events:
            ids.setdefault(stream, []).append(event.event_id)
        outcomes = {stream: self._check_written(stream, expected[stream], ids[stream]) for stream in ids}
        repeated = {stream: outcome.last for stream, outcome in outcomes.items() if isinstance(outcome, Written)}
        if len(repeated) == len(ids):
            return WrittenToSeveral(repeated, None)
        violations = []
        for stream, state in expected.items():
            holds = outcomes[stream] is None if stream in ids else self._is_in_state(stream, state)
            if not holds:
                violations.append(Violation(stream, state, self._actual_state(stream, state)))
        if self.version.fails_at_partial_repeats and 0 < len(repeated) == len(violations):
            return []
        return violations or self._write_to_several(events)

    def _write_to_several(self, events: Sequence[tuple[str, schema.NewEvent]]) -> WrittenToSeveral:
        batch = Batch(self.storage)
        for stream, new in events:
            last = batch.streams[stream][-1].number if stream in batch.streams else self.last_number(stream)
            event = make_event(stream, last + 1, new, self.now())
            if new.metadata_content_type == UNREADABLE:
                event.metadata_content_type = UNREADABLE
            batch.write(make_record(batch.end, self._size(event), event))
        position = batch.last
        numbers = {stream: (records[0].number, records[-1].number) for stream, records in batch.streams.items()}
        for stream, (first, _) in numbers.items():
            self._revive(batch, stream, first)
        self._add(batch)
        return WrittenToSeveral({stream: last for stream, (_, last) in numbers.items()}, position, batch.records)

    def _check_written(self, stream: str, expected: int, ids: list[bytes]) -> Written | Refused | None:
        """Like `_check`, for one of the streams that an append to several writes to."""
        current = self.last_number(stream)
        if expected not in (SOFT_DELETED, TOMBSTONED):
            return self._check(stream, current, expected, ids)
        if expected == SOFT_DELETED and (outcome := self._check(stream, current, ANY, ids)):
            return outcome
        if expected == SOFT_DELETED and self.is_soft_deleted(stream):
            return None
        return Refused(schema.OperationResult.WrongExpectedVersion, current)

    def _is_in_state(self, stream: str, expected: int) -> bool:
        """Check a stream that is not written to. Deleted streams count as missing too."""
        current = self.last_number(stream)
        if current == WIDE_TOMBSTONE:
            return expected in (NO_STREAM, TOMBSTONED)
        if self.is_soft_deleted(stream):
            return expected in (NO_STREAM, SOFT_DELETED, current)
        return self._has_existed(stream) if expected == STREAM_EXISTS else expected == current

    def _actual_state(self, stream: str, expected: int) -> int:
        """Return the state that a violation reports. Servers mention a soft delete only if the stream had to exist."""
        current = self.last_number(stream)
        if current == WIDE_TOMBSTONE:
            return TOMBSTONED
        return SOFT_DELETED if expected == STREAM_EXISTS and self.is_soft_deleted(stream) else current

    def delete(self, stream: str, expected: int, *, hard: bool) -> Written | Refused:
        """Delete a stream: soft with a metadata event, or with `hard` for ever, with a tombstone.

        Some servers refuse a soft delete of a stream that never existed.
        """
        current = self.last_number(stream)
        if outcome := self._check(stream, current, expected, [self.new_id()]):
            return outcome
        if not (hard or self.version.deletes_missing_streams or self._has_existed(stream)):
            return Refused(schema.OperationResult.WrongExpectedVersion, current)
        batch = Batch(self.storage)
        if hard:
            self._write(batch, stream, WIDE_TOMBSTONE, [self.new_event(DELETED_TYPE, b"", is_json=False)])
        else:
            # This replaces all other metadata: rights and limits are gone too.
            self._write_metadata(batch, stream, dump({"$tb": self.version.tombstone}))
        self._add(batch)
        (record,) = batch.records
        return Written(record.number, record.number, record.position, batch.records)

    def emit(self, events: Sequence[OwnEvent]) -> Sequence[Record]:
        """Write events of the node itself, all or none, each at the end of its stream. Return what was written.

        Events for hard-deleted streams are left out.
        """
        batch = Batch(self.storage)
        for stream, type_, data, metadata, is_json in events:
            last = batch.streams[stream][-1].number if stream in batch.streams else self.last_number(stream)
            if last != WIDE_TOMBSTONE:
                self._write(batch, stream, last + 1, [self.new_event(type_, data, metadata, is_json=is_json)])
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
        if transaction == _PAST_TOMBSTONES:
            return None
        begun = self._begun.get(str(transaction))
        if begun is None and (marks := self.storage.transaction(transaction)):
            begun = schema.TransactionStart.FromString(marks[0].data)
            self._begun.put(str(transaction), begun)
        return begun

    def write(self, transaction: int, stream: str, events: Sequence[schema.NewEvent]) -> None:
        """Add events to a transaction. They get their position and date, but stay invisible."""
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
        current = self.last_number(stream)
        batch = Batch(self.storage)
        # Servers write this record before they check whether the transaction may be committed.
        batch.mark(self._empty_size(stream), commits=False)
        if outcome := self._check(stream, current, begun.expected_version, [event.event_id for event in events]):
            self._add(batch)
            return outcome
        begin = batch.mark(COMMIT_OVERHEAD + self.version.number_size)
        for event, mark in zip(events, marks, strict=True):
            event.event_number = current + 1 + len(batch.records)
            batch.write(make_record(mark.position, self._size(event), event, (begin, batch.end)))
        return self._finish_append(batch, stream, current + 1, len(events))

    def _finish_append(self, batch: Batch, stream: str, first: int, count: int) -> Written:
        """Add the batch, with the metadata that makes a soft-deleted stream visible again."""
        position = batch.last
        self._revive(batch, stream, first)
        self._add(batch)
        return Written(first, first + count - 1, position, batch.records)

    def _revive(self, batch: Batch, stream: str, first: int) -> None:
        """Recreate a soft-deleted stream if the batch has its events from `first` on, or its metadata."""
        if self.is_soft_deleted(stream):
            self._recreate(batch, stream, first)
            if self.on_recreated is not None:
                self.on_recreated(stream, first)
        owner = stream.removeprefix(META)
        if owner != stream and self.is_soft_deleted(owner):
            # New metadata recreates the stream, but its old events stay hidden.
            self._recreate(batch, owner, self.last_number(owner) + 1)

    def begin_epoch(self) -> int:
        """Write the record with which a new master starts, and return its position."""
        batch = Batch(self.storage)
        position = batch.mark(EPOCH_SIZE)
        self._add(batch)
        self.log.epochs.append(position)
        return position

    def _add(self, batch: Batch) -> None:
        self.storage.add(batch)
        for stream, records in batch.streams.items():
            self._recent.add(stream, records[0].number, [record.id for record in records])
        self.follow(batch)

    def follow(self, batch: Batch) -> None:
        """Drop cached metadata that a batch replaces. Replicas call only this, so they remember no event ids."""
        for stream in batch.streams:
            if stream.startswith(META):
                self._metadata.forget(stream.removeprefix(META))
            elif stream == SETTINGS_STREAM:
                self._settings = None

    def _check(self, stream: str, current: int, expected: int, ids: list[bytes]) -> Written | Refused | None:
        """Return None if these events may follow `current`, the earlier result if they are a repeat, or a refusal."""
        if current == WIDE_TOMBSTONE or (expected == STREAM_EXISTS and self.is_soft_deleted(stream)):
            return Refused(schema.OperationResult.StreamDeleted)
        is_accepted = expected == current
        if expected == ANY or (expected == STREAM_EXISTS and self._has_existed(stream)):
            first = self._recent.find(ids[0], stream) if ids else None
            if first is None:
                return None
            last = self._recent.find(ids[-1], stream)
            if last is not None and all(self._recent.has(event_id, stream) for event_id in ids):
                return Written(first, last, -1)
        elif ids and NO_STREAM <= expected < current:
            # A number in the past is right only if exactly these events followed it.
            following = [record.id for record in self.storage.events(stream, expected + 1, expected + len(ids))]
            if following == ids:
                return Written(expected + 1, expected + len(ids), -1)
            is_accepted = expected == NO_STREAM and following[:1] != ids[:1] and self.is_soft_deleted(stream)
        return None if is_accepted else Refused(schema.OperationResult.WrongExpectedVersion, current)

    def _write(self, batch: Batch, stream: str, first: int, events: Iterable[schema.NewEvent]) -> None:
        size = self.version.number_size
        batch.write(*make_records(stream, first, events, created=self.now(), position=batch.end, number_size=size))

    def _size(self, event: schema.EventRecord) -> int:
        size = len(event.data) + len(event.metadata)
        return record_size(event.event_stream_id, event.event_type, size, self.version.number_size)

    def _empty_size(self, stream: str) -> int:
        """Return the size of a record that is no event."""
        return record_size(stream, "", 0, self.version.number_size)

    def _write_metadata(self, batch: Batch, stream: str, data: bytes) -> None:
        last = batch.last_event(META + stream)
        self._write(batch, META + stream, 0 if last is None else last.number + 1, [self.new_event(METADATA_TYPE, data)])

    def _recreate(self, batch: Batch, stream: str, first: int) -> None:
        """Make a soft-deleted stream visible again from event `first` on. Its other metadata stays."""
        metadata = batch.last_event(META + stream)
        # If the metadata is no JSON object, the stream was not hidden, so there is nothing to change.
        if metadata and (data := with_truncate_before(metadata.event.data, first)) is not None:
            self._write_metadata(batch, stream, data)
