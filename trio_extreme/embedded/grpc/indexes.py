"""Secondary indexes, which clients read as `$all` with a filter whose one prefix is the name of the index.

The node keeps no index: it searches the log, so an event is in its indexes as soon as it is written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from trio_extreme.embedded.grpc.pages import PAGE, LogFollower
from trio_extreme.embedded.storage.log import position_after, position_before
from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.embedded.storage.store import Store
from trio_extreme.grpc.calls import CallFailed, Status

_PREFIX = "$idx-"
_EVERYTHING, _BY_CATEGORY, _BY_TYPE = "$idx-all", "$idx-ce-", "$idx-et-"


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
        type_ = name.removeprefix(_BY_TYPE)
        return lambda record: record.type == type_ and _is_indexed(record)
    raise CallFailed(Status.NOT_FOUND, f"Index '{name}' not found.", exception="index-not-found", index_name=name)


def _is_indexed(record: Record) -> bool:
    """System events and links are in no index. Events of deleted streams stay in theirs."""
    return not (record.stream.startswith("$") or record.type.startswith("$"))


def index_pages(
    store: Store, start: LogPosition, count: int, matches: Callable[[Record], bool], *, backward: bool
) -> Iterator[Sequence[Record]]:
    """Read at most `count` events of an index. `start` may be any number, and its event is included both ways."""
    storage, end = store.storage, LogPosition(store.log.end, store.log.end)
    start = min(start, end)
    if backward:
        # The storage returns events that end before a position, so start from the first event that is not wanted.
        later = storage.forward(LogPosition(start.commit + 1, 0), 1)
        start = position_before(later[0]) if later else end
    read, next_position = (storage.backward, position_before) if backward else (storage.forward, position_after)
    while count and (page := read(start, PAGE)):
        records = [record for record in page if matches(record)][:count]
        count -= len(records)
        start = next_position(page[-1])
        yield records


class IndexFollower(LogFollower):
    """The events of an index. It has no checkpoints, and its progress is its last event, not that of the log."""

    def __init__(
        self, store: Store, start: LogPosition, after: LogPosition | None, matches: Callable[[Record], bool]
    ) -> None:
        super().__init__(store, start, after, matches)
        if after is None and not start.commit:
            self._reached = None

    def new_pages(self) -> Iterator[Sequence[Record | LogPosition]]:
        reached = self._reached
        for page in super().new_pages():
            if page and isinstance(last := page[-1], Record):
                reached = last.commit, last.position
            self._reached = reached
            yield page
