"""`find_differences`: compare two servers, stream by stream."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import last_event, retry, run_concurrently
from trio_extreme.copying.links import Links
from trio_extreme.copying.numbers import Numbers, find_numbers, is_soft_delete
from trio_extreme.copying.selection import Change, CopiedEvent, Selection, metadata_stream_of, without_origin
from trio_extreme.errors import StreamDeleted
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.filters import Filter
from trio_extreme.model.metadata import SETTINGS, stream_of
from trio_extreme.model.values import ALL, NO_STREAM


@dataclass(frozen=True, slots=True)
class Difference:
    """Something that a stream has on one server and not on the other."""

    stream: str
    text: str

    def __str__(self) -> str:
        return f"stream {self.stream!r}: {self.text}"


async def find_differences(
    source: Connection,
    target: Connection,
    *,
    filter: Filter | None = None,
    change: Change | None = None,
    most: int = 1000,
) -> list[Difference]:
    """Compare all streams that a copy includes, and return the first difference of each, at most this many.

    `filter` and `change` are those of the copy. Both servers must be at rest, because what is written meanwhile may
    count as a difference. If the source has lost the beginning of a stream, the target may still have it.
    """
    selection = Selection(filter, change, origin=False)
    comparison = _Comparison(source, target, selection, await find_numbers(source, target))
    # Hashes, because the names of a million streams would take twice the memory.
    seen: set[int] = set()
    for conn in (source, target):
        async for page in conn.read_all().pages():
            streams = set(map(stream_of, {event.stream for event in page}))
            new = [stream for stream in streams if hash(stream) not in seen and selection.includes(stream)]
            seen.update(map(hash, new))
            await run_concurrently(comparison.compare, new)
            if len(comparison.differences) >= most:
                break
    return sorted(comparison.differences, key=lambda one: one.stream)[:most]


@dataclass
class _Comparison:
    source: Connection
    target: Connection
    selection: Selection
    numbers: Numbers
    differences: list[Difference] = field(default_factory=list)

    async def compare(self, stream: str) -> None:
        if text := await retry(self._first_difference, stream):
            self.differences.append(Difference(stream, text))

    async def _first_difference(self, stream: str) -> str:
        metadata = {}
        for side, conn in (("source", self.source), ("target", self.target)):
            with suppress(StreamDeleted):
                metadata[side] = await last_event(conn, metadata_stream_of(stream))
        if len(metadata) == 1:
            return f"it is hard-deleted on the {'target' if 'source' in metadata else 'source'} only"
        if not metadata:
            return ""
        original, copy = metadata.values()
        if is_soft_delete(copy) if original is None else is_soft_delete(original):
            # If its events were gone from the source, there was nothing to delete on the target.
            is_same = copy is None or is_soft_delete(copy)
        else:
            wanted = b"" if original is None else await self.numbers.translate_metadata(stream, original)
            is_same = wanted == (b"" if copy is None else copy.data)
        if not is_same:
            return "its metadata differs"
        return "" if stream in (SETTINGS, ALL) else await self._compare_events(stream)

    async def _compare_events(self, stream: str) -> str:
        """Compare from the end, because the source may have lost the beginning since it was copied."""
        original, copy = (
            conn.read_stream(stream, backwards=True, missing_ok=True, resolve_links=False)
            for conn in (self.source, self.target)
        )
        found = await anext(copy, None)
        first = None
        links = Links(self.source, self.target, self.numbers, self.selection)
        async for event in original:
            first = event.number
            wanted = self.selection.convert(event)
            if wanted is None:
                continue
            if found is None or found.id_bytes != wanted.id_bytes:
                return f"event {event.number} is not on the target"
            if wanted.type == LINK_TYPE:
                if not await links.is_translation(wanted.data, found.data):
                    return f"event {event.number} links to another event on the target"
                wanted.replace_data(found.data)
            if not _is_same(found, wanted):
                return f"event {event.number} has another content on the target"
            found = await anext(copy, None)
        has_beginning = original.last_number == NO_STREAM if first is None else first == 0
        return f"event {found.number} of the target is not on the source" if found and has_beginning else ""


def _is_same(found: Event, wanted: CopiedEvent) -> bool:
    if (found.type, found.data, found.is_json) != (wanted.type, wanted.data, wanted.is_json):
        return False
    return found.metadata == wanted.metadata or without_origin(found.metadata) == (wanted.metadata.rstrip() or b"{}")
