"""Remembers to which partition each of a stream's recent events belongs, whichever replica owns it.

A partition that changes its owner continues from its row, and the stream may have hidden the next events by then.
Only a replica that has read those events can tell that they were not this partition's.
"""

from trio_extreme.reading.event_refs import EventRef

_REMEMBERED = 1_000_000
"""The number of events. Each takes one byte."""


class RecentEvents:
    """The partitions of consecutive events in one layout, as one server has sent them."""

    def __init__(self) -> None:
        #: The last of these events.
        self.last: EventRef | None = None
        self._partitions = bytearray()
        self._first = 0
        self._server: int | None = None

    def add(self, partitions: bytes, last: EventRef, server: int) -> None:
        """Note the partitions of consecutive events that end with `last`."""
        first = last.checkpoint + 1 - len(partitions)
        known = self._first + len(self._partitions) - first
        if known < 0 or server != self._server:
            self._partitions = bytearray(partitions)
            self._first = first
            self._server = server
            self.last = last
        elif known < len(partitions):
            self._partitions += partitions[known:]
            self.last = last
        if (surplus := len(self._partitions) - _REMEMBERED) > 0:
            del self._partitions[:surplus]
            self._first += surplus

    def skip_foreign(self, number: int, checkpoint: int, server: int) -> int:
        """Return the furthest checkpoint up to which a partition is known to have no event after this one."""
        start = checkpoint + 1 - self._first
        # Another server may have been restored, and have other events with these numbers.
        if server != self._server or not 0 <= start < len(self._partitions):
            return checkpoint
        index = self._partitions.find(number, start)
        return self._first + (len(self._partitions) if index < 0 else index) - 1
