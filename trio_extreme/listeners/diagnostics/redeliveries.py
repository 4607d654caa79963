"""Warns if a persistent subscription redelivers events because their `message_timeout` has expired.

The server does not say why it redelivers an event. But if this consumer has neither nacked the event nor left the
group, a timeout is the only reason left. Servers up to 3.9 do not mark redeliveries, so nothing is logged there.
"""

import logging
from collections import OrderedDict

from trio_extreme.model.events import PersistentEvent
from trio_extreme.net.reminders import Reminder

logger = logging.getLogger("trio_extreme.listeners")

_REMEMBERED = 1000
"""How many events are remembered beyond those in flight. A redelivery follows its timeout within a few events."""


class Redeliveries:
    """The events that one run of a `GroupListener` has received lately."""

    def __init__(self, who: str, in_flight: int, concurrency: int) -> None:
        self._who = who
        self._in_flight = in_flight
        self._concurrency = concurrency
        # For each event, the connection to the group over which it came. Different events can have the same id.
        self._received: OrderedDict[tuple[bytes, str, int], object] = OrderedDict()
        self._reminder: Reminder | None = None

    def note_received(self, event: PersistentEvent) -> None:
        key = event.ack_id_bytes, event.stream, event.checkpoint
        if event.retry_count and self._received.get(key) is event.lease:
            self._warn(event)
        self._received[key] = event.lease
        if len(self._received) > self._in_flight + _REMEMBERED:
            self._received.popitem(last=False)

    def note_returned(self, event: PersistentEvent) -> None:
        """Note that the listener has not acked an event, so that its redelivery is expected."""
        self._received.pop((event.ack_id_bytes, event.stream, event.checkpoint), None)

    def _warn(self, event: PersistentEvent) -> None:
        if self._reminder is not None and not self._reminder.take():
            return
        self._reminder = self._reminder or Reminder()
        logger.warning(
            "%s has received %r again, because the group's message_timeout expired before its ack. That time includes "
            "the wait for a free handler: raise message_timeout, or lower in_flight (%d) towards concurrency (%d)",
            *(self._who, event, self._in_flight, self._concurrency),
        )
