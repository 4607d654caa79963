"""The consumers of a group, and the strategies that choose one for each event (docs/internals/protocol.md, 3.10)."""

import json
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from math import ceil
from typing import NamedTuple
from zlib import crc32

from trio_extreme.embedded.groups.timings import Timings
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

_BUCKETS = 1024
_RETRIES_TAG = b"\x10"


class Message(NamedTuple):
    """An event that a group delivers. If it came by a link, it has the link's id and number."""

    resolved: Resolved
    #: The number of earlier deliveries.
    retries: int = 0
    #: True for a replayed parked event. It has its number in the parked stream.
    is_replayed: bool = False

    @property
    def id(self) -> bytes:
        return self.resolved.record.id

    @property
    def number(self) -> int:
        return self.resolved.record.number

    @property
    def event(self) -> Record | None:
        """The event itself, or None for a dead link."""
        record, is_followed, target = self.resolved
        return target if is_followed else record


@dataclass(slots=True, eq=False)
class Consumer:
    """A connection to a group. It gets at most `size` events that it has not acked.

    If two events have the same id, both take room, but an ack frees it only once. Real servers do the same.
    """

    client: Client
    correlation: bytes
    #: The user's name, or empty for an anonymous client.
    login: str
    sends_retry_count: bool
    size: int
    room: int
    #: The events that it has not acked, by id.
    held: dict[bytes, Message] = field(default_factory=dict, repr=False)
    delivered: int = 0
    #: None unless the group has extra statistics.
    timings: Timings | None = None

    def push(self, message: Message) -> bool:
        """Send an event. Return False if there is no room for it."""
        if self.room <= 0:
            return False
        self.room -= 1
        self.delivered += 1
        self.held.setdefault(message.id, message)
        if self.timings is not None:
            self.timings.begin(message.id)
        form = self.client.form
        payload = encode_field(1, encode_indexed(message.resolved, form))
        if self.sends_retry_count and (message.retries or form.zeros):
            payload += _RETRIES_TAG + encode_varint(message.retries)
        self.client.reply(Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED, self.correlation, payload)
        return True

    def release(self, event_id: bytes) -> None:
        """Make room if it has this event."""
        if self.held.pop(event_id, None) is not None:
            self.room += 1
            if self.timings is not None:
                self.timings.end(event_id)

    def measurements(self) -> dict[str, int]:
        """Return its extra statistics, if the group has them."""
        return {} if self.timings is None else self.timings.summarize()


class Pushed(Enum):
    """The result of offering an event to the consumers."""

    SENT = auto()
    #: Its consumer has no room. Others may have some for the next event.
    WAITS = auto()
    #: No consumer has room.
    FULL = auto()


class RoundRobin:
    """Chooses the next consumer that has room. If `sticky`, a consumer keeps its turn until it is full."""

    def __init__(self, *, sticky: bool = False) -> None:
        self._sticky = sticky
        self._consumers: deque[Consumer] = deque()

    def add(self, consumer: Consumer) -> None:
        self._consumers.append(consumer)

    def remove(self, consumer: Consumer) -> None:
        self._consumers.remove(consumer)

    def push(self, message: Message) -> Pushed:
        for _ in range(len(self._consumers)):
            is_sent = self._consumers[0].push(message)
            if not (is_sent and self._sticky):
                self._consumers.rotate(-1)
            if is_sent:
                return Pushed.SENT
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
        """Add a consumer. It takes over the buckets that others have beyond their equal share."""
        self._consumers.append(consumer)
        share = ceil(len(self._pins) / len(self._consumers))
        counts = Counter(self._pins.values())
        for bucket, other in self._pins.items():
            if counts[other] > share:
                counts[other] -= 1
                self._pins[bucket] = consumer

    def remove(self, consumer: Consumer) -> None:
        self._consumers.remove(consumer)
        self._pins = {bucket: other for bucket, other in self._pins.items() if other is not consumer}

    def push(self, message: Message) -> Pushed:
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


def source_correlation(message: Message) -> str:
    """Return `$correlationId` from the event's metadata, falling back to its stream."""
    correlation = None if message.event is None else _find_correlation(message.event.event.metadata)
    return source_stream(message) if correlation is None else correlation


def _find_correlation(metadata: bytes) -> str | None:
    """Return the first `$correlationId` that is a string, at any depth, up to the first end of an object."""
    try:
        document = json.loads(metadata)
    except ValueError, RecursionError:
        return None
    # Depth first, in the order of the text. None stands for the end of an object.
    members: list[tuple[str, object] | None] = [("", document)]
    while members and (member := members.pop()) is not None:
        key, value = member
        if key == "$correlationId" and isinstance(value, str):
            return value
        if isinstance(value, dict):
            members += [None, *reversed(value.items())]
        elif isinstance(value, list):
            members += [("", item) for item in reversed(value)]
    return None


STRATEGIES: dict[str, Callable[[], RoundRobin | Pinned]] = {
    ROUND_ROBIN: RoundRobin,
    DISPATCH_TO_SINGLE: lambda: RoundRobin(sticky=True),
    "Pinned": lambda: Pinned(source_stream),
    "PinnedByCorrelation": lambda: Pinned(source_correlation),
}
"""The strategies by the names that clients use."""
