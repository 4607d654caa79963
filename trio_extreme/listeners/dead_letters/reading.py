"""Reading the event of a dead letter again."""

from __future__ import annotations

import trio

from trio_extreme.checkpoints.sql.dead_letters import Row
from trio_extreme.errors import TrioExtremeError
from trio_extreme.listeners.source import Source
from trio_extreme.model.events import Event
from trio_extreme.operations.reading import RECREATION_TIMEOUT


class OtherEvent(TrioExtremeError):
    """The server has another event where that of an entry was."""


async def read_again(source: Source, row: Row, missing: set[str]) -> Event | None:
    """Return the event of an entry, or None if the leader confirms that it is gone. Raises `OtherEvent`.

    `missing` collects the streams that have lacked an event for a while since the entry was added.
    """
    # A follower may not have it yet.
    event = await _read(source, row, require_master=False) or await _read(source, row, require_master=True)
    if event is None and row.stream not in missing:
        # The event may have just recreated its stream.
        await trio.sleep(RECREATION_TIMEOUT)
        event = await _read(source, row, require_master=True)
        missing.add(row.stream)
    return event


async def _read(source: Source, row: Row, *, require_master: bool) -> Event | None:
    event = await source.read_at(row.checkpoint, require_master=require_master)
    if event is None and source.resolves_links and (row.stream, row.number) != (source.stream, row.checkpoint):
        # The link is gone, as after the reset of a projection.
        event = await source.read_record(row.stream, row.number, require_master=require_master)
    if event is None or row.id in (str(event.id), str((event.link or event).id)):
        return event
    if not event.resolved and event.data == f"{row.number}@{row.stream}".encode():
        return None
    raise OtherEvent(
        f"the dead letter at {row.checkpoint} is event {row.id}, but the server has {event!r} there: connect to the "
        "server that it came from, discard the entry, or call rebuild()"
    )
