"""Compares single streams of two servers: whether they are deleted, their metadata, and their events."""

from collections import deque
from contextlib import suppress
from datetime import datetime

from trio_extreme.copying.links import Links
from trio_extreme.copying.reading.servers import Source
from trio_extreme.copying.selection import (
    CopiedEvent,
    Selection,
    is_soft_delete,
    metadata_stream_of,
    parse_metadata,
    without_origin,
)
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.writing.metadata import without_truncation
from trio_extreme.copying.writing.placeholders import PLACEHOLDER_TYPE
from trio_extreme.errors import StreamDeleted
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.metadata import SETTINGS
from trio_extreme.model.values import ALL


class Backwards:
    """The events of a stream from its end, one at a time."""

    def __init__(self, side: Source, stream: str) -> None:
        self._pages = side.pages(stream, backwards=True)
        self._events: deque[Event] = deque()

    async def take(self) -> Event | None:
        if not self._events:
            with suppress(StopAsyncIteration):
                self._events.extend(await anext(self._pages))
        return self._events.popleft() if self._events else None


class StreamComparison:
    """Collects the first difference of each stream in `found`."""

    def __init__(self, pair: Pair, selection: Selection) -> None:
        self.found: dict[str, str] = {}
        self._pair = pair
        self._source = pair.source
        self._target = pair.target
        self._selection = selection
        self._links = Links(pair, selection)
        # Events that only the target shows, in streams with `$maxAge`, by their stream, number and id on the source:
        # their number, and the time before which they must have been written there to have expired when copied.
        self._expired: dict[tuple[str, int | None, bytes], tuple[int, datetime]] = {}

    async def compare(self, stream: str) -> None:
        if text := await self._first_difference(stream):
            self.found[stream] = text

    async def find_revived(self) -> None:
        """Report events that had expired before they were copied. Only the source's log still has their times."""
        if not self._expired:
            return
        async for page in self._source.log():
            for event in page:
                number, limit = self._expired.get((event.stream, event.number, event.id_bytes), (0, None))
                if limit is not None and event.created < limit:
                    self.found.setdefault(event.stream, f"event {number} of the target has expired on the source")

    async def _first_difference(self, stream: str) -> str:
        original, is_gone_on_source = await _read_metadata(self._source, stream)
        copy, is_gone_on_target = await _read_metadata(self._target, stream)
        if is_gone_on_source and is_gone_on_target:
            return ""
        if is_gone_on_source or is_gone_on_target:
            return f"it is hard-deleted on the {'source' if is_gone_on_source else 'target'} only"
        if not await self._has_same_metadata(stream, original, copy):
            return "its metadata differs"
        if stream in (SETTINGS, ALL):
            return ""
        return await self._compare_events(stream, original)

    async def _has_same_metadata(self, stream: str, original: Event | None, copy: Event | None) -> bool:
        if stream == SETTINGS:
            return (original and original.data) == (copy and copy.data)
        if is_soft_delete(original):
            # If its events were gone from the source, format 1 had nothing to delete.
            is_deleted = copy is None or is_soft_delete(copy)
            # The stream has these rights again when it comes back.
            return is_deleted and without_truncation(original) == without_truncation(copy)
        if is_soft_delete(copy):
            return original is None
        ours = parse_metadata(original)
        theirs = parse_metadata(copy)
        if without_truncation(original) != without_truncation(copy):
            return False
        wanted = await self._pair.numbers.find_next(stream, ours.truncate_before or 0)
        before = theirs.truncate_before or 0
        if wanted == before:
            # Servers ignore metadata that they cannot read, but programs may not.
            is_unreadable = ours.problem is not None or theirs.problem is not None
            return not is_unreadable or (original and original.data) == (copy and copy.data)
        # A copy raises `$tb` to hide placeholders. The events show whether it hides too much, except future ones.
        last = await self._target.last_number(stream)
        following = 0 if last is None else last + 1
        return before <= following and (wanted <= following or self._selection.leaves_out)

    async def _compare_events(self, stream: str, metadata: Event | None) -> str:
        originals = Backwards(self._source, stream)
        copies = Backwards(self._target, stream)
        numbering = await self._pair.numbers.load(stream, 0)
        is_empty = True
        while event := await originals.take():
            is_empty = False
            wanted = self._selection.convert(event, stream)
            if wanted is None or event.type == PLACEHOLDER_TYPE:
                continue
            found = await self._take_copy(copies, wanted)
            if found is None or found.id_bytes != wanted.id_bytes:
                return await self._describe_missing(stream, event, found, metadata)
            if found.number != numbering.locate(event.number)[0]:
                return f"event {event.number} is event {found.number} on the target"
            if text := await self._compare_content(found, wanted):
                return text
        if extra := await self._take_copy(copies, None):
            return await self._describe_extra(stream, extra, metadata)
        return await self._compare_ends(stream) if is_empty else ""

    async def _take_copy(self, copies: Backwards, wanted: CopiedEvent | None) -> Event | None:
        """Return the next event of the target. On the way back, pass over those that the first copy has left out."""
        while (found := await copies.take()) and self._pair.opposite and self._pair.opposite.leaves_out:
            is_wanted = wanted is not None and found.id_bytes == wanted.id_bytes
            if is_wanted or self._selection.convert(found, found.stream) is not None:
                break
        return found

    async def _describe_missing(self, stream: str, event: Event, found: Event | None, metadata: Event | None) -> str:
        at = await self._pair.numbers.find(stream, event.number)
        if found is not None and at is not None and at < found.number:
            copy = await self._target.event(stream, at)
            if copy is not None and copy.id_bytes == event.id_bytes:
                return f"event {found.number} of the target is not on the source"
        if found is None and self._pair.opposite is not None and parse_metadata(metadata).max_age is not None:
            # On the way back, events expire on the target first, because it has their true times.
            last = await self._target.last_number(stream)
            if at is not None and last is not None and at <= last:
                return ""
        return f"event {event.number} is not on the target"

    async def _describe_extra(self, stream: str, last: Event, metadata: Event | None) -> str:
        """Describe the events that only the target shows, up to `last`."""
        max_age = parse_metadata(metadata).max_age
        first = await self._target.first_event(stream) or last
        if first.type == PLACEHOLDER_TYPE:
            return f"placeholder {first.number} can be read on the target"
        end = await self._source.last_number(stream)
        if max_age is None or end is None or end < last.number:
            return f"event {last.number} of the target is not on the source"
        # Events expire all the time. That is a difference only if it happened before they were copied.
        original = await self._pair.numbers.find_original(stream, first.number)
        self._expired[stream, original, first.id_bytes] = first.number, first.created - max_age
        return ""

    async def _compare_ends(self, stream: str) -> str:
        """Compare the numbers with which two streams continue that show no event."""
        ours = await self._source.last_number(stream)
        theirs = await self._target.last_number(stream)
        if ours is None or self._selection.leaves_out or self._pair.opposite is not None:
            return ""
        following = 0 if theirs is None else theirs + 1
        if following == await self._pair.numbers.find_next(stream, ours + 1):
            return ""
        return f"its next event is {ours + 1} on the source and {following} on the target"

    async def _compare_content(self, found: Event, wanted: CopiedEvent) -> str:
        number = wanted.original.number
        if wanted.type == LINK_TYPE:
            if not await self._links.is_translation(wanted.data, found.data):
                return f"event {number} links to another event on the target"
            wanted.replace_data(found.data)
        is_same = (found.type, found.data, found.is_json) == (wanted.type, wanted.data, wanted.is_json)
        if is_same and _has_same_event_metadata(found.metadata, wanted.metadata):
            return ""
        return f"event {number} has another content on the target"


def _has_same_event_metadata(one: bytes, other: bytes) -> bool:
    """Return whether the metadata is the same, apart from an origin that a copy in either direction has added."""
    if one == other:
        return True
    return without_origin(one) == (other.rstrip() or b"{}") or without_origin(other) == (one.rstrip() or b"{}")


async def _read_metadata(side: Source, stream: str) -> tuple[Event | None, bool]:
    """Return the metadata of a stream, and whether the stream is hard-deleted."""
    try:
        return await side.last_event(metadata_stream_of(stream)), False
    except StreamDeleted:
        return None, True
