"""Keeps a translated checkpoint tied to its log: its witness must be the source's, and becomes the target's."""

from contextlib import suppress

from trio_extreme.copying.consumers.markers import find_event
from trio_extreme.copying.links import follow_link
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.copying.state.pair import Pair
from trio_extreme.errors import CheckpointError
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.model.events import Event
from trio_extreme.model.values import Position
from trio_extreme.reading.same_log import LogCheck
from trio_extreme.reading.witnesses import Answer, Witness, origin_of


async def refuse_other_log(source: Source, stream: str, witness: Witness, where: str) -> None:
    """Raise `CheckpointError` if the source has another event in the place of a witness."""
    place = witness.checkpoint
    with suppress(CheckpointError):
        if isinstance(source, Server) and isinstance(place, Position):
            check = LogCheck(source.conn._engine, where, stream, None)  # noqa: SLF001 - the library's own check
            check.witness, check.furthest = witness, place
            await check.wait()
            return
        if witness.compare(*await _read(source, stream, place)) is not Answer.ANOTHER:
            return
    raise CheckpointError(
        f"{where} is not translated: the source has another event at {witness.checkpoint} than its listener has "
        "handled; if the listener last ran on the target, it needs no translation; otherwise translate it from its own "
        f"server, or empty the read model and remove the checkpoint. {REPEATS_SIDE_EFFECTS}"
    )


async def has_witness(source: Source, stream: str, witness: Witness) -> bool:
    """Return whether the source has the event of a witness, in its place."""
    return witness.compare(*await _read(source, stream, witness.checkpoint)) is Answer.SAME


async def translate_witness(pair: Pair, stream: str, witness: Witness, checkpoint: int | Position) -> Witness | None:
    """Return the witness of a translated checkpoint. A copy keeps the ids of events, but not their places."""
    record, event = await _read(pair.target, stream, checkpoint)
    if record is None:
        # The event is hidden on the target, but its id still tells this log from another.
        keeps_place = witness.checkpoint == checkpoint and not any(entry.leaves_out for entry in pair.entries)
        return witness if keeps_place and not witness.origin else None
    origin = None if isinstance(checkpoint, Position) else origin_of(record, stream)
    return Witness(checkpoint, (event or record).id_bytes, origin or "")


async def _read(side: Source, stream: str, place: int | Position) -> tuple[Event | None, Event | None]:
    """Return what is stored in a place, and the event that it is or links to."""
    record: Event | None
    if isinstance(place, Position):
        record = await find_event(side, place) if side.has_positions and not place.inclusive else None
    else:
        record = await side.event(stream, place) if place >= 0 else None
    return record, None if record is None else await follow_link(side, record)
