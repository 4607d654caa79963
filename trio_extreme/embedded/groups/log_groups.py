"""Groups of the whole log, `$all`, which servers have over gRPC only.

Rule 1: for such a group, the number of an event is its position. Each record gets it on its way into the group.
Rule 2: a new event that does not match the filter counts as handled. Only events that were sent hold the checkpoint
back from it, so a group that is loaded again loses those that waited (`checkpoints_unmatched`). If they are sent and
handled before that, the checkpoint moves back to them.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from trio_extreme.embedded.groups.consumers import Message, Pushed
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
        self._matches: Callable[[Record], bool] = lambda record: matches(record) and not _is_own(record)
        # The numbers of the events that were sent (True) or did not match, in that order, from the first unhandled one.
        self._passed: deque[tuple[int, bool]] = deque()
        # The last event before those, and how many there were since the last checkpoint.
        self._last_handled = -1
        self._handled = 0
        super().__init__(settings, streams, clock)

    def take(self, record: Record) -> None:
        if self._matches(record):
            super().take(_number(record))
        elif self._version.checkpoints_unmatched and record.commit >= self.settings.start_from and not _is_own(record):
            self._passed.append((record.commit, False))
            self._store_checkpoint(by_time=False)

    def _push(self, message: Message) -> Pushed:
        pushed = super()._push(message)
        if pushed is Pushed.SENT and not (message.retries or message.is_replayed):
            self._passed.append((message.number, True))
        return pushed

    def _take_checkpoint(self, wanted: int) -> int | None:
        lowest = self._lowest_unhandled()
        while self._passed:
            number, was_sent = self._passed[0]
            if was_sent and lowest is not None and number >= lowest:
                break
            self._passed.popleft()
            self._last_handled = number
            self._handled += 1
        if self._handled < wanted:
            return None
        self._handled = 0
        return self._last_handled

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


def _is_own(record: Record) -> bool:
    return record.stream.startswith(_OWN)


def _number(record: Record) -> Record:
    return record._replace(number=record.commit)
