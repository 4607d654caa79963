"""Secondary indexes, which clients read as `$all` with a filter whose one prefix is the name of the index.

The node keeps no index: it searches the log, so an event is in its indexes as soon as it is written. Servers keep
the entries of scavenged events; the node takes those from `Log.scavenged`.

Like a server, it selects the entries of a batch by prepare position, takes the first of them in the order of the log,
and sorts those by prepare position. The two orders differ around explicit transactions.
"""

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import chain, groupby, islice, takewhile
from typing import Any

from trio_extreme.embedded.grpc.pages import PAGE, LogFollower
from trio_extreme.embedded.storage.log import position_after, position_before, position_of
from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.embedded.storage.store import Store
from trio_extreme.grpc.calls import CallFailed, Status

_PREFIX = "$idx-"
_EVERYTHING = "$idx-all"
_BY_CATEGORY = "$idx-ce-"
_BY_TYPE = "$idx-et-"
_BATCH = 2000
"""The most entries that a server takes at a time."""
_FLUSH = 50_000
"""A server moves its new entries from memory to a table when it has this many."""


def find_index(options: Any) -> Callable[[Record], bool] | None:
    """Return the test for the events of the index that a read names, or None if it names none. Raises `CallFailed`."""
    expression = options.filter.stream_identifier
    if expression.regex or not any(prefix.startswith(_PREFIX) for prefix in expression.prefix):
        return None
    if len(expression.prefix) > 1:
        text = "Index reads only work with one index name and cannot be combined with stream prefixes or other indexes"
        raise CallFailed(Status.INVALID_ARGUMENT, text)
    (name,) = expression.prefix
    if name == _EVERYTHING:
        return _is_indexed
    if name.startswith(_BY_CATEGORY):
        category = name.removeprefix(_BY_CATEGORY)
        return lambda record: record.stream.partition("-")[0] == category and _is_indexed(record)
    if name.startswith(_BY_TYPE):
        return _TypeIndex(name.removeprefix(_BY_TYPE))
    raise CallFailed(Status.NOT_FOUND, f"Index '{name}' not found.", exception="index-not-found", index_name=name)


@dataclass(frozen=True)
class _TypeIndex:
    """The test for the events of one type. Servers have a separate query for such an index."""

    type: str

    def __call__(self, record: Record) -> bool:
        return record.type == self.type and _is_indexed(record)


def _is_indexed(record: Record) -> bool:
    """System events and links are in no index. Events of deleted streams stay in theirs."""
    return not (record.stream.startswith("$") or record.type.startswith("$"))


def index_pages(
    store: Store, start: LogPosition, count: int, matches: Callable[[Record], bool], *, backward: bool
) -> Iterator[Sequence[Record]]:
    """Read at most `count` events of an index. `start` may be any number, and its event is included both ways."""
    size = min(count, _BATCH)
    if store.version.skips_flushed_entries:
        _flush(store)
    while count and (records := _read_batch(store, start, size, matches, backward=backward)[:count]):
        count -= len(records)
        start = LogPosition(records[-1].commit, records[-1].position + (-1 if backward else 1))
        yield records


def _read_batch(
    store: Store, start: LogPosition, size: int, matches: Callable[[Record], bool], *, backward: bool
) -> list[Record]:
    """Return the events that are left of `size` entries. If none is left, servers take that for the end."""
    if backward:
        commit = _find_last_commit(store, start.prepare)
        earlier = _entries_from(store, LogPosition(commit, commit), matches, backward=True)
        entries = (entry for entry in earlier if entry.position <= start.prepare)
    else:
        later = _entries_from(store, LogPosition(start.prepare, 0), matches, backward=False)
        entries = (entry for entry in later if entry.position >= start.prepare)
    flushed = store.indexes.flushed
    if store.version.skips_flushed_entries and not backward:
        batch = list(islice(takewhile(lambda entry: position_of(entry) < flushed, entries), size))
        memory = _entries_from(store, max(flushed, LogPosition(start.prepare, 0)), matches, backward=False)
        batch += islice((entry for entry in memory if entry.position >= start.prepare), size)
    elif store.version.skips_flushed_entries and isinstance(matches, _TypeIndex):
        batch = list(islice(takewhile(lambda entry: position_of(entry) >= flushed, entries), size))
        oldest = _entries_from(store, LogPosition(0, 0), matches, backward=False)
        table = takewhile(lambda entry: position_of(entry) < flushed, oldest)
        batch += islice((entry for entry in table if entry.position <= start.prepare), size - len(batch))
    else:
        batch = list(islice(entries, size))
    return sorted((entry for entry in batch if entry.field), key=lambda entry: entry.position, reverse=backward)


def _flush(store: Store) -> None:
    """Make up for the flushes that have been due since the last read."""
    entries = _entries_from(store, store.indexes.flushed, _is_indexed, backward=False)
    for entry in islice(entries, _FLUSH - 1, None, _FLUSH):
        store.indexes.flushed = position_after(entry)


def _find_last_commit(store: Store, prepare: int) -> int:
    """Return the position by which all events up to a prepare position were committed."""
    state = store.indexes
    if prepare < store.log.end:
        for entry in _entries_from(store, LogPosition(state.searched, 0), _is_of_transaction, backward=False):
            state.transactions.setdefault(entry.commit, entry.position)
        state.searched = store.log.end
    return max((commit for commit, first in state.transactions.items() if first <= prepare < commit), default=prepare)


def _is_of_transaction(record: Record) -> bool:
    return record.commit != record.position


def _entries_from(
    store: Store, start: LogPosition, matches: Callable[[Record], bool], *, backward: bool
) -> Iterator[Record]:
    """Return entries in the order of the log. The entry of a scavenged event has an empty `field`."""
    gone = store.log.scavenged
    if backward:
        gone = gone[: bisect_right(gone, start, key=position_of)][::-1]
    else:
        gone = gone[bisect_left(gone, start, key=position_of) :]
    left = filter(matches, _events_from(store, start, backward=backward))
    if not gone:
        return left
    entries = merge(left, filter(matches, gone), key=position_of, reverse=backward)
    # An event is in both lists until its removal is on the disk.
    return (next(same) for _, same in groupby(entries, position_of))


def _events_from(store: Store, start: LogPosition, *, backward: bool) -> Iterator[Record]:
    storage = store.storage
    end = LogPosition(store.log.end, store.log.end)
    origin = min(start, end)
    if backward:
        # The storage returns events that end before a position, so start from the first event that is not wanted.
        later = storage.forward(LogPosition(origin.commit, origin.prepare + 1), 1)
        origin = position_before(later[0]) if later else end
    read, next_position = (storage.backward, position_before) if backward else (storage.forward, position_after)
    while page := read(origin, PAGE):
        origin = next_position(page[-1])
        yield from page


class IndexFollower(LogFollower):
    """The events of an index. It has no checkpoints, and its progress is its last event, not that of the log.

    The stored events end at a batch of which none is left. New events come all the same.
    """

    def __init__(
        self, store: Store, start: LogPosition, after: LogPosition | None, matches: Callable[[Record], bool]
    ) -> None:
        super().__init__(store, LogPosition(store.log.end, 0), after, matches)
        first = start if after is None else LogPosition(after.commit, after.prepare + 1)
        self._stored = map(self._without_earlier, index_pages(store, first, sys.maxsize, matches, backward=False))
        if after is None and not start.commit:
            self._reached = None

    def _without_earlier(self, batch: Sequence[Record]) -> list[Record]:
        """Drop each event that is not after the previous one in the log."""
        kept = []
        for record in batch:
            if position_of(record) > self._after:
                kept.append(record)
                self._after = position_of(record)
        return kept

    def new_pages(self) -> Iterator[Sequence[Record | LogPosition]]:
        reached = self._reached
        for page in chain(self._stored, super().new_pages()):
            if page and isinstance(last := page[-1], Record):
                reached = position_of(last)
                self._after = reached
            self._reached = reached
            yield page
