"""Reading pages of a stream and single events, and following links (docs/internals/protocol.md, 3.4 and 3.5)."""

import re
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from trio_extreme.embedded.storage.log import LogReadError
from trio_extreme.embedded.storage.metadata import Metadata
from trio_extreme.embedded.storage.records import LINK_TYPE, WIDE_TOMBSTONE, Record, Resolved
from trio_extreme.embedded.storage.store import Store
from trio_extreme.wire import schema

EventResult = schema.ReadEventCompleted.ReadEventResult
StreamResult = schema.ReadStreamEventsCompleted.ReadStreamResult
MEMORY = "$mem-"
"""The prefix of streams that servers keep in memory."""
_YEAR_1 = -62_135_596_800
"""In seconds since 1970."""

# Names of streams may contain an @, so only the first one separates (docs/internals/protocol.md, 6, 51). Servers read
# the number as .NET does: with a sign, zeros before it, and white space around it.
_LINK = re.compile(rb"\s*([+-]?[0-9]+)\s*@(.*)", re.DOTALL)


class StreamPage(NamedTuple):
    """A page of a stream, with the other fields of the reply."""

    result: schema.ReadStreamEventsCompleted.ReadStreamResult
    records: Sequence[Record] = ()
    next: int = -1
    last: int = -1
    is_end: bool = True


def check_max_age(store: Store, stream: str) -> None:
    """Raise `LogReadError`, like a server, if the stream's `$maxAge` reaches back before the year 1."""
    age = store.metadata(stream).max_age
    if age is not None and store.now() // 1_000_000 - age < _YEAR_1 and store.last_number(stream) >= 0:
        raise LogReadError("The added or subtracted value results in an un-representable DateTime.")


def read_event(store: Store, stream: str, number: int) -> Record | schema.ReadEventCompleted.ReadEventResult:
    """Return one event by its number (-1 for the last), or the reason why there is none."""
    result, last = _look_up(store, stream)
    if result is not StreamResult.Success:
        return EventResult.NoStream if result is StreamResult.NoStream else EventResult.StreamDeleted
    metadata = store.metadata(stream)
    if number == -1:
        number = last
    if not first_visible(metadata, last) <= number <= last:
        return EventResult.NotFound
    found = _unexpired(store, metadata, stream, number, number)
    return found[0] if found else EventResult.NotFound


def read_forward(store: Store, stream: str, start: int, count: int) -> StreamPage:
    """Return a page from event `start` on, ascending. Fewer events than `count` do not mean the end: see `is_end`."""
    result, last = _look_up(store, stream)
    if result is not StreamResult.Success:
        return StreamPage(result, last=last)
    metadata = store.metadata(stream)
    stop = start + count - 1
    least = first_visible(metadata, last)
    if stop < least:
        # If everything on the page is truncated, `next` skips it. This is not the end of the stream.
        return StreamPage(StreamResult.Success, (), least, last, is_end=False)
    found = _unexpired(store, metadata, stream, max(start, least), stop)
    following = found[-1].number + 1 if found else min(stop, last) + 1
    if not found and metadata.max_age is not None and store.version.skips_expired:
        # Events with lower numbers are older, so servers find the first unexpired one by binary search.
        rest = range(following, last + 1)
        following += bisect_left(rest, 1, key=lambda number: len(_unexpired(store, metadata, stream, number, number)))
        return StreamPage(StreamResult.Success, (), following, last, is_end=following > last)
    return StreamPage(StreamResult.Success, found, following, last, is_end=stop >= last)


def read_backward(store: Store, stream: str, start: int, count: int) -> StreamPage:
    """Return a page from event `start` on, descending. -1 is the last event."""
    result, last = _look_up(store, stream)
    if result is not StreamResult.Success:
        return StreamPage(result, last=last)
    metadata = store.metadata(stream)
    stop = last if start < 0 else start
    least = first_visible(metadata, last)
    if stop < least:
        return StreamPage(StreamResult.Success, (), -1, last)
    begin = max(stop - count + 1, least)
    found = _unexpired(store, metadata, stream, begin, stop)[::-1]
    # Servers also take a gap at the far side of the page for the end, because everything below it has expired.
    is_gap = begin <= last and (not found or found[-1].number != begin)
    is_end = begin == least or is_gap
    return StreamPage(StreamResult.Success, found, -1 if is_end else min(begin - 1, last), last, is_end)


def read_for_client(store: Store, stream: str, start: int, count: int, *, backward: bool) -> StreamPage:
    """Return a page as a client gets it: an append may have come between the last number and the events."""
    page = (read_backward if backward else read_forward)(store, stream, start, count)
    # A read from the end starts at the number that it has looked up, so it finds no later event.
    if store.earlier_last_number is None or start < 0 or not page.records:
        return page
    if page.records[0 if backward else -1].number < page.last:
        return page
    return page._replace(last=store.earlier_last_number(stream, page.last))


def resolve(store: Store, record: Record) -> Resolved:
    """Follow a link. If its target is gone or its data is not `number@stream`, there is only the link."""
    target = link_target(record)
    if target is None:
        is_dead = record.type == LINK_TYPE and not store.version.shows_unreadable_links
        return Resolved(record, is_followed=is_dead)
    found = read_event(store, *target)
    return Resolved(record, is_followed=True, target=found if isinstance(found, Record) else None)


def link_target(record: Record) -> tuple[str, int] | None:
    """Return the stream and number that a link names, or None if this is no link or names nothing."""
    if record.type != LINK_TYPE or not (match := _LINK.fullmatch(record.event.data)):
        return None
    try:
        number, stream = int(match[1]), match[2].decode()
    except ValueError:
        # Too many digits, or no UTF-8.
        return None
    return (stream, number) if -1 <= number <= WIDE_TOMBSTONE else None


def _look_up(store: Store, stream: str) -> tuple[schema.ReadStreamEventsCompleted.ReadStreamResult, int]:
    """Return the result of reading a stream, and its last event number."""
    # Servers accept appends to the name of a stream in memory, but never read them.
    last = -1 if store.version.has_memory_streams and stream.startswith(MEMORY) else store.last_number(stream)
    if last == WIDE_TOMBSTONE:
        return StreamResult.StreamDeleted, last
    is_missing = last < 0 or store.is_soft_deleted(stream) or stream in store.recreating
    return StreamResult.NoStream if is_missing else StreamResult.Success, last


def first_visible(metadata: Metadata, last: int) -> int:
    """Return the lowest event number that `$tb` and `$maxCount` leave visible."""
    least = metadata.truncate_before or 0
    if metadata.max_count is not None:
        least = max(least, last - metadata.max_count + 1)
    return least


def oldest_visible(store: Store, metadata: Metadata) -> int:
    """Return the time of the oldest event that `$maxAge` leaves, in microseconds since 1970."""
    return 0 if metadata.max_age is None else store.now() - metadata.max_age * 1_000_000


def _unexpired(store: Store, metadata: Metadata, stream: str, first: int, last: int) -> Sequence[Record]:
    """Return the events from `first` to `last` that `$maxAge` leaves visible."""
    records = store.storage.events(stream, first, last)
    if metadata.max_age is None:
        return records
    oldest = oldest_visible(store, metadata)
    return [record for record in records if record.written >= oldest]
