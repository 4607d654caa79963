"""Converts events, ids and stream names between the messages of gRPC and those of the TCP protocol."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Any

from trio_extreme.model.events import JSON_CONTENT
from trio_extreme.wire import schema

_TICKS_OF_1970 = 621_355_968_000_000_000
"""The TCP protocol counts ticks of 100 ns since the year 1, gRPC since 1970."""

# In the TCP protocol, the first three parts of an id are little-endian. gRPC has two big-endian numbers.
_WIRE_ID = Struct("<IHH8s")
_PLAIN_ID = Struct(">IHH8s")
_HALVES = Struct(">qq")


def name_stream(stream: str) -> dict[str, Any]:
    """Return the field by which a gRPC message names a stream."""
    return {"stream_identifier": {"stream_name": stream.encode()}}


def stream_at(stream: str, number: int, otherwise: str) -> dict[str, Any]:
    """Return the fields for a stream and an event number. The option `otherwise` stands for a negative number."""
    return name_stream(stream) | {otherwise: {}} if number < 0 else name_stream(stream) | {"revision": number}


def set_id(target: Any, id_bytes: bytes) -> None:
    """Write an id of the TCP protocol into a `UUID` message."""
    bits = target.structured
    plain = _PLAIN_ID.pack(*_WIRE_ID.unpack(id_bytes))
    bits.most_significant_bits, bits.least_significant_bits = _HALVES.unpack(plain)


def decode_id(id: Any) -> bytes:
    """Return the id in a `UUID` message as the TCP protocol has it."""
    bits = id.structured
    return _WIRE_ID.pack(*_PLAIN_ID.unpack(_HALVES.pack(bits.most_significant_bits, bits.least_significant_bits)))


def fill_resolved(target: schema.ResolvedEvent | schema.ResolvedIndexedEvent, source: Any) -> None:
    """Copy an event and its link."""
    if source.HasField("event"):
        _fill(target.event, source.event)
    if source.HasField("link"):
        _fill(target.link, source.link)


def fill_with_positions(targets: Any, sources: Iterable[Any]) -> None:
    """Add events with their positions in the log, which are those of the links if there are any."""
    add = targets.add
    for source in sources:
        target, record = add(), source.event
        if source.HasField("event"):
            _fill(target.event, record)
        if source.HasField("link"):
            record = source.link
            _fill(target.link, record)
        target.commit_position, target.prepare_position = record.commit_position, record.prepare_position


def _fill(target: schema.EventRecord, source: Any) -> None:
    metadata = source.metadata
    ticks = int(metadata["created"])
    target.event_stream_id = source.stream_identifier.stream_name
    target.event_number = source.stream_revision
    target.event_id = decode_id(source.id)
    target.event_type = metadata["type"]
    target.data_content_type = JSON_CONTENT if metadata["content-type"] == "application/json" else 0
    target.data = source.data
    target.metadata = source.custom_metadata
    target.created = _TICKS_OF_1970 + ticks
    target.created_epoch = ticks // 10_000
