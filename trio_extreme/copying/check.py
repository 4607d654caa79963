"""`find_differences`: compare two servers, stream by stream."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import insist, last_event, side_by_side
from trio_extreme.copying.numbers import Numbers, find_numbers, is_soft_delete
from trio_extreme.copying.selection import Change, CopiedEvent, Selection, document_of, without_origin
from trio_extreme.errors import StreamDeleted
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.filters import Filter
from trio_extreme.model.metadata import SETTINGS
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
            new = [stream for stream in selection.streams(page) if hash(stream) not in seen]
            seen.update(map(hash, new))
            await side_by_side(comparison.compare, new)
            if len(comparison.differences) >= most:
                break
    return sorted(comparison.differences, key=lambda one: one.stream)[:most]


class _Comparison:
    def __init__(self, source: Connection, target: Connection, selection: Selection, numbers: Numbers) -> None:
        self.differences: list[Difference] = []
        self._source = source
        self._target = target
        self._selection = selection
        self._numbers = numbers

    async def compare(self, stream: str) -> None:
        """Find the first difference in a stream."""
        if text := await insist(partial(self._compare, stream)):
            self.differences.append(Difference(stream, text))

    async def _compare(self, stream: str) -> str:
        documents = []
        for conn in (self._source, self._target):
            with suppress(StreamDeleted):
                documents.append((conn, await last_event(conn, document_of(stream))))
        if len(documents) == 1:
            return f"it is hard-deleted on the {'target' if documents[0][0] is self._source else 'source'} only"
        if not documents:
            return ""
        (_, ours), (_, theirs) = documents
        if is_soft_delete(theirs) if ours is None else is_soft_delete(ours):
            # If its events were gone from the source, there was nothing to delete on the target.
            is_same = theirs is None or is_soft_delete(theirs)
        else:
            wanted = b"" if ours is None else await self._numbers.translate_document(stream, ours)
            is_same = wanted == (b"" if theirs is None else theirs.data)
        if not is_same:
            return "its metadata differs"
        return "" if stream in (SETTINGS, ALL) else await self._compare_events(stream)

    async def _compare_events(self, stream: str) -> str:
        """Compare from the end, because the source may have lost the beginning since it was copied."""
        ours, theirs = (
            conn.read_stream(stream, backwards=True, missing_ok=True, resolve_links=False)
            for conn in (self._source, self._target)
        )
        found = await anext(theirs, None)
        first = None
        async for event in ours:
            first = event.number
            wanted = self._selection.convert(event)
            if wanted is None:
                continue
            if found is None or found.id_bytes != wanted.id_bytes:
                return f"event {event.number} is not on the target"
            if wanted.type == LINK_TYPE:
                wanted.replace_data(await self._numbers.translate_link(wanted.data))
            if not _is_same(found, wanted):
                return f"event {event.number} has another content on the target"
            found = await anext(theirs, None)
        has_beginning = ours.last_number == NO_STREAM if first is None else first == 0
        return f"event {found.number} of the target is not on the source" if found and has_beginning else ""


def _is_same(found: Event, wanted: CopiedEvent) -> bool:
    if (found.type, found.data, found.is_json) != (wanted.type, wanted.data, wanted.is_json):
        return False
    return found.metadata == wanted.metadata or without_origin(found.metadata) == (wanted.metadata.rstrip() or b"{}")
