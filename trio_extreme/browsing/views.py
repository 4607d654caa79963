"""The page's data, as JSON. A view is a method of `Views` that gets the query of a request.

A view of events reads backwards from the end of a stream or of the log. `before` and `until` are checkpoints of events
that the page has: the view reads only events older than `before` and newer than `until`. An answer's `next` is the
`before` of the next request, or None at the end. A search returns a partial result after `_SEARCH_TIME`, so that the
page can show its progress and no request takes long. It first uses all events that have arrived.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import trio

from trio_extreme.admin.admin import Admin
from trio_extreme.admin.backlog import count_backlog, needs_last_number
from trio_extreme.browsing import listeners, metadata, projections
from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.client.connection import Connection
from trio_extreme.errors import AccessDenied, ConnectionClosed, StreamDeleted, StreamNotFound
from trio_extreme.model.events import LINK_TYPE, Event, RecordedEvent
from trio_extreme.model.groups import GroupDetails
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
_SHOWN_DATA = 64 * 1024
"""Bytes of an event's data in a list. The page of the event shows all."""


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
        """Return the streams that were written last, with their last event. `name` is a part of their names."""
        part, with_system = query.get("name", ""), "system" in query
        found: dict[str, Event] = {}

        def visit(event: Event) -> bool:
            # A listener parks events as links, in a stream that the user has named.
            is_users = event.type == LINK_TYPE and not event.stream.startswith("$")
            if part in event.stream and (with_system or is_users or not _is_system(event)):
                found.setdefault(event.stream, event)
            return len(found) < _STREAMS

        answer = await self._search(query, visit)
        return {"streams": [_describe(event, 0) for event in found.values()], **answer}

    async def log(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return events of all streams. `name`, `type` and `correlation` filter them.

        An event without a correlation id gives its own id to those that it causes. The search ends at that event.
        """
        stream, kind, with_system = query.get("name", ""), query.get("type", ""), "system" in query
        correlation = query.get("correlation", "").encode()
        found: list[dict[str, Any]] = []
        root, has_root = _id_bytes(query.get("correlation", "")), False

        def visit(event: Event) -> bool:
            nonlocal has_root
            has_root = event.id_bytes == root
            if has_root or (
                (with_system or not _is_system(event))
                and stream in event.stream
                and kind in event.type
                and correlation in event.metadata
            ):
                found.append(_describe(event))
            return len(found) < _ROWS and not has_root

        answer = await self._search(query, visit)
        return {"events": found, **answer, "next": None if has_root else answer["next"]}

    async def rates(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Count events by minute and type, back to the minute `since`."""
        since = int(query.get("since", "0"))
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
        """Return events of the stream `name`, with links resolved. `type` filters them."""
        kind, until = query.get("type", ""), int(query.get("until", "-1"))
        before = int(query.get("before", MAX_NUMBER))
        if before == 0:
            return {"events": [], "next": None}
        start = END if before == MAX_NUMBER else before - 1
        reader = self._connection.read_stream(query["name"], start=start, backwards=True, page_size=_PAGE_SIZE)
        found: list[dict[str, Any]] = []

        def visit(event: Event) -> bool:
            if kind in event.type:
                found.append(_describe(event))
            return len(found) < _ROWS

        try:
            first, last = await _walk(reader, until, visit)
        except StreamNotFound:
            return {"events": [], "next": None, "missing": True}
        # No event is older than number 0.
        return _progress(first, last or None, last or 0) | {"events": found}

    async def event(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return all of the event `number` of the stream `name`, the link if it is one, and its neighbours' numbers."""
        stream, number = query["name"], int(query["number"])
        event = await self._connection.read_event(stream, number)
        earlier = await self._find_number(stream, number - 1, backwards=True)
        later = await self._find_number(stream, number + 1, backwards=False)
        return _describe(event, None) | {"earlier": earlier, "later": later}

    async def _find_number(self, stream: str, start: int, *, backwards: bool) -> str | None:
        """Return the number of the first event that can be read from `start` on, or None if there is none."""
        if start < 0:
            return None
        reader = self._connection.read_stream(stream, start=start, backwards=backwards, count=1, resolve_links=False)
        numbers = [str(event.number) async for event in reader]
        return numbers[0] if numbers else None

    async def groups(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the first groups, with their backlog, which costs requests for each. `more` counts the others."""
        summaries = await self._admin.groups()
        groups = []
        for summary in summaries[:_STREAMS]:
            details = await self._admin.group(summary.stream, summary.group)
            groups.append(
                {
                    "stream": summary.stream,
                    "group": summary.group,
                    "status": summary.status,
                    "consumers": summary.consumers,
                    "inFlight": summary.in_flight,
                    **await self._count_unhandled(details),
                    "parked": details.parked,
                }
            )
        return {"groups": groups, "more": len(summaries) - len(groups)}

    async def _count_unhandled(self, details: GroupDetails) -> dict[str, Any]:
        """Return how many events a group has still to handle, or None in `$all`, where they have no numbers."""
        summary, last = details.summary, None
        if needs_last_number(details):
            with suppress(AccessDenied, StreamDeleted):
                last = await self._connection.last_number(summary.stream)
        waiting, bound = count_backlog(details, last)
        behind = None if summary.stream == ALL else waiting + details.retrying + summary.in_flight
        return {"behind": behind, "bound": bound}

    async def listeners(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the listeners of the store, and their failed events."""
        return {"partitions": None} if self._store is None else await listeners.describe(self._store)

    async def metadata(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the limits and rights of the stream `name`."""
        return await metadata.describe(self._connection, query["name"])

    async def faults(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return the names of the faulted projections."""
        return {"faulted": [one.name for one in await projections.list_all(self._admin) if one.is_faulted]}

    async def projections(self, _: Mapping[str, str]) -> dict[str, Any]:
        """Return all projections, with their status and lag."""
        return {"projections": await projections.describe(self._connection, await projections.list_all(self._admin))}

    async def projection(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the status and lag of the projection `name`."""
        (described,) = await projections.describe(self._connection, [await self._admin.projection(query["name"])])
        return described

    async def query(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the query of the projection `name`."""
        return await projections.read_query(self._admin, query["name"])

    async def state(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the state of the projection `name`, or of its `partition`."""
        return await projections.read_state(self._admin, query["name"], query.get("partition", ""))

    async def _search(self, query: Mapping[str, str], visit: Callable[[Event], bool]) -> dict[str, Any]:
        """Call `visit` with events of the log until it returns False, and return the progress."""
        before = Position.parse(query["before"]) if query.get("before") else END
        until = Position.parse(query["until"]) if query.get("until") else None
        reader = self._connection.read_all(start=before, backwards=True, page_size=_PAGE_SIZE)
        first, last = await _walk(reader, until, visit)
        return _progress(first, last, 0 if last is None else last.commit)


async def _walk(reader: StreamReader | LogReader, until: Any, visit: Callable[[Event], bool]) -> tuple[Any, Any]:
    """Call `visit` with the events newer than the checkpoint `until`, until it returns False or the time is over.

    Return the checkpoints of the first and the last of them. The last is None if no event is left.
    """
    deadline = trio.current_time() + _SEARCH_TIME
    first = None
    async for page in reader.pages():
        # A reader's first page may hold only a few events, to learn their size.
        is_first_page = first is None
        for event in page:
            if until is not None and event.checkpoint <= until:
                return first, None
            first = event.checkpoint if first is None else first
            if not visit(event):
                return first, event.checkpoint
        if not is_first_page and trio.current_time() > deadline:
            return first, page[-1].checkpoint
    return first, None


def _id_bytes(text: str) -> bytes | None:
    try:
        return UUID(text).bytes_le
    except ValueError:
        return None


def _is_system(event: Event) -> bool:
    return event.is_system or event.stream.startswith("$")


def _progress(first: object, next: object, left: int) -> dict[str, Any]:
    """Return the progress of a search: the newest checkpoint it saw, where to continue, and how much is left."""
    return {"first": None if first is None else str(first), "next": None if next is None else str(next), "left": left}


def _describe(event: Event, most: int | None = _SHOWN_DATA) -> dict[str, Any]:
    """Return an event as JSON. Numbers are texts, since JavaScript has no integers beyond 2**53."""
    link = event.link
    return {
        **_describe_record(event, most),
        "at": str(event.position or event.checkpoint),
        "resolved": event.resolved,
        "link": link and _describe_record(link, most),
    }


def _describe_record(event: RecordedEvent, most: int | None) -> dict[str, Any]:
    return {
        "stream": event.stream,
        "number": str(event.number),
        "type": event.type,
        "id": str(event.id),
        "created": event.created.isoformat(),
        "size": len(event.data),
        "data": _as_text(event.data[:most]),
        "metadata": _as_text(event.metadata[:most]),
        "isDataCut": most is not None and len(event.data) > most,
        "isMetadataCut": most is not None and len(event.metadata) > most,
    }


def _as_text(data: bytes) -> str:
    """Return text as it is, and other bytes in hexadecimal."""
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        # A text may have been cut within a character.
        is_cut = len(data) == _SHOWN_DATA and error.start > len(data) - 4
        return data[: error.start].decode() if is_cut else data.hex(" ", 4)
