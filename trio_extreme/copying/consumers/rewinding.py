"""Moves a checkpoint back to the end of a snapshot, after the server's files were restored: `listeners rewind`.

The restored log is the beginning of the old one, followed by new events. Only the time of the restore separates them.

Rule 1: no partition moves forward, because it would skip events that it has not handled.
Rule 2: a listener whose last event is on this server has continued there, and stays where it is.
Rule 3: a time that is known to be wrong is rejected.
Rule 4: the checkpoints of all partitions and the dead letters of lost events change in one transaction.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, NamedTuple

from trio_extreme.checkpoints.base import Checkpoints
from trio_extreme.checkpoints.event_refs import furthest_event_ref, split_event_ref
from trio_extreme.checkpoints.row_names import owner_of, row_name
from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable
from trio_extreme.checkpoints.sql.store import SqlCheckpoints, open_session
from trio_extreme.checkpoints.texts import coverage_of, explain_member, to_text
from trio_extreme.client.connection import Connection
from trio_extreme.copying.consumers.checkpoints import parse_text
from trio_extreme.copying.consumers.event_refs import has_event_ref, refuse_other_log
from trio_extreme.copying.consumers.positions import BEFORE_STREAM
from trio_extreme.copying.reading.servers import Server
from trio_extreme.errors import CheckpointError, StreamNotFound
from trio_extreme.listeners.layouts import parse_rows, split_layout
from trio_extreme.listeners.service.stopped import ListenerRunning, load_rows, open_stopped
from trio_extreme.model.events import Event
from trio_extreme.model.values import ALL
from trio_extreme.reading.event_refs import origin_of
from trio_extreme.reading.readers import StreamReader


class Boundary(NamedTuple):
    """The place in a stream or in the log at which the events since the restore begin."""

    stream: str
    #: The checkpoint of a listener that has handled all earlier events.
    checkpoint: Any
    #: The events on both sides, if the server has them.
    last_old: Event | None
    first_new: Event | None


class Rewind(NamedTuple):
    """The stored texts of a listener by partition, before and after it is rewound."""

    boundary: Boundary
    old: Mapping[int, str]
    new: Mapping[int, str]


async def load_partitions(store: Checkpoints, name: str) -> dict[int, str]:
    """Return the stored text of each partition. The result is empty if the listener has no checkpoint."""
    if not isinstance(store, SqlCheckpoints):
        return {0: text} if (text := await store.load(name)) else {}
    async with open_session(store, name) as session:
        rows = await load_rows(session)
    return {n: text for row, text in rows.items() if text and (n := owner_of(row, name).partition) is not None}


async def plan_rewind(conn: Connection, old: Mapping[int, str], time: datetime, where: str) -> Rewind:
    """Find the texts that replace those of a listener's partitions. Raises `CheckpointError`."""
    stream, _ = parse_text(split_layout(old[min(old)])[1], where)
    stored = parse_rows(old, stream, where)
    assert stored is not None
    boundary = await _find_boundary(conn, stream, time, where)
    if (event_ref := furthest_event_ref(stored.texts, stream)) is not None:
        server = Server(conn)
        if event_ref.checkpoint <= boundary.checkpoint:
            try:
                await refuse_other_log(server, stream, event_ref, where)
            except CheckpointError:
                raise CheckpointError(
                    f"{where}: the server has another event at {event_ref.checkpoint}, and wrote it before that time; "
                    "pass a time before the start of the restored server"
                ) from None
        elif await has_event_ref(server, stream, event_ref):
            return Rewind(boundary, old, old)
    new = dict(old)
    last = boundary.checkpoint
    for number, (text, checkpoint) in enumerate(zip(stored.texts, stored.checkpoints, strict=True)):
        # The event reference of a partition that is behind can be a lost event of another partition.
        event_ref = split_event_ref(text, stream)[1]
        has_lost_event_ref = event_ref is not None and event_ref.checkpoint > last
        if checkpoint > last or has_lost_event_ref:
            rewound = to_text(min(checkpoint, last), stream, None if has_lost_event_ref else event_ref)
            new[number] = stored.layout.prefix + rewound + coverage_of(text, stream, where).rewound(last).text
    return Rewind(boundary, old, new)


async def _find_boundary(conn: Connection, stream: str, time: datetime, where: str) -> Boundary:
    # A follower that lags may lack the last events of the snapshot.
    options: dict[str, Any] = {"backwards": True, "require_master": True}
    first_new = None
    hidden_end: int | None = BEFORE_STREAM
    try:
        async with conn.read_all(**options) if stream == ALL else conn.read_stream(stream, **options) as reader:
            async for event in reader:
                if time_of(event, stream) < time:
                    return Boundary(stream, event.checkpoint, event, first_new)
                first_new = event
            if isinstance(reader, StreamReader):
                hidden_end = reader.last_number if first_new is None else first_new.checkpoint - 1  # pyright: ignore[reportOperatorIssue]
    except StreamNotFound as error:
        if remedy := explain_member(stream):
            raise CheckpointError(f"{where}: the server has no stream {stream!r}: {remedy}") from None
        hidden_end = error.last_number
    if stream == ALL or not any([event.created < time async for event in conn.read_all(count=1)]):
        raise CheckpointError(
            f"{where}: the server has no event from before that time, so the listener would handle all events again; "
            "check the time and the address. After `import --restore`, use `trio-extreme translate` instead"
        )
    return Boundary(stream, BEFORE_STREAM if hidden_end is None else hidden_end, None, first_new)


def time_of(event: Event, stream: str) -> datetime:
    """Return when a program wrote an event, or its own link. A projection may link an old event after the restore."""
    return event.created if origin_of(event, stream) is not None else (event.link or event).created


async def apply_rewind(store: Checkpoints, name: str, rewind: Rewind) -> int:
    """Store the new texts, and return the number of dead letters that were removed.

    Raises `ListenerRunning`, also if the listener has stored another checkpoint since `rewind` was planned.
    """
    if not isinstance(store, SqlCheckpoints):
        async with store.stand_by(name) as try_hold:
            if not await try_hold() or await store.load(name) != rewind.old[0]:
                raise ListenerRunning(name)
            await store.store(name, rewind.new[0])
        return 0
    async with open_stopped(store, name, may_wait=True) as session, session.open_transaction(None):
        for number, text in sorted(rewind.new.items()):
            if await session.replace(row_name(name, number), text) != rewind.old[number]:
                raise ListenerRunning(name)
        letters = DeadLetterTable(session)
        rows = await letters.rows() if await letters.exists() else []
        lost = [row for row in rows if row.checkpoint > rewind.boundary.checkpoint]
        return sum([await letters.remove(row.key, row.checkpoint) for row in lost])
