"""Groups of the whole log, `$all`, which servers have over gRPC only.

Rule: for such a group, the number of an event is its position. Each record gets it on its way into the group.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from typing import Any

from trio_extreme.embedded.groups.consumers import Message
from trio_extreme.embedded.groups.group import Group
from trio_extreme.embedded.groups.streams import GroupStreams
from trio_extreme.embedded.requests.filters import make_predicate
from trio_extreme.embedded.storage.reading import StreamPage, StreamResult
from trio_extreme.embedded.storage.records import LogPosition, Record

_OWN = "$persistentsubscription-$all::"
"""The prefix of these groups' own streams. Delivering their events would cause new checkpoints without end."""


class LogGroup(Group):
    """A group and its consumers. `settings` are `streams.LogSettings`."""

    def __init__(self, settings: Any, streams: GroupStreams, clock: Callable[[], float]) -> None:
        matches = make_predicate(settings.filter)
        self._matches: Callable[[Record], bool] = lambda record: matches(record) and not record.stream.startswith(_OWN)
        # The numbers of its events since the last checkpoint, ascending.
        self._numbers: list[int] = []
        super().__init__(settings, streams, clock)

    def take(self, record: Record) -> None:
        if self._matches(record):
            super().take(_number(record))

    def _add(self, record: Record, *, live: bool = False) -> None:
        self._numbers.append(record.number)
        super()._add(record, live=live)

    def _count(self, number: int) -> int:
        self._numbers = self._numbers[bisect_right(self._numbers, self.last_checkpoint) :]
        return bisect_right(self._numbers, number)

    def _find_checkpoint(self) -> int:
        """Return the position of an event, because the number before a position is none."""
        count = self._count(super()._find_checkpoint())
        return self._numbers[count - 1] if count else self.last_checkpoint

    def _read_page(self, start: int, count: int) -> StreamPage:
        """Return a page of the log. `start` need not be the start of a record."""
        while records := self._store.storage.forward(LogPosition(start, start), count):
            last = records[-1].commit
            if len(records) == count:
                # There may be more events of the last transaction.
                records = [record for record in records if record.commit < last] or records
            start = records[-1].commit + 1
            if chosen := [_number(record) for record in records if self._matches(record)]:
                return StreamPage(StreamResult.Success, chosen, start, is_end=False)
        return StreamPage(StreamResult.Success, (), start)

    def _park(self, message: Message, reason: str) -> None:
        """Write a link to the event, which has the number in its own stream."""
        record, is_followed, _ = message.resolved
        if not is_followed:
            own = record._replace(number=record.event.event_number)
            message = message._replace(resolved=message.resolved._replace(record=own))
        super()._park(message, reason)


def _number(record: Record) -> Record:
    return record._replace(number=record.commit)
