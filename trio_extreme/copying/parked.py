"""Copies the parked events of a group on a projected stream.

They may be links into that stream, whose numbers are known only after the target's projection has run. So they are not
copied with the log. At each cut-over the target gets the source's list anew, unless it has parked or replayed events
itself since the last one. The metadata of the list says where the copied links end.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from trio_extreme.copying.calls import last_number, retry
from trio_extreme.copying.links import encode_link, parse_link
from trio_extreme.copying.pair import Pair
from trio_extreme.copying.positions import Positions
from trio_extreme.copying.selection import is_soft_delete, parse_metadata
from trio_extreme.copying.servers import Source
from trio_extreme.errors import WrongExpectedVersion
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.metadata import StreamMetadata, metastream
from trio_extreme.model.values import NO_STREAM

_END = "copiedUpTo"
_BATCH = 500


async def copy_parked(pair: Pair, stream: str) -> None:
    """Give the target the parked events of the source. Raises `CheckpointError` if its projection is behind."""
    while await needs_parked(pair, stream):
        conn = pair.target.conn
        links = await translate_parked(pair, stream)
        current = await pair.target.last_event(metastream(stream))
        last = await last_number(conn, stream)
        if await has_parked(pair.target, stream, links):
            return
        metadata = StreamMetadata(truncate_before=last + 1, custom={_END: last + len(links)})
        with suppress(WrongExpectedVersion):
            await retry(conn.set_metadata, stream, metadata, expected=NO_STREAM if current is None else current.number)
            for start in range(0, len(links), _BATCH):
                await retry(conn.append, stream, links[start : start + _BATCH], expected=last + start)


async def needs_parked(pair: Pair, stream: str) -> bool:
    """Return whether the source's list is the one that counts."""
    if pair.opposite is not None:
        return await _has_own_changes(pair.source, stream)
    if any(entry.began_in_format_1 for entry in pair.entries):
        # Format 1 copied the links as they were.
        originals = {link.id for link in await _read_parked(pair.source, stream)}
        if not originals.isdisjoint(link.id for link in await _read_parked(pair.target, stream)):
            return True
    return not await _has_own_changes(pair.target, stream)


async def _has_own_changes(side: Source, stream: str) -> bool:
    """Return whether a server has parked or replayed events since a copy wrote the list."""
    event, last = await side.last_event(metastream(stream)), await side.last_number(stream)
    if is_soft_delete(event) or last is None:
        return False
    end = parse_metadata(event).custom.get(_END)
    return not isinstance(end, int) or last > end


async def has_parked(side: Source, stream: str, links: Sequence[NewEvent]) -> bool:
    """Return whether a side has exactly these parked links."""
    found = await _read_parked(side, stream)
    return [(link.id, link.data) for link in found] == [(link.id, link.data) for link in links]


async def _read_parked(side: Source, stream: str) -> Sequence[Event]:
    return [link async for page in side.pages(stream) for link in page]


async def translate_parked(pair: Pair, stream: str) -> list[NewEvent]:
    """Return the source's parked links as the target needs them."""
    positions = Positions(pair)
    parked = [(link, parse_link(link.data)) for link in await _read_parked(pair.source, stream)]
    subjects = {subject for _, subject in parked if subject is not None}
    found: dict[tuple[str, int], int | None] = {}
    for name in {name for name, _ in subjects if name.startswith("$")}:
        numbers = [number for other, number in subjects if other == name]
        found |= {(name, number): at for number, at in (await positions.of_links(name, numbers)).items()}
    for name, number in subjects:
        if not name.startswith("$"):
            found[name, number] = await pair.numbers.find(name, number)
    links = []
    for link, subject in parked:
        data = link.data if subject is None else encode_link(subject[0], found.get(subject))
        links.append(NewEvent(link.type, data, link.metadata, id=link.id, is_json=link.is_json))
    return links
