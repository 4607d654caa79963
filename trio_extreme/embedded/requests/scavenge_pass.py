"""The work of one scavenge: removing deleted and expired events from the log (docs/internals/protocol.md, 3.11).

Event numbers and positions do not change. The last event of each stream is kept, because it holds the stream's last
number. Unlike the node, servers before 22.10 leave the newest part of their log alone.
"""

from typing import NamedTuple

from trio_extreme.embedded.storage.log import position_after
from trio_extreme.embedded.storage.metadata import META, NO_METADATA, Metadata, parse_metadata, split_metastream
from trio_extreme.embedded.storage.reading import first_visible
from trio_extreme.embedded.storage.records import JSON, WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import Store

_PAGE = 1000
"""Events to examine in one step."""


class _Limits(NamedTuple):
    """A stream's last event number, and the lowest number and the oldest date that are visible."""

    last: int
    lowest: int
    oldest: int
    keeps_transactions: bool


class Scavenge:
    """One pass over the log, which removes all events hidden by `$tb`, `$maxCount`, `$maxAge` or a hard delete.

    With a scavenge `point`, it sees the streams as they were at that event.
    """

    def __init__(self, store: Store, point: Record | None = None) -> None:
        self._store = store
        self._point = point
        self._position = LogPosition(0, 0)
        self._end = store.log.end
        self._hidden: list[Record] = []
        # The first number of each stream after the point, and up to where the log was read for that.
        self._later: dict[str, int] = {}
        self._later_end = None if point is None else position_after(point)
        self.bytes_saved = 0

    def step(self) -> bool:
        """Examine the next page, and return True if it was the last."""
        if not self._note_later_events():
            return False
        storage = self._store.storage
        end = self._end if self._point is None else self._point.commit
        # In the order of the log, because events that were written together are next to each other in the file.
        records = [record for record in storage.forward(self._position, _PAGE, with_data=False) if record.commit < end]
        limits = {stream: self._limits(stream) for stream in {record.stream for record in records}}
        for record in records:
            last, lowest, oldest, keeps_transactions = limits[record.stream]
            is_kept = record.number == last or (keeps_transactions and record.commit != record.position)
            if not is_kept and (record.number < lowest or record.written < oldest):
                self._hidden.append(record)
                self.bytes_saved += record.end - record.position
        is_done = len(records) < _PAGE
        if self._hidden and (is_done or len(self._hidden) >= storage.removes_at_once):
            storage.remove(self._hidden)
            if self._store.version.has_indexes:
                self._store.log.keep_entries(self._hidden)
            self._hidden = []
        if not is_done:
            self._position = position_after(records[-1])
        return is_done

    def _note_later_events(self) -> bool:
        """Read what was written after the point. Return False if the rest is left to the next step."""
        while self._later_end and (records := self._store.storage.forward(self._later_end, _PAGE, with_data=False)):
            for record in records:
                self._later.setdefault(record.stream, record.number)
            self._later_end = position_after(records[-1])
            # Events that came during this pass are read at once, or fast writers could hold it up for ever.
            if len(records) == _PAGE and self._later_end.commit < self._end:
                return False
        return True

    def _limits(self, stream: str) -> _Limits:
        last = self._last_number(stream)
        # A hard delete includes the metastream.
        if WIDE_TOMBSTONE in (last, self._last_number(split_metastream(stream)[1])):
            return _Limits(last, WIDE_TOMBSTONE, 0, keeps_transactions=False)
        metadata = self._metadata(stream)
        now = self._store.now() if self._point is None else self._point.written
        oldest = 0 if metadata.max_age is None else now - metadata.max_age * 1_000_000
        return _Limits(last, first_visible(metadata, last), oldest, keeps_transactions=self._point is not None)

    def _last_number(self, stream: str) -> int:
        following = self._later.get(stream)
        if following is None:
            return self._store.storage.last_number(stream)
        if following != WIDE_TOMBSTONE:
            return following - 1
        last = self._store.storage.last_event(stream)
        return -1 if last is None else last.number

    def _metadata(self, stream: str) -> Metadata:
        if stream.startswith(META) or META + stream not in self._later:
            return self._store.metadata(stream)
        record = self._store.storage.event(META + stream, self._last_number(META + stream))
        if not record or record.event.data_content_type != JSON:
            return NO_METADATA
        return parse_metadata(record.event.data, obeys_overflow=self._store.version.obeys_overflow)
