"""The buffer of a group's consumer: events that no task has taken yet, and acks and naks that wait to be sent.

Rule 1: everything belongs to one confirmed connection to the group, the `GroupConnection`. When that ends, the server
delivers the events again, to us or to others. So nothing of it is handed out any more, and no ack of it is sent.
Rule 2: nothing more is sent about a delivery after its nak: an ack would count for the next delivery, which nobody has
handled yet.
Rule 3: work that can be done for a list of events is not done for each, and an event object is created when somebody
is about to look at it. So neither the processor's cache nor Python's garbage collector ever sees many of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from operator import length_hint
from typing import Any

import trio

from trio_extreme.errors import ProtocolError, StreamDeleted, TrioExtremeError
from trio_extreme.model.events import PersistentEvent
from trio_extreme.model.notices import Notice, Reconnected
from trio_extreme.operations.persistent import GroupEvents, UnsentAcks, parse_group_events
from trio_extreme.operations.subscribing import TOMBSTONE_NUMBERS, is_tombstone
from trio_extreme.wire import schema
from trio_extreme.wire.commands import PARSE_ERRORS, Command
from trio_extreme.wire.framing import FrameBatch, encode_frame

_PUSHED = int(Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED)
_NOTHING = GroupEvents(None, (), (), (), (), ())
_LEAST_TOMBSTONE = min(TOMBSTONE_NUMBERS)


class GroupConnection:
    """One confirmed connection to a group: the events that came through it, and the acks and naks to send."""

    __slots__ = ("_correlation", "_credentials", "_max_events", "held", "nacked", "sent", "subscription", "unsent")

    def __init__(
        self, subscription: object, correlation: bytes, subscription_id: str, credentials: bytes, max_events: int
    ) -> None:
        #: The same object for all connections of one subscription.
        self.subscription = subscription
        # Acks are sent with the correlation id and the credentials of the request that was confirmed.
        self._correlation = correlation
        self._credentials = credentials
        self._max_events = max_events
        #: The events that were decoded, and neither acked nor nacked since. Each delivery of an event has a bytes
        #: object of its own for its id; the values are those of the latest deliveries.
        self.held: dict[bytes, bytes] = {}
        #: The deliveries that were nacked, in the same form.
        self.nacked: dict[bytes, bytes] = {}
        self.unsent = UnsentAcks(subscription_id)
        #: Tasks that wait until the unsent acks are sent.
        self.sent = trio.lowlevel.ParkingLot()

    def frames(self) -> list[bytes]:
        """Return the frames of all acks and naks that are unsent, and forget these."""
        messages = self.unsent.take()
        self.sent.unpark_all()
        return [encode_frame(command, self._correlation, payload, self._credentials) for command, payload in messages]

    def settle(self, ack_id: bytes, *, handled: bool) -> bool:
        """Note an ack or a nak of a delivery. Return False if it must not be sent."""
        if self.nacked.get(ack_id) is ack_id or self.held.pop(ack_id, None) is None:
            return False
        if not handled:
            _add(self.nacked, [ack_id], self._max_events)
        return True

    def hold(self, ids: Sequence[bytes]) -> None:
        """Note that these events are about to be taken."""
        _add(self.held, ids, self._max_events)


def _add(deliveries: dict[bytes, bytes], ids: Sequence[bytes], limit: int) -> None:
    """Add deliveries, and forget the oldest above the limit: the server has stopped waiting for them long ago."""
    deliveries.update(zip(ids, ids, strict=True))
    while len(deliveries) > limit:
        del deliveries[next(iter(deliveries))]


class PersistentBuffer:
    """The events of a group that no task has taken yet.

    The session's reader puts frames in, and never waits. A task that takes events decodes them, many at a time.
    `explain` returns the error for a frame that is no event, which ends the subscription after the events before it.
    """

    def __init__(
        self,
        stream: str,
        max_events: int,
        max_bytes: int,
        credentials: bytes,
        *,
        on_overflow: Callable[[], None],
        explain: Callable[[int, bytes], TrioExtremeError],
    ) -> None:
        self._stream = stream
        self.max_events = max_events
        self._max_bytes = max_bytes
        self._credentials = credentials
        self._on_overflow = on_overflow
        self._explain = explain
        self._waiting = trio.lowlevel.ParkingLot()
        #: Recognises the events of this subscription. Events can outlive it, and must not keep more than this alive.
        self.identity = object()
        #: None while there is no connection to the group: then no event can be taken.
        self.connection: GroupConnection | None = None
        #: The error that the subscription has ended with.
        self.error: TrioExtremeError | None = None
        #: Nothing is taken in until the subscription connects again.
        self.shut = False
        self.notices: deque[Notice] = deque()
        #: The number of acks and naks that came too late.
        self.ignored = 0

        # The frames that are not decoded yet, and the error that follows them.
        self._bodies: list[bytes] = []
        self._size = 0
        self._ending: TrioExtremeError | None = None
        # The events that were decoded last, with the sizes of their frames.
        self._ready = _NOTHING
        self._ready_sizes: list[int] = []
        #: The decoded events that are still buffered. `_marks` has as many items.
        self.ready_events: Iterator[PersistentEvent]
        self._marks: Iterator[bytes]
        self.ready_events, self._marks = _NOTHING.handing_out()

    @property
    def events(self) -> int:
        """The number of buffered events."""
        return len(self._bodies) + length_hint(self._marks)

    @property
    def size(self) -> int:
        """The number of their bytes."""
        return self._size + sum(self._ready_sizes[len(self._ready) - length_hint(self._marks) :])

    def taken(self) -> list[bytes]:
        """Return the ids of the deliveries that tasks have taken, and neither acked nor nacked."""
        if self.connection is None:
            return []
        ready = set(self._ready_ids())
        return [delivery for delivery in self.connection.held.values() if delivery not in ready]

    def find_taken(self, ack_id: bytes) -> bytes | None:
        """Return the id of this event's delivery that a task is handling, or None."""
        if self.connection is None or ack_id in self._ready_ids():
            return None
        return self.connection.held.get(ack_id)

    def _ready_ids(self) -> Sequence[bytes]:
        return self._ready.ids[len(self._ready) - length_hint(self._marks) :]

    # --- called by the session's reader

    def opened(self, run: FrameBatch, *, again: bool) -> None:
        """Start with a new connection, which the group has confirmed."""
        try:
            confirmed = schema.PersistentSubscriptionConfirmation.FromString(run[3][0])
        except PARSE_ERRORS:
            # The task that waits for the confirmation finds the same error, and ends the session.
            return
        self.connection = GroupConnection(
            self.identity, run[2], confirmed.subscription_id, self._credentials, self.max_events
        )
        if again and not self.notices:
            self.notices.append(Reconnected(gap_possible=False))
        self.wake()

    def put(self, run: FrameBatch) -> None:
        """Buffer pushed frames. Everything after a frame that is no event is dropped."""
        if self.shut or self.error is not None or self._ending is not None:
            return
        command, _, _, bodies = run
        self._waiting.unpark(count=len(bodies))
        if command != _PUSHED:
            self._ending = self._explain(command, bodies[0])
            return
        self._bodies += bodies
        self._size += sum(map(len, bodies))
        if self._is_full():
            # The group may have delivered the same events again and again. The latest copy of each is enough.
            events = parse_group_events(self.connection, self._bodies)
            if events is not None:
                self._bodies = [self._bodies[index] for index in _latest_deliveries(events)]
                self._size = sum(map(len, self._bodies))
            if self._is_full():
                self._on_overflow()

    def _is_full(self) -> bool:
        # A single event is accepted at any size. Otherwise it could never be delivered.
        return self.events > self.max_events or (self._size > self._max_bytes and self.events > 1)

    def interrupted(self) -> None:
        """Drop everything: the connection to the group has ended."""
        if self.connection is not None:
            self.ignored += self.connection.unsent.count
            self.connection.unsent.clear()
        self.close()

    def end(self, error: TrioExtremeError) -> None:
        """End the subscription with this error. Later ones are ignored."""
        if self.error is None:
            self.error = error
            self.close()
            self.wake()

    def close(self) -> None:
        """Drop all buffered events. Acks that are unsent are still sent if the session lives."""
        if self.connection is not None:
            # These tasks wait only to limit the number of unsent acks.
            self.connection.sent.unpark_all()
            self.connection = None
        self._bodies = []
        self._size = 0
        self._ending = None
        self._set_ready(_NOTHING, [])

    # --- called by consumers

    def wake(self) -> None:
        """Let all tasks that wait look again."""
        self._waiting.unpark_all()

    async def wait(self) -> None:
        """Wait until something has changed."""
        await self._waiting.park()

    def fill(self, limit: int) -> bool:
        """Return whether events are ready, after decoding up to `limit` if there were none.

        Raises the error that follows the last event.
        """
        if self._bodies and self.connection is not None and not length_hint(self._marks):
            self._decode(self.connection, limit)
        if length_hint(self._marks):
            return True
        if self._ending is not None:
            raise self._ending
        return False

    def take(self) -> GroupEvents:
        """Take all events that are ready."""
        events = self._ready[len(self._ready) - length_hint(self._marks) :]
        self._set_ready(_NOTHING, [])
        return events

    def _decode(self, connection: GroupConnection, limit: int) -> None:
        bodies = self._bodies[:limit]
        del self._bodies[:limit]
        sizes = list(map(len, bodies))
        self._size -= sum(sizes)
        events = parse_group_events(connection, bodies)
        if events is None:
            self._end_here(ProtocolError("a pushed frame is no PersistentSubscriptionStreamEventAppeared"))
            return
        if max(events.numbers) >= _LEAST_TOMBSTONE:
            for index, event in enumerate(events):
                if is_tombstone(event.number, event.type) and event.stream == self._stream:
                    # It is not acked, so that each consumer of the group finds out.
                    self._end_here(StreamDeleted(self._stream))
                    events, sizes = events[:index], sizes[:index]
                    break
        if len(events.by_id) < len(events):
            latest = _latest_deliveries(events)
            events, sizes = events.at(latest), [sizes[index] for index in latest]
        connection.hold(events.ids)
        self._set_ready(events, sizes)

    def _end_here(self, error: TrioExtremeError) -> None:
        self._bodies = []
        self._size = 0
        self._ending = error

    def _set_ready(self, events: GroupEvents, sizes: list[int]) -> None:
        self._ready, self._ready_sizes = events, sizes
        self.ready_events, self._marks = events.handing_out()

    # --- the fast ways to ack

    def ack(self, event: Any) -> bool:
        """Ack one event if others wait to be acked with it. Return False, and change nothing, in all other cases."""
        connection = self.connection
        if connection is None or event.__class__ is not PersistentEvent or event.lease is not connection:
            return False
        ack_id, acks = event.ack_id_bytes, connection.unsent.acks
        if not acks or ack_id in connection.nacked or connection.held.pop(ack_id, None) is None:
            return False
        acks.append(ack_id)
        return True

    def settle_all(self, events: GroupEvents) -> bool:
        """Note an ack of a whole list. Return False, and change nothing, if some of it was acked or nacked before."""
        connection = self.connection
        if connection is None or events.lease is not connection or len(events.by_id) < len(events):
            return False
        ids, held = events.by_id.keys(), connection.held
        if not held.keys() >= ids or not connection.nacked.keys().isdisjoint(ids):
            return False
        for ack_id in ids:
            del held[ack_id]
        return True


def _latest_deliveries(events: GroupEvents) -> list[int]:
    """Return the indexes of the events without those that were delivered again later.

    An id alone does not identify an event: a stream can have two events with the same one.
    """
    keys = zip(events.ids, events.numbers, strict=True)
    return list({key: index for index, key in enumerate(keys)}.values())
