"""Finds copied links that lead to other events on the target, because a projection has written their stream again."""

from trio_extreme.copying.links import follow_link, parse_link
from trio_extreme.copying.projections.emitted import is_emitted, read_tag
from trio_extreme.copying.reading.servers import Source
from trio_extreme.copying.state.pair import Pair
from trio_extreme.model.events import LINK_TYPE, Event


async def has_wrong_link(pair: Pair, stream: str, linked: str) -> bool:
    """Return whether a link of `stream` leads to an event of `linked` on the source, and not to it on the target."""
    async for page in pair.source.pages(stream):
        for link in page:
            subject = parse_link(link.data) if link.type == LINK_TYPE else None
            if subject is not None and subject[0] == linked:
                ours = await _resolve(pair.source, subject)
                if ours is not None and not _is_same(ours, await _resolve(pair.target, subject)):
                    return True
    return False


async def _resolve(side: Source, subject: tuple[str, int]) -> Event | None:
    """Return the event with this stream and number. A projection's stream may hold a further link there."""
    event = await side.event(*subject)
    return None if event is None else await follow_link(side, event)


def _is_same(ours: Event, theirs: Event | None) -> bool:
    if theirs is None or ours.type != theirs.type:
        return False
    if not is_emitted(ours):
        return ours.id_bytes == theirs.id_bytes
    # Data may hold the time, and a cause that was emitted too has a new id.
    return ours.data == theirs.data or read_tag(ours).get("$causedBy") == read_tag(theirs).get("$causedBy")
