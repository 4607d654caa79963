"""Events as gRPC sends them."""

from dataclasses import dataclass
from functools import lru_cache
from struct import Struct
from typing import Any
from uuid import UUID

from trio_extreme.embedded.grpc.errors import handler_failed
from trio_extreme.embedded.storage.reading import resolve
from trio_extreme.embedded.storage.records import (
    LINK_TYPE,
    TICKS_OF_1970,
    UNREADABLE,
    Record,
    encode_field,
    encode_varint,
)
from trio_extreme.embedded.storage.store import Store
from trio_extreme.grpc.messages import streams
from trio_extreme.wire.schema import EventRecord

JSON = "application/json"
BINARY = "application/octet-stream"
TICKS_PER_MICROSECOND = 10
MAX_UINT64 = 2**64 - 1

_NO_POSITION = encode_field(4, b"")
_RecordedEvent = streams.ReadResp.ReadEvent.RecordedEvent
# In stored ids, the first three parts are little-endian. gRPC has text, or two big-endian numbers.
_STORED_ID = Struct("<IHH8s")
_PLAIN_ID = Struct(">IHH8s")
_HALVES = Struct(">qq")


def set_uuid(target: Any, stored: bytes, *, structured: bool) -> None:
    """Write a stored id into a `UUID` message: as text, or as the two numbers that some clients ask for."""
    plain = _PLAIN_ID.pack(*_STORED_ID.unpack(stored))
    if structured:
        bits = target.structured
        bits.most_significant_bits, bits.least_significant_bits = _HALVES.unpack(plain)
    else:
        text = plain.hex()
        target.string = f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def decode_uuid(id: Any) -> bytes:
    """Return an id in either form as it is stored. Raises `ValueError` if it is invalid."""
    if id.HasField("structured"):
        bits = id.structured
        plain = _HALVES.pack(bits.most_significant_bits, bits.least_significant_bits)
    else:
        plain = UUID(id.string).bytes
    return _STORED_ID.pack(*_PLAIN_ID.unpack(plain))


def decode_name(identifier: Any) -> str:
    """Return the name in a `StreamIdentifier`. Like servers, replace bytes that are not UTF-8."""
    return str(identifier.stream_name, errors="replace")


@dataclass
class EventEncoder:
    """Encodes events as answers, which both services have alike: `ReadResp`, with a `ReadEvent` in it.

    A read spends most of its time here. So the fields that events share are encoded once, and the pieces are joined,
    which protobuf takes for one message.
    """

    store: Store
    resolves: bool
    structured: bool
    #: True if the events are looked up in a stream's index, which does not know where a transaction was committed.
    reads_stream: bool = False

    def encode(self, record: Record) -> bytes:
        """Return the answer, with the event that a link leads to if links are resolved, whoever may read it."""
        position, commit = record.position, record.commit
        if self.reads_stream and position != commit:
            position = commit = MAX_UINT64
        stored = self._encode_event(record.event, position, commit)
        if not self.resolves or record.type != LINK_TYPE or not (found := resolve(self.store, record)).is_followed:
            return _answer(encode_field(1, stored), commit)
        target, events = found.target, encode_field(2, stored)
        if target is not None:
            events = encode_field(1, self._encode_event(target.event, target.position, target.commit)) + events
        return _answer(events, commit)

    def encode_pushed(self, pushed: Any, retries: int) -> bytes:
        """Return the answer for an event that the node's groups push, which has no position of its own."""
        position = self._position_of(pushed.link if pushed.HasField("link") else pushed.event)
        events = b""
        if pushed.HasField("event"):
            # In a group, servers give an event the position of the link to it.
            events = encode_field(1, self._encode_event(pushed.event, *position))
        if pushed.HasField("link"):
            events += encode_field(2, self._encode_event(pushed.link, *position))
        return _answer(events, position[1], b"\x28" + encode_varint(retries))

    def _position_of(self, event: EventRecord) -> tuple[int, int]:
        """Return the position of a stored event, and that of its commit. The end of a deleted stream has none."""
        record = self.store.storage.event(event.event_stream_id, event.event_number)
        return (0, 0) if record is None else (record.position, record.commit)

    def _encode_event(self, event: EventRecord, position: int, commit: int) -> bytes:
        """Return a `RecordedEvent`. Raises `CallFailed` for an event that servers cannot send."""
        if event.metadata_content_type == UNREADABLE:
            raise handler_failed()
        own = _RecordedEvent()
        set_uuid(own.id, event.event_id, structured=self.structured)
        own.stream_revision = event.event_number
        own.prepare_position = position
        own.commit_position = commit
        own.custom_metadata = event.metadata
        own.data = event.data
        created = event.created - TICKS_OF_1970
        common = _encode_shared(event.event_stream_id, event.event_type, event.data_content_type, created)
        return b"".join((own.SerializeToString(), common))


@lru_cache(1024)
def _encode_shared(stream: str, type: str, content_type: int, created: int) -> bytes:
    """Return the fields that the events of an append have in common."""
    metadata = {"type": type, "created": str(created), "content-type": JSON if content_type == 1 else BINARY}
    fields = _RecordedEvent(stream_identifier={"stream_name": stream.encode()}, metadata=metadata)
    return bytes(fields.SerializeToString())


def _answer(events: bytes, commit: int, retries: bytes = b"") -> bytes:
    position = _NO_POSITION if commit == MAX_UINT64 else b"\x18" + encode_varint(commit)
    return encode_field(1, events + position + retries)
