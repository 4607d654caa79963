"""Reading pages of a stream and single events, and following links (docs/protocol.md, 3.4 and 3.5)."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from trio_extreme.embedded.storage.metadata import META, Metadata
from trio_extreme.embedded.storage.records import LINK_TYPE, WIDE_TOMBSTONE, Record, Resolved
from trio_extreme.embedded.storage.store import Store
from trio_extreme.wire import schema

EventResult = schema.ReadEventCompleted.ReadEventResult
StreamResult = schema.ReadStreamEventsCompleted.ReadStreamResult
MEMORY = "$mem-"
"""What the names of streams in memory begin with."""

# Names of streams may contain an @, so only the first one separates (docs/protocol.md, 6, 51). Servers read the number
# as .NET does: with a sign, zeros before it, and white space around it.
_LINK = re.compile(rb"\s*([+-]?[0-9]+)\s*@(.*)", re.DOTALL)


class StreamPage(NamedTuple):
    """A page of a stream, with the other fields of the reply."""

    result: schema.ReadStreamEventsCompleted.ReadStreamResult
    records: Sequence[Record] = ()
    next: int = -1
    last: int = -1
    is_end: bool = True


def read_event(store: Store, stream: str, number: int) -> Record | schema.ReadEventCompleted.ReadEventResult:
    """Return one event by its number (-1 for the last), or the reason why there is none."""
    last = _last_readable(store, stream)
    metadata = store.metadata(stream)
    if last == WIDE_TOMBSTONE:
        return EventResult.StreamDeleted
    if last < 0 or store.is_soft_deleted(stream):
        return EventResult.NoStream
    if number == -1:
        number = last
    if not first_visible(metadata, last) <= number <= last:
        return EventResult.NotFound
    record = store.storage.event(stream, number)
    return record if record is not None and alive(store, metadata, [record]) else EventResult.NotFound


def means_no_metadata(store: Store, stream: str) -> bool:
    """Return whether a missing event is reported as Success without an event: "no metadata set".

    That is meant for `$$x` if x exists. Some servers cut the first two characters off any name that begins with `$`.
    """
    prefix = "$" if store.version.has_loose_metastream_prefix else META
    return stream.startswith(prefix) and store.last_number(stream[2:]) not in (-1, WIDE_TOMBSTONE)


def read_forward(store: Store, stream: str, start: int, count: int) -> StreamPage:
    """Return a page from event `start` on, ascending. Fewer events than `count` do not mean the end: see `is_end`."""
    last = _last_readable(store, stream)
    absent = _absent(store, stream, last)
    if absent is not None:
        return absent
    metadata = store.metadata(stream)
    stop = start + count - 1
    least = first_visible(metadata, last)
    if stop < least:
        # If everything on the page is truncated, `next` skips it. This is not the end of the stream.
        return StreamPage(StreamResult.Success, (), least, last, is_end=False)
    found = alive(store, metadata, store.storage.events(stream, max(start, least), stop))
    following = found[-1].number + 1 if found else min(stop, last) + 1
    if not found and metadata.max_age is not None and store.version.skips_expired:
        following = _first_alive(store, stream, following, last)
        return StreamPage(StreamResult.Success, (), following, last, is_end=following > last)
    return StreamPage(StreamResult.Success, found, following, last, is_end=stop >= last)


def read_backward(store: Store, stream: str, start: int, count: int) -> StreamPage:
    """Return a page from event `start` on, descending. -1 is the last event."""
    last = _last_readable(store, stream)
    absent = _absent(store, stream, last)
    if absent is not None:
        return absent
    metadata = store.metadata(stream)
    stop = last if start < 0 else start
    least = first_visible(metadata, last)
    if stop < least:
        return StreamPage(StreamResult.Success, (), -1, last)
    begin = max(stop - count + 1, least)
    found = alive(store, metadata, store.storage.events(stream, begin, stop))[::-1]
    # Servers also take a gap at the far side of the page for the end, because everything below it has expired.
    is_gap = begin <= last and (not found or found[-1].number != begin)
    is_end = begin == least or is_gap
    return StreamPage(StreamResult.Success, found, -1 if is_end else min(begin - 1, last), last, is_end)


def resolve(store: Store, record: Record) -> Resolved:
    """Follow a link. If its target is gone or its data is not `number@stream`, there is only the link."""
    target = link_target(record)
    if target is None:
        is_dead = record.type == LINK_TYPE and not store.version.shows_unreadable_links
        return Resolved(record, is_followed=is_dead)
    stream, number = target
    found = read_event(store, stream, number)
    return Resolved(record, is_followed=True, target=found if isinstance(found, Record) else None)


def link_target(record: Record) -> tuple[str, int] | None:
    """Return the stream and number that a link names, or None if this is no link or names nothing."""
    if record.type != LINK_TYPE:
        return None
    match = _LINK.fullmatch(record.event.data)
    if match is None:
        return None
    try:
        number, stream = int(match[1]), match[2].decode()
    except ValueError:
        # Too many digits, or no UTF-8.
        return None
    return (stream, number) if -1 <= number <= WIDE_TOMBSTONE else None


def _last_readable(store: Store, stream: str) -> int:
    """Return the last event number, or -1 for the name of a stream in memory: servers store its events unseen."""
    is_hidden = store.version.has_memory_streams and stream.startswith(MEMORY)
    return -1 if is_hidden else store.last_number(stream)


def _absent(store: Store, stream: str, last: int) -> StreamPage | None:
    if last == WIDE_TOMBSTONE:
        return StreamPage(StreamResult.StreamDeleted, last=last)
    if last < 0 or store.is_soft_deleted(stream):
        return StreamPage(StreamResult.NoStream, last=last)
    return None


def first_visible(metadata: Metadata, last: int) -> int:
    """Return the lowest event number that `$tb` and `$maxCount` leave visible."""
    least = metadata.truncate_before or 0
    if metadata.max_count is not None:
        least = max(least, last - metadata.max_count + 1)
    return least


def _first_alive(store: Store, stream: str, first: int, last: int) -> int:
    """Return the lowest number from `first` to `last` that `$maxAge` leaves visible, or `last + 1`.

    Events with lower numbers are older, so servers use a binary search.
    """
    metadata = store.metadata(stream)

    def is_alive(number: int) -> bool:
        return bool(alive(store, metadata, store.storage.events(stream, number, number)))

    return first + bisect_left(range(first, last + 1), x=True, key=is_alive)


def oldest_visible(store: Store, metadata: Metadata) -> int:
    """Return the time of the oldest event that `$maxAge` leaves, in microseconds since 1970."""
    return 0 if metadata.max_age is None else store.now() - metadata.max_age * 1_000_000


def alive(store: Store, metadata: Metadata, records: Sequence[Record]) -> Sequence[Record]:
    """Return the events that `$maxAge` leaves visible."""
    if metadata.max_age is None:
        return records
    oldest = oldest_visible(store, metadata)
    return [record for record in records if record.written >= oldest]
