"""The page's data, as JSON. A view is a method of `Views` that gets the query of a request.

A view of events reads backwards from the end of a stream or of the log. `before` and `until` are checkpoints of events
that the page has: the view reads only events older than `before` and newer than `until`. An answer's `next` is the
`before` of the next request, or None at the end. A search returns a partial result after `_SEARCH_TIME`, so that the
page can show its progress and no request takes long. It first uses all events that have arrived.

An answer has the checkpoint (`first`) and the `mark` of its newest event. The page sends them back as `until` and
`mark`. If that event is gone, the answer says `isStale`, and the page starts again.

The lists of streams and groups make no request for each row, since that would time out on a slow link. The page asks
for such details row by row, with `size` and `backlog`.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import trio

from trio_extreme.admin.admin import Admin
from trio_extreme.admin.backlog import count_backlog, count_parked, needs_last_number
from trio_extreme.browsing import events, listeners, metadata, projections, streams
from trio_extreme.browsing.queries import optional_number, parse_number, required
from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.client.connection import Connection
from trio_extreme.errors import (
    AccessDenied,
    ConnectionClosed,
    EventNotFound,
    InvalidArgument,
    StreamDeleted,
    StreamNotFound,
)
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.notices import Connected
from trio_extreme.model.values import ALL, END, MAX_NUMBER, Position
from trio_extreme.reading.readers import LogReader, StreamReader

_SEARCH_TIME = 0.4
"""Seconds after which a search reports what it has found."""
_PAGE_SIZE = 500
_ROWS = 50
"""Events in one answer."""
_STREAMS = 200
"""Streams or groups in one answer."""


@dataclass(frozen=True)
class Views:
    """The views of one server."""

    _connection: Connection
    _admin: Admin
    _store: SqlCheckpoints[Any] | None = None

    async def server(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the address of the server, as soon as it is connected."""
        async for change in self._connection.changes():
            if isinstance(change, Connected):
                host = f"[{change.host}]" if ":" in change.host else change.host
                return {"address": f"{host}:{change.port}"}
        raise ConnectionClosed("the connection to the server has ended")

    async def streams(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the streams that were written last, with their last event. `name` is a part of their names.

        The first answer also has the stream with exactly that name, however long ago it was written.
        """
        name = query.get("name", "")
        part, with_system = name.casefold(), _wants_system(query)
        found: dict[str, Event] = {}

        def visit(event: Event) -> bool:
            # A listener parks events as links, in a stream that the user has named.
            is_users = event.type == LINK_TYPE and not event.stream.startswith("$")
            if part in event.stream.casefold() and (with_system or is_users or not _is_system(event)):
                found.setdefault(event.stream, event)
            return len(found) < _STREAMS

        answer = await self._search(query, visit)
        listed = [events.describe(event, 0) for event in found.values()]
        is_first_answer = not (query.get("before") or query.get("until"))
        if name and name not in found and is_first_answer and (named := await streams.look_up(self._connection, name)):
            listed.append(named)
        return {"streams": listed, **answer}

    async def size(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return how many events the stream `name` has, or how it was deleted."""
        return await streams.measure(self._connection, required(query, "name"))

    async def log(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return events of all streams. `name`, `type` and `correlation` filter them.

        An event without a correlation id gives its own id to those that it causes. The search ends at that event.
        """
        stream, kind = query.get("name", "").casefold(), query.get("type", "").casefold()
        correlation, with_system = query.get("correlation", ""), _wants_system(query)
        found: list[dict[str, Any]] = []
        root, has_root = events.id_bytes(correlation), False

        def visit(event: Event) -> bool:
            nonlocal has_root
            has_root = event.id_bytes == root
            if has_root or (
                (with_system or not _is_system(event))
                and stream in event.stream.casefold()
                and kind in event.type.casefold()
                and (not correlation or events.find_id(event, "correlationId") == correlation)
            ):
                found.append(events.describe(event))
            return len(found) < _ROWS and not has_root

        answer = await self._search(query, visit)
        return {"events": found, **answer, "next": None if has_root else answer["next"]}

    async def find(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Search the log for the `event` with an `id`. Raises `InvalidArgument` if that is no event id."""
        wanted, found = events.id_bytes(required(query, "id")), None
        if wanted is None:
            raise InvalidArgument("it is no event id, because it is not a UUID")

        def visit(event: Event) -> bool:
            nonlocal found
            found = events.describe(event, 0) if event.id_bytes == wanted else None
            return found is None

        answer = await self._search(query, visit)
        return {"event": found, **answer}

    async def rates(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Count events by minute and type, back to the minute `since`."""
        since = optional_number(query, "since") or 0
        counts: dict[int, Counter[str]] = {}
        since_is_reached = False

        def visit(event: Event) -> bool:
            nonlocal since_is_reached
            minute = int(event.created.timestamp() // 60)
            if minute >= since and not _is_system(event):
                counts.setdefault(minute, Counter())[event.type] += 1
            since_is_reached = minute < since
            return not since_is_reached

        answer = await self._search(query, visit)
        if since_is_reached:
            answer["next"] = None
        return {"minutes": counts, **answer}

    async def stream(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return events of the stream `name`, with links resolved. `type` filters them, and `number` is the newest.

        `reason` says why there are no events, or none with that number. Given the `oldest` number that the page shows,
        the answer has the oldest that is left.
        """
        stream, kind = required(query, "name"), query.get("type", "").casefold()
        number, before, until = (optional_number(query, key) for key in ("number", "before", "until"))
        if before == 0:
            return {"events": [], "next": None}
        start = number if before is None else before - 1
        reader = self._connection.read_stream(stream, start=start, backwards=True, page_size=_PAGE_SIZE)
        found: list[dict[str, Any]] = []

        def visit(event: Event) -> bool:
            if kind in event.type.casefold():
                found.append(events.describe(event))
            return len(found) < _ROWS

        try:
            walk = await _walk(reader, until, query.get("mark"), visit)
        except StreamNotFound, StreamDeleted:
            walk = _Walk(is_stale=until is not None)
        # No event is older than number 0.
        answer = _progress(walk, walk.last or None, walk.last or 0) | {"events": found}
        newest = until if walk.first is None else walk.first.checkpoint
        if before is None and (newest is None or number not in (None, newest)):
            answer["reason"] = await streams.explain_absence(self._connection, stream, number)
        if not walk.is_stale and (shown := optional_number(query, "oldest")) is not None:
            answer["oldest"] = _as_text(await streams.find_oldest(self._connection, stream, shown))
        return answer

    async def event(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return all of the event `number` of the stream `name`, the link if it is one, and its neighbours' numbers.

        For an event that is gone, there is only a `reason`. For a link to such an event, the `reason` is added.
        """
        connection = self._connection
        stream, number = required(query, "name"), parse_number("number", required(query, "number"))
        event = None
        # The log lists tombstones, but no read accepts their number.
        if number != MAX_NUMBER:
            with suppress(EventNotFound, StreamNotFound, StreamDeleted):
                event = await connection.read_event(stream, number)
        if event is None:
            return {"reason": await streams.explain_absence(connection, stream, number)}
        answer = events.describe(event, None) | {
            "earlier": _as_text(await streams.find_number(connection, stream, number - 1, backwards=True)),
            "later": _as_text(await streams.find_number(connection, stream, number + 1, backwards=False)),
        }
        if not event.resolved:
            answer["reason"] = await streams.explain_dead_link(connection, event.data)
        return answer

    async def groups(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the first groups. `more` counts the others."""
        summaries = await self._admin.groups()
        groups = [
            {
                "stream": summary.stream,
                "group": summary.group,
                "status": summary.status,
                "consumers": summary.consumers,
                "inFlight": summary.in_flight,
            }
            for summary in summaries[:_STREAMS]
        ]
        return {"groups": groups, "more": len(summaries) - len(groups)}

    async def backlog(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return how many events the `group` of a `stream` has parked, and by how many it is `behind`.

        `behind` is None in `$all`, where events have no numbers. `parked` is None if this user may not count them.
        """
        details = await self._admin.group(required(query, "stream"), required(query, "group"))
        summary, last, parked = details.summary, None, None
        with suppress(AccessDenied):
            parked = await count_parked(self._connection, details)
        if needs_last_number(details):
            with suppress(AccessDenied, StreamDeleted):
                last = await self._connection.last_number(summary.stream)
        waiting, bound = count_backlog(details, last)
        behind = None if summary.stream == ALL else waiting + details.retrying + summary.in_flight
        return {"behind": behind, "bound": bound, "parked": parked}

    async def listeners(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the listeners of the store, and their failed events."""
        return {"partitions": None} if self._store is None else await listeners.describe(self._store)

    async def outboxes(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the outboxes of the server."""
        return {"outboxes": await listeners.describe_outboxes(self._connection)}

    async def metadata(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the limits and rights of the stream `name`."""
        return await metadata.describe(self._connection, required(query, "name"))

    async def faults(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the names of the faulted projections."""
        return {"faulted": [one.name for one in await projections.list_all(self._admin) if one.is_faulted]}

    async def projections(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return all projections, with their status and lag."""
        return {"projections": await projections.describe(self._connection, await projections.list_all(self._admin))}

    async def projection(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the status and lag of the projection `name`."""
        (described,) = await projections.describe(
            self._connection, [await self._admin.projection(required(query, "name"))]
        )
        return described

    async def query(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the query of the projection `name`."""
        return await projections.read_query(self._admin, required(query, "name"))

    async def state(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the state of the projection `name`, or of its `partition`."""
        return await projections.read_state(self._admin, required(query, "name"), query.get("partition", ""))

    async def _search(self, query: Mapping[str, str], visit: Callable[[Event], bool]) -> dict[str, Any]:
        """Call `visit` with events of the log until it returns False, and return the progress."""
        before = Position.parse(query["before"]) if query.get("before") else END
        until = Position.parse(query["until"]) if query.get("until") else None
        reader = self._connection.read_all(start=before, backwards=True, page_size=_PAGE_SIZE)
        walk = await _walk(reader, until, query.get("mark"), visit)
        return _progress(walk, walk.last, 0 if walk.last is None else walk.last.commit)


@dataclass(frozen=True)
class _Walk:
    """How far a backward read has come."""

    #: The newest event that was visited.
    first: Event | None = None
    #: The checkpoint of the oldest one, or None if no event is left.
    last: Any = None
    #: True if the event at `until` is gone, or is another than the page has.
    is_stale: bool = False


async def _walk(
    reader: StreamReader | LogReader, until: Any, mark: str | None, visit: Callable[[Event], bool]
) -> _Walk:
    """Call `visit` with the events newer than the checkpoint `until`, until it returns False or the time is over."""
    deadline = trio.current_time() + _SEARCH_TIME
    first = None
    async for page in reader.pages():
        # A reader's first page may hold only a few events, to learn their size.
        is_first_page = first is None
        for event in page:
            if until is not None and event.checkpoint <= until:
                return _Walk(first, is_stale=events.mark(event) != mark)
            first = event if first is None else first
            if not visit(event):
                return _Walk(first, event.checkpoint)
        if not is_first_page and trio.current_time() > deadline:
            return _Walk(first, page[-1].checkpoint)
    return _Walk(first, is_stale=until is not None)


def _wants_system(query: Mapping[str, str]) -> bool:
    return "system" in query or any(query.get(key, "").startswith("$") for key in ("name", "type"))


def _is_system(event: Event) -> bool:
    return event.is_system or event.stream.startswith("$")


def _progress(walk: _Walk, next: object, left: int) -> dict[str, Any]:
    """Return the progress of a search: the newest event it saw, where to continue, and how much is left."""
    return {
        "first": walk.first and str(walk.first.checkpoint),
        "mark": walk.first and events.mark(walk.first),
        "next": _as_text(next),
        "left": left,
        "isStale": walk.is_stale,
    }


def _as_text(checkpoint: object) -> str | None:
    return None if checkpoint is None else str(checkpoint)
