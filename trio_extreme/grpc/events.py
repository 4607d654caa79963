"""Events, ids and stream names in gRPC's messages.

Events are views on the messages that they came in, as over TCP. The classes of `event_views.proto` get properties for
the fields that gRPC has in another form, so that only those are converted that somebody looks at.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby, takewhile
from operator import itemgetter
from struct import Struct
from typing import Any

from trio_extreme.errors import ProtocolError
from trio_extreme.grpc.messages import views
from trio_extreme.model.events import JSON_CONTENT, Positioned
from trio_extreme.model.values import Position
from trio_extreme.operations.persistent import GroupColumns
from trio_extreme.wire.commands import PARSE_ERRORS

_TICKS_OF_1970 = 621_355_968_000_000_000
"""`Record.created` counts ticks of 100 ns since the year 1, gRPC since 1970."""

_MAX_DIGITS = 19

# In `id_bytes`, the first three parts of an id are little-endian. gRPC has two big-endian numbers.
_ID_BYTES = Struct("<IHH8s")
_PLAIN_ID = Struct(">IHH8s")
_HALVES = Struct(">qq")

_EVENT_TAG = b"\x0a"
"""The first byte of a `ReadResp` with an event. That of every other kind is higher."""


def name_stream(stream: str) -> dict[str, Any]:
    """Return the field by which a message names a stream."""
    return {"stream_identifier": {"stream_name": stream.encode()}}


def stream_at(stream: str, number: int, otherwise: str) -> dict[str, Any]:
    """Return the fields for a stream and an event number. The option `otherwise` stands for a negative number."""
    where: dict[str, Any] = {otherwise: {}} if number < 0 else {"revision": number}
    return name_stream(stream) | where


def set_id(target: Any, id_bytes: bytes) -> None:
    """Write an id into a `UUID` message."""
    bits = target.structured
    plain = _PLAIN_ID.pack(*_ID_BYTES.unpack(id_bytes))
    bits.most_significant_bits, bits.least_significant_bits = _HALVES.unpack(plain)


def _event_id(record: Any) -> bytes:
    bits = record.id.structured
    return _ID_BYTES.pack(*_PLAIN_ID.unpack(_HALVES.pack(bits.most_significant_bits, bits.least_significant_bits)))


def _created(record: Any) -> int:
    ticks = record.system.get("created", "")
    return _TICKS_OF_1970 + int(ticks) if ticks.isdecimal() and len(ticks) <= _MAX_DIGITS else 0


def _content_type(record: Any) -> int:
    return JSON_CONTENT if record.system.get("content-type") == "application/json" else 0


def _stored(resolved: Any) -> Any:
    """Return the record that is in the stream or log that was read: the link, if there is one."""
    return resolved.link if resolved.HasField("link") else resolved.event


views.Record.event_type = property(lambda record: record.system.get("type", ""))
views.Record.event_stream_id = property(lambda record: str(record.stream_identifier.stream_name, errors="replace"))
views.Record.event_id = property(_event_id)
views.Record.data_content_type = property(_content_type)
views.Record.created = property(_created)
views.Record.created_epoch = 0
views.Resolved.commit_position = property(lambda resolved: _stored(resolved).commit_position)
views.Resolved.prepare_position = property(lambda resolved: _stored(resolved).prepare_position)


def _reduce_view(view: Any) -> tuple[object, ...]:
    return _restore_view, (view.DESCRIPTOR.name, view.SerializeToString())


def _restore_view(name: str, data: bytes) -> object:
    return getattr(views, name).FromString(data)


# pickle finds a class by its module, and these have none.
views.Record.__reduce__ = _reduce_view
views.Resolved.__reduce__ = _reduce_view


def number_of(resolved: Positioned) -> int:
    return int(_stored(resolved).event_number)


def position_of(resolved: Positioned, *, past: bool = False) -> Position:
    record = _stored(resolved)
    return Position(record.commit_position, record.prepare_position, past=past)


def split_events(messages: list[bytes]) -> Iterator[list[bytes] | bytes]:
    """Yield events in a row as one list, and each other `ReadResp` alone, all without decoding them."""
    if messages and min(messages)[:1] == max(messages)[:1] == _EVENT_TAG:
        yield messages
        return
    for tag, group in groupby(messages, itemgetter(slice(1))):
        run = list(group)
        yield from [run] if tag == _EVENT_TAG else run


def decode_events(bodies: Sequence[bytes]) -> tuple[Sequence[Positioned], ProtocolError | None]:
    """Return the events up to the first that cannot be decoded, and the error if there is one."""
    # Joined, they are one message, which is several times faster to parse.
    messages = _parse(b"".join(bodies))
    if len(messages) == len(bodies):
        return messages, None
    readable = takewhile(lambda events: len(events) == 1, map(_parse, bodies))
    return [events[0] for events in readable], ProtocolError("the peer sent an event that cannot be decoded")


def decode_all(bodies: Sequence[bytes]) -> Sequence[Positioned]:
    """Return the events. Raises `ProtocolError`."""
    messages, error = decode_events(bodies)
    if error is not None:
        raise error
    return messages


def has_transaction(bodies: Sequence[bytes]) -> bool:
    """Return whether an event is from an explicit transaction. This makes no call per event, and ignores links."""
    try:
        positions = views.Positions.FromString(b"".join(bodies)).events.event
    except PARSE_ERRORS:
        raise ProtocolError("the peer sent an event that cannot be decoded") from None
    return bool(positions.commit[:] != positions.prepare[:])


def decode_group_events(bodies: Sequence[bytes]) -> GroupColumns:
    """Return the events that a group has pushed. Raises `ProtocolError`."""
    messages: Any = list(decode_all(bodies))
    records = [message.event for message in messages]
    links = [message.link if message.HasField("link") else None for message in messages]
    stored = [record if link is None else link for record, link in zip(records, links, strict=True)]
    numbers = [record.event_number for record in stored]
    retry_counts = [message.retry_count for message in messages]
    return GroupColumns(list(map(_event_id, stored)), numbers, records, links, retry_counts)


def _parse(joined: bytes) -> Sequence[Positioned]:
    try:
        events: Sequence[Positioned] = views.Batch.FromString(joined).events
    except PARSE_ERRORS:
        return ()
    return events
