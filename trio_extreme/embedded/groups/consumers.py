"""The consumers of a group, and the strategies that choose one for each event (docs/protocol.md, 3.10)."""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Callable
from enum import Enum, auto
from math import ceil
from typing import NamedTuple, Protocol
from zlib import crc32

from trio_extreme.embedded.requests.clients import Client
from trio_extreme.embedded.storage.records import (
    LINK_TYPE,
    Record,
    Resolved,
    encode_field,
    encode_indexed,
    encode_varint,
)
from trio_extreme.wire.commands import Command

ROUND_ROBIN, DISPATCH_TO_SINGLE = "RoundRobin", "DispatchToSingle"
PINNED, PINNED_BY_CORRELATION = "Pinned", "PinnedByCorrelation"

_BUCKETS = 1024
_RETRIES_TAG = b"\x10"
_PUSHED = Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED


class Message(NamedTuple):
    """An event that a group delivers. If it came by a link, it has the link's id and number."""

    resolved: Resolved
    #: The number of earlier deliveries.
    retries: int = 0
    #: True for a replayed parked event. It has its number in the parked stream.
    is_replayed: bool = False

    @property
    def id(self) -> bytes:
        """The id that an ack names."""
        return self.resolved.record.id

    @property
    def number(self) -> int:
        """Its number in the group's stream."""
        return self.resolved.record.number

    @property
    def event(self) -> Record | None:
        """The event itself, or None for a dead link."""
        record, is_followed, target = self.resolved
        return target if is_followed else record


class Consumer:
    """A connection to a group. It gets at most `size` events that it has not acked.

    If two events have the same id, both take room, but an ack frees it only once. Real servers do the same.
    """

    __slots__ = ("_sends_retry_count", "client", "correlation", "delivered", "held", "login", "room", "size")

    def __init__(self, client: Client, correlation: bytes, size: int, login: str, *, sends_retry_count: bool) -> None:
        self.client = client
        self.correlation = correlation
        self.size = size
        #: The user's name, or empty for an anonymous client.
        self.login = login
        self.room = size
        #: The events that it has not acked, by id.
        self.held: dict[bytes, Message] = {}
        #: The number of events that it received.
        self.delivered = 0
        self._sends_retry_count = sends_retry_count

    def __repr__(self) -> str:
        return f"<Consumer {self.client!r}: {len(self.held)} events, room for {self.room}>"

    def push(self, message: Message) -> bool:
        """Send an event. Return False if there is no room for it."""
        if self.room <= 0:
            return False
        self.room -= 1
        self.delivered += 1
        self.held.setdefault(message.id, message)
        self.client.reply(_PUSHED, self.correlation, self._encode(message))
        return True

    def release(self, event_id: bytes) -> None:
        """Make room if it has this event."""
        if self.held.pop(event_id, None) is not None:
            self.room += 1

    def _encode(self, message: Message) -> bytes:
        form = self.client.form
        event = encode_field(1, encode_indexed(message.resolved, form))
        if not self._sends_retry_count or not (message.retries or form.zeros):
            return event
        return event + _RETRIES_TAG + encode_varint(message.retries)


class Pushed(Enum):
    """The result of offering an event to the consumers."""

    SENT = auto()
    #: Its consumer has no room. Others may have some for the next event.
    WAITS = auto()
    #: No consumer has room.
    FULL = auto()


class Strategy(Protocol):
    """Chooses the consumer of each event."""

    def add(self, consumer: Consumer) -> None:
        """Add a consumer."""
        ...

    def remove(self, consumer: Consumer) -> None:
        """Remove a consumer."""
        ...

    def push(self, message: Message) -> Pushed:
        """Send an event to the consumer that should get it."""
        ...


class RoundRobin:
    """The next consumer in turn that has room."""

    def __init__(self) -> None:
        self._turn: deque[Consumer] = deque()

    def add(self, consumer: Consumer) -> None:
        """See `Strategy`."""
        self._turn.append(consumer)

    def remove(self, consumer: Consumer) -> None:
        """See `Strategy`."""
        self._turn.remove(consumer)

    def push(self, message: Message) -> Pushed:
        """See `Strategy`."""
        for _ in range(len(self._turn)):
            consumer = self._turn[0]
            self._turn.rotate(-1)
            if consumer.push(message):
                return Pushed.SENT
        return Pushed.FULL


class DispatchToSingle(RoundRobin):
    """The same consumer until it has no room, then the next."""

    def push(self, message: Message) -> Pushed:
        """See `Strategy`."""
        for _ in range(len(self._turn)):
            if self._turn[0].push(message):
                return Pushed.SENT
            self._turn.rotate(-1)
        return Pushed.FULL


class Pinned:
    """Events with the same source go to the same consumer until it leaves, or another one comes.

    Sources are hashed into 1,024 buckets. The hash is not that of real servers. That is visible only in which sources
    share a bucket.
    """

    def __init__(self, source: Callable[[Message], str]) -> None:
        self._source = source
        self._consumers: list[Consumer] = []
        self._pins: dict[int, Consumer] = {}

    def add(self, consumer: Consumer) -> None:
        """See `Strategy`. It takes over the buckets that others have beyond their equal share."""
        self._consumers.append(consumer)
        share = ceil(len(self._pins) / len(self._consumers))
        counts = Counter(self._pins.values())
        for bucket, other in self._pins.items():
            if counts[other] > share:
                counts[other] -= 1
                self._pins[bucket] = consumer

    def remove(self, consumer: Consumer) -> None:
        """See `Strategy`."""
        self._consumers.remove(consumer)
        self._pins = {bucket: other for bucket, other in self._pins.items() if other is not consumer}

    def push(self, message: Message) -> Pushed:
        """See `Strategy`."""
        if all(consumer.room <= 0 for consumer in self._consumers):
            return Pushed.FULL
        bucket = crc32(self._source(message).encode()) % _BUCKETS
        if bucket not in self._pins:
            counts = Counter(self._pins.values())
            self._pins[bucket] = min(self._consumers, key=lambda consumer: counts[consumer])
        return Pushed.SENT if self._pins[bucket].push(message) else Pushed.WAITS


def source_stream(message: Message) -> str:
    """Return the stream that an event comes from. For a link that is dead or not followed, the stream it names."""
    record = message.event or message.resolved.record
    if record.type != LINK_TYPE:
        return record.stream
    _, at, stream = record.event.data.decode("utf-8", "replace").partition("@")
    return stream if at else record.stream


def is_link_with_at(record: Record) -> bool:
    """Return whether this is a link to a stream with an @ in its name."""
    return record.type == LINK_TYPE and record.event.data.count(b"@") > 1


def source_correlation(message: Message) -> str:
    """Return `$correlationId` from the event's metadata, falling back to its stream."""
    if message.event is not None:
        try:
            metadata = json.loads(message.event.event.metadata)
        except (ValueError, RecursionError):
            metadata = None
        correlation = metadata.get("$correlationId") if isinstance(metadata, dict) else None
        if isinstance(correlation, str):
            return correlation
    return source_stream(message)


STRATEGIES: dict[str, Callable[[], Strategy]] = {
    ROUND_ROBIN: RoundRobin,
    DISPATCH_TO_SINGLE: DispatchToSingle,
    PINNED: lambda: Pinned(source_stream),
    PINNED_BY_CORRELATION: lambda: Pinned(source_correlation),
}
"""The strategies by the names that clients use."""
