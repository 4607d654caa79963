"""Keeps a translated checkpoint tied to its log: its event reference must be the source's, and becomes the target's."""

from contextlib import suppress

from trio_extreme.client.connection import engine_of
from trio_extreme.copying.consumers.markers import find_event
from trio_extreme.copying.links import follow_link
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.copying.state.pair import Pair
from trio_extreme.errors import CheckpointError
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.model.events import Event
from trio_extreme.model.values import Position
from trio_extreme.reading.event_refs import Answer, EventRef, origin_of
from trio_extreme.reading.same_log import LogCheck


async def refuse_other_log(source: Source, stream: str, event_ref: EventRef, where: str) -> None:
    """Raise `CheckpointError` if the source has another event in the place of an event reference."""
    place = event_ref.checkpoint
    with suppress(CheckpointError):
        if isinstance(source, Server) and isinstance(place, Position):
            check = LogCheck(engine_of(source.conn), where, stream, None)
            check.event_ref, check.furthest = event_ref, place
            await check.wait()
            return
        if event_ref.compare(*await _read(source, stream, place)) is not Answer.ANOTHER:
            return
    raise CheckpointError(
        f"{where} is not translated: the source has another event at {event_ref.checkpoint} than its listener has "
        "handled; if the listener last ran on the target, it needs no translation; otherwise translate it from its own "
        f"server, or empty the read model and remove the checkpoint. {REPEATS_SIDE_EFFECTS}"
    )


async def has_event_ref(source: Source, stream: str, event_ref: EventRef) -> bool:
    """Return whether the source has the referenced event, in its place."""
    return event_ref.compare(*await _read(source, stream, event_ref.checkpoint)) is Answer.SAME


async def translate_event_ref(
    pair: Pair, stream: str, event_ref: EventRef, checkpoint: int | Position
) -> EventRef | None:
    """Return the event reference of a translated checkpoint. A copy keeps the ids of events, but not their places."""
    record, event = await _read(pair.target, stream, checkpoint)
    if record is None:
        # The event is hidden on the target, but its id still tells this log from another.
        keeps_place = event_ref.checkpoint == checkpoint and not any(entry.leaves_out for entry in pair.entries)
        return event_ref if keeps_place and not event_ref.origin else None
    origin = None if isinstance(checkpoint, Position) else origin_of(record, stream)
    return EventRef(checkpoint, (event or record).id_bytes, origin or "")


async def _read(side: Source, stream: str, place: int | Position) -> tuple[Event | None, Event | None]:
    """Return what is stored in a place, and the event that it is or links to."""
    record: Event | None
    if isinstance(place, Position):
        record = await find_event(side, place) if side.has_positions and not place.inclusive else None
    else:
        record = await side.event(stream, place) if place >= 0 else None
    return record, None if record is None else await follow_link(side, record)
