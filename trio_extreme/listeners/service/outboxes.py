"""What operators see of outboxes, and how they skip an event. Both need only the server, and no running replica."""

from datetime import UTC, datetime

from trio_extreme.client.connection import Connection
from trio_extreme.errors import AccessDenied, CheckpointError, EventNotFound, StreamDeleted, StreamNotFound
from trio_extreme.listeners.outbox.places import find_waiting
from trio_extreme.listeners.outbox.record import PREFIX, Record, StoredRecord, log_of, read_names
from trio_extreme.listeners.runners.lag import age_of
from trio_extreme.listeners.service.overview import PartitionView
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.metadata import StreamMetadata, metastream
from trio_extreme.model.values import END
from trio_extreme.net.reminders import FIRST_REMINDER

_FAILING_TIME = 5
"""Seconds after which an outbox is stuck on an event that has failed. Any other event gets a minute."""


async def load_outboxes(conn: Connection) -> list[PartitionView]:
    """Return a view of each outbox whose stream is not deleted. Its state is `idle`, `busy` or UNKNOWN.

    It works on a follower too, because `doctor` may check each node.
    """
    views: list[PartitionView] = []
    for name in await read_names(conn, require_master=False):
        try:
            views += filter(None, [await _load(conn, name)])
        except (AccessDenied, CheckpointError) as error:
            views.append(PartitionView(name, None, problem=f"cannot be checked: {error}"))
    return views


async def _load(conn: Connection, name: str) -> PartitionView | None:
    try:
        # Unlike `get_metadata`, this tells when the record was written.
        written = await conn.read_event(metastream(PREFIX + name), END)
    except StreamDeleted:
        return None
    except StreamNotFound, EventNotFound:
        return PartitionView(name, None, is_stalled=True, problem="has lost its progress")
    metadata = StreamMetadata.parse(written.data, is_json=written.is_json)
    if (record := Record.parse(metadata, name)) is None:
        lost = PartitionView(name, None, is_stalled=True, problem="has lost its progress")
        return lost if metadata.truncate_before is None else None
    first = await StoredRecord(conn, name).read_first_event(require_master=False)
    if first is None or log_of(first) != record.log:
        return PartitionView(name, None, problem="has not run since it was copied to this server")
    waiting = (await find_waiting(_source_of(conn, record), record)).event
    lag = 0.0 if waiting is None else age_of(waiting)
    replica = record.claim and record.claim.rpartition("/")[0]
    view = PartitionView(name, None, "idle" if waiting is None else "busy", replica, lag)
    if (attempt := record.attempt) is not None:
        view = view._replace(last_error=attempt.error)
        if attempt.seconds >= (FIRST_REMINDER if attempt.error is None else _FAILING_TIME):
            stuck_on = {"stream": attempt.event.stream, "number": attempt.event.number}
            view = view._replace(is_stalled=True, stuck_on=stuck_on)
    if min(lag or 0.0, (datetime.now(UTC) - written.created).total_seconds()) >= FIRST_REMINDER:
        view = view._replace(is_stalled=True, replica=None, problem="has waiting events, but no replica handles them")
    return view


def _source_of(conn: Connection, record: Record) -> Source:
    return Source(
        conn,
        record.stream,
        filter=record.filter,
        start=END,
        is_named=True,
        on_ahead="raise",
        whole_history=False,
        resolve_links=None,
        require_master=False,
        page_size=None,
        credentials=None,
    )


async def skip_event(conn: Connection, name: str, event: str) -> bool:
    """Record an event, named as STREAM/NUMBER, as handled. Return False unless the outbox is at that event."""

    def skip(record: Record) -> Record | None:
        attempt = record.attempt
        if attempt is None or f"{attempt.event.stream}/{attempt.event.number}" != event:
            return None
        return record.after(attempt.event, attempt.place)

    stored = StoredRecord(conn, name)
    await stored.read()
    return await stored.update(skip)
