"""Finds the place of an outbox: in a copy of the log, where events have other positions, and before waiting events.

The anchors of a place are the last events up to it, newest first, one for each stream. A stream loses its events from
the front. So if an anchor is gone, no handled event is left between the next anchor and the place.
"""

from typing import Any

from trio_extreme.errors import CheckpointError, TemporaryError
from trio_extreme.listeners.outbox.record import BEGINNING, START_AGAIN, Anchor, Record, is_internal, with_anchor
from trio_extreme.listeners.sources.source import Frontier, Source, checkpoint_before
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import ALL, END, MAX_NARROW_NUMBER, MAX_NUMBER

_SEARCHED = 500
_NO_SYSTEM_STREAMS = Filter.by_stream(regex=r"^[^\$]")


async def find_anchors(source: Source, place: Any) -> tuple[Anchor, ...]:
    """Return the anchors of a checkpoint."""
    events = []
    if place != source.beginning:
        events = [event async for event in _read_back(source, place, _NO_SYSTEM_STREAMS, _SEARCHED)]
    anchors: tuple[Anchor, ...] = (BEGINNING,) if len(events) < _SEARCHED else ()
    # A backward read of the log leaves out the event at its start.
    if source.stream == ALL and not place.inclusive and (last := await source.read_at(place)):
        events.insert(0, last)
    for event in reversed(events):
        if event.resolved and not event.stream.startswith("$"):
            anchors = with_anchor(anchors, Anchor.of(event))
    return anchors


async def find_place(source: Source, record: Record, who: str) -> Any:
    """Return the checkpoint of the newest anchor that the server has. Raises `CheckpointError` if that is unsafe."""
    anchors = record.anchors
    ranks = {_identify(anchor): rank for rank, anchor in enumerate(anchors)}
    place = source.beginning if BEGINNING in anchors else None
    gone = anchors
    if streams := tuple(anchor.stream for anchor in anchors if anchor != BEGINNING):
        async with _read_back(source, END, Filter("stream", streams), None) as events:
            async for event in events:
                if (rank := ranks.get(_identify(Anchor.of(event)))) is not None:
                    place, gone = event.checkpoint, anchors[:rank]
                    break
    for anchor in gone:
        if anchor != BEGINNING:
            await _confirm_gone(source, anchor, who)
    if gone and streams == (source.stream,):
        # A copy keeps the numbers of events that are gone.
        return record.checkpoint
    if place is None:
        raise CheckpointError(f"{who} was copied here, but the last events that it handled are missing. {START_AGAIN}")
    return place


def _identify(anchor: Anchor) -> tuple[str, str]:
    """Return what a copy keeps of an event. A tombstone gets a new id."""
    return anchor.stream, "" if anchor.number in (MAX_NUMBER, MAX_NARROW_NUMBER) else anchor.id


async def _confirm_gone(source: Source, anchor: Anchor, who: str) -> None:
    """Raise unless the anchor's stream has lost all events up to it. Any that is left would be handled again."""
    if (event := await source.read_record(anchor.stream, anchor.number)) is not None and str(event.id) == anchor.id:
        raise TemporaryError(f"{source.stream!r} has no link to event {anchor.number} of {anchor.stream!r} yet")
    # `read_record` is typed for numbers, and passes END on to `read_event`, which accepts it.
    if event is None and (last := await source.read_record(anchor.stream, END)) is not None:  # type: ignore[arg-type]
        event = last if last.number < anchor.number else None
    if event is not None:
        raise CheckpointError(
            f"{who} has handled event {anchor.number} of {anchor.stream!r}, but this server has other events in that "
            f"stream. Copy all events with their numbers. {START_AGAIN}"
        )


def _read_back(source: Source, start: Any, filter: Filter, count: int | None) -> Any:
    options: dict[str, Any] = {"start": start, "backwards": True, "count": count, "credentials": source.credentials}
    if source.stream == ALL:
        return source.conn.read_all(filter=filter, require_master=True, **options)
    return source.conn.read_stream(source.stream, missing_ok=True, require_master=True, **options)


async def find_waiting(source: Source, record: Record) -> Frontier:
    """Return the first event after a record's place that passes its filter, and the checkpoint before that event.

    If there is no such event, the checkpoint is the end. Raises `TemporaryError` if the server is unavailable.
    """
    end: Any = await source.read_end()
    if end <= record.checkpoint:
        return Frontier(None, record.checkpoint)
    found = await source.with_filter(record.filter).find_next_such(
        record.checkpoint, end, lambda event: not is_internal(event, record.stream)
    )
    if found.covers(end):
        return Frontier(None, end)
    if found.event is None:
        raise TemporaryError(f"the events of {record.stream!r} after {record.checkpoint} could not be read")
    return Frontier(found.event, checkpoint_before(found.checkpoint))
