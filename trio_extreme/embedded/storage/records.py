"""The events in the log. Each is serialized once, when it is written, so a page is a join of byte strings."""

from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from trio_extreme.embedded.storage.encoding import Form, leave_out_zeros
from trio_extreme.wire import schema

WIDE_TOMBSTONE = 2**63 - 1
NARROW_TOMBSTONE = 2**31 - 1
"""The number of a tombstone for clients that do not know 64-bit numbers (docs/internals/protocol.md, 1.3)."""

DELETED_TYPE = "$streamDeleted"
LINK_TYPE = "$>"
METADATA_TYPE = "$metadata"
JSON = 1
"""The content type of JSON. Everything else is binary."""
UNREADABLE = -1
"""The content type of metadata that a server stores, but cannot turn into JSON. Every read of that event fails."""

TICKS_OF_1970 = 621_355_968_000_000_000
_RECORD_OVERHEAD = 82
"""Bytes of a log record besides its texts, its data and its event number, as seen in positions of real servers."""

COMMIT_OVERHEAD = 58
"""Bytes of the record that commits a transaction, besides an event number, as seen there too."""


class LogPosition(NamedTuple):
    """A position as requests and replies have it. Positions are compared as pairs."""

    commit: int
    prepare: int


class Record(NamedTuple):
    """One event in the log. `make_record` creates it."""

    stream: str
    number: int
    id: bytes
    type: str
    #: Microseconds since 1970.
    written: int
    #: The begin and end of its own record: the prepare position.
    position: int
    end: int
    #: The begin and end of the record that commits it. Only in explicit transactions, that is another one.
    commit: int
    commit_end: int
    #: The serialized `EventRecord` as field 1 of a message, with tag and length.
    field: bytes

    def __repr__(self) -> str:
        return f"<Record {self.number}@{self.stream} {self.type} at {self.position}>"

    @property
    def event(self) -> schema.EventRecord:
        """The decoded event. It is decoded each time."""
        return schema.ResolvedIndexedEvent.FromString(self.field).event

    def field_for(self, form: Form) -> bytes:
        """Return `field` in this form. Only the number of a tombstone does not fit into 32 bits."""
        field = self.field
        if self.number == WIDE_TOMBSTONE and not form.wide:
            event = self.event
            event.event_number = NARROW_TOMBSTONE
            field = encode_field(1, event.SerializeToString())
        return field if form.zeros else leave_out_zeros(schema.ResolvedIndexedEvent, field)


class Resolved(NamedTuple):
    """A record in a reply: the event itself, or a link with its target. A dead link has no target."""

    record: Record
    is_followed: bool = False
    target: Record | None = None


def make_record(position: int, size: int, event: schema.EventRecord, commit: tuple[int, int] | None = None) -> Record:
    """Return the record of an event. In a transaction, `commit` is the begin and end of the record that commits it."""
    stream, number, end = event.event_stream_id, event.event_number, position + size
    commit = commit or (position, end)
    written = (event.created - TICKS_OF_1970) // 10
    field = encode_field(1, event.SerializeToString())
    return Record(stream, number, event.event_id, event.event_type, written, position, end, *commit, field)


def make_event(stream: str, number: int, new: schema.NewEvent, created: int) -> schema.EventRecord:
    """Return the message with all fields that servers always send. `created` is in microseconds since 1970.

    One flag says whether data and metadata are JSON. Times are plain ticks: the recorded servers do not set the two
    bits for "UTC" (docs/internals/protocol.md, 2.4).
    """
    content = int(new.data_content_type == JSON)
    return schema.EventRecord(
        event_stream_id=stream,
        event_number=number,
        event_id=new.event_id,
        event_type=new.event_type,
        data_content_type=content,
        metadata_content_type=content,
        data=new.data,
        metadata=new.metadata,
        created=TICKS_OF_1970 + created * 10,
        created_epoch=created // 1000,
    )


def make_records(
    stream: str, first: int, events: Iterable[schema.NewEvent], *, created: int, position: int, number_size: int
) -> list[Record]:
    """Return the records of new events, with numbers from `first` on, one after the other from this position on.

    The result is the same as that of `make_event` and `make_record`, in a fifth of the time. An append spends most of
    its time here. Event ids have 16 bytes.
    """
    name = stream.encode()
    head = encode_field(1, name) + b"\x10"
    tail = b"\x48" + encode_varint(TICKS_OF_1970 + created * 10) + b"\x50" + encode_varint(created // 1000)
    # Most events of an append have few types and sizes. Their common parts are encoded once.
    layouts: dict[tuple[str, int, int, int, int], tuple[int, bytes, bytes, bytes]] = {}
    records = []
    for number, new in enumerate(events, first):
        id_, type_, data, metadata, digits = new.event_id, new.event_type, new.data, new.metadata, encode_varint(number)
        key = type_, new.data_content_type, len(data), len(metadata), len(digits)
        layout = layouts.get(key)
        if layout is None:
            type_name = type_.encode()
            content = b"\x28\x01\x30\x01\x3a" if new.data_content_type == JSON else b"\x28\x00\x30\x00\x3a"
            before_data = encode_field(4, type_name) + content + encode_varint(len(data))
            before_metadata = b"\x42" + encode_varint(len(metadata))
            size = len(data) + len(metadata)
            length = len(head) + len(digits) + 18 + len(before_data) + size + len(before_metadata) + len(tail)
            size += _RECORD_OVERHEAD + number_size + len(name) + len(type_name)
            layout = layouts[key] = size, b"\x0a" + encode_varint(length) + head, before_data, before_metadata
        size, begin, before_data, before_metadata = layout
        field = b"".join((begin, digits, b"\x1a\x10", id_, before_data, data, before_metadata, metadata, tail))
        end = position + size
        records.append(_new_record(Record, (stream, number, id_, type_, created, position, end, position, end, field)))
        position = end
    return records


# `Record(...)` takes twice the time.
_new_record = tuple.__new__


def record_size(stream: str, type: str, data_size: int, number_size: int) -> int:
    """Return how many bytes a record takes in the log."""
    return _RECORD_OVERHEAD + number_size + len(stream.encode()) + len(type.encode()) + data_size


# The first byte of each field that holds bytes. No message here has a field number above 15.
_TAGS = [bytes((number << 3 | 2,)) for number in range(16)]


def encode_field(number: int, body: bytes) -> bytes:
    """Return a message, or bytes, as a field of another message."""
    return _TAGS[number] + encode_varint(len(body)) + body


# Numbers of one and two bytes, which nearly all lengths are, and bytes that others follow.
_VARINTS = [bytes((value,)) if value < 0x80 else bytes((value & 0x7F | 0x80, value >> 7)) for value in range(2048)]  # noqa: PLR2004 - seven bits a byte
_LOWEST = [bytes((value | 0x80,)) for value in range(0x80)]


def encode_varint(value: int) -> bytes:
    """Encode a number from 0 up as protobuf does."""
    low = b""
    while value >= len(_VARINTS):
        low += _LOWEST[value & 0x7F]
        value >>= 7
    return low + _VARINTS[value]


@lru_cache(4096)
def _begin_event(size: int) -> bytes:
    return b"\x0a" + encode_varint(size)


def encode_stored(records: Iterable[Record]) -> Iterable[bytes]:
    """Return the events of a stream's page in pieces, if no link is followed and every number and zero is written.

    This is `encode_field(1, encode_indexed(...))` for each event. Without a loop in Python, it is three times as fast.
    """
    fields = [record.field for record in records]
    pieces = fields * 2
    pieces[::2] = map(_begin_event, map(len, fields))
    pieces[1::2] = fields
    return pieces


def encode_indexed(resolved: Resolved, form: Form) -> bytes:
    """Return a `ResolvedIndexedEvent`, as in the page of a stream. For a dead link, it has no event."""
    record, is_followed, target = resolved
    if not is_followed:
        return record.field_for(form)
    # The same message as another field: only the first byte differs.
    return (b"" if target is None else target.field_for(form)) + b"\x12" + record.field_for(form)[1:]


def encode_resolved(resolved: Resolved, form: Form) -> bytes:
    """Return a `ResolvedEvent`, as in pages of the log and in subscriptions, with the record's own position."""
    record = resolved.record
    commit = encode_varint(record.commit)
    prepare = commit if record.position == record.commit else encode_varint(record.position)
    return b"".join((encode_indexed(resolved, form), b"\x18", commit, b"\x20", prepare))
