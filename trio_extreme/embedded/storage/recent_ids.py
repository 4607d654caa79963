"""The ids of recent events (docs/internals/protocol.md, 3.1)."""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple


class _Events(NamedTuple):
    """Events that were written together. One entry for each id would cost more time than writing the event."""

    stream: str
    first: int
    ids: Sequence[bytes]
    #: The bytes that servers need to remember these events.
    size: int


class RecentIds:
    """The ids of recent events and where they are, to recognise a repeated append without an expected version.

    Servers keep about 8 MiB of them, so they recognise a repetition only for a while. So does this class.
    """

    def __init__(self, limit: int = 8 * 1024 * 1024) -> None:
        self._limit = limit
        self._size = 0
        self._by_age: deque[_Events] = deque()
        self._by_id: dict[bytes, _Events] = {}

    def add(self, stream: str, first: int, ids: Sequence[bytes]) -> None:
        """Remember events with numbers from `first` on, and forget the oldest ones beyond the limit."""
        by_id, events = self._by_id, _Events(stream, first, ids, len(ids) * (28 + 2 * len(stream)))
        for event_id in ids:
            by_id.setdefault(event_id, events)
        self._by_age.append(events)
        self._size += events.size
        while self._size > self._limit:
            oldest = self._by_age.popleft()
            self._size -= oldest.size
            for event_id in oldest.ids:
                if by_id.get(event_id) is oldest:
                    del by_id[event_id]

    def has(self, id: bytes, stream: str) -> bool:
        events = self._by_id.get(id)
        return events is not None and events.stream == stream

    def find(self, id: bytes, stream: str) -> int | None:
        """Return the number of an event in this stream, or None if it is not remembered."""
        return self._by_id[id].first + self._by_id[id].ids.index(id) if self.has(id, stream) else None
