"""Calls that read a stream or the log.

gRPC does not say where the next event begins. So the position after an event at C:100/P:100 is C:100/P:101. Nothing
can be there, since an event is never prepared after its commit, and it sorts before the next event.
"""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from trio_extreme.gateway.calls import Call
from trio_extreme.gateway.events import stream_at
from trio_extreme.gateway.exchange import Request
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.model.values import MAX_NUMBER
from trio_extreme.wire import schema

_WINDOW = 1000
"""Events that a filtered read examines at a time."""


class LogPosition(NamedTuple):
    """The position at which a read of the log begins. -1 is the end."""

    commit: int
    prepare: int

    def after(self) -> LogPosition:
        """Return the position between an event at this one and the next event."""
        return LogPosition(self.commit, self.prepare + 1)

    def encode(self) -> dict[str, Any]:
        if self.commit < 0:
            return {"end": {}}
        if self == (0, 0):
            return {"start": {}}
        return {"position": {"commit_position": self.commit, "prepare_position": min(self)}}


class Query(NamedTuple):
    """The options that all pages of a reader share. `stream` is empty for the log."""

    stream: str = ""
    backwards: bool = False
    resolve_links: bool = False
    requires_leader: bool = False
    filter: bytes = b""


class Read:
    """A call that returns events: at most `limit`, and none up to `after`, if it is given."""

    def __init__(self, call: Call, limit: int, after: LogPosition | None) -> None:
        self.call = call
        self._limit = limit
        self._after = after
        self.events: deque[Any] = deque()
        self.has_ended = False
        self.is_missing = False
        #: The last number of the stream, once the server has sent it.
        self.last_number = -1
        #: The end of the log when a filtered read began.
        self.log_end = LogPosition(0, 0)
        #: When the last page was taken, if the call has waited for another.
        self.used_at: float | None = None

    async def fill(self, count: int) -> None:
        """Wait for this many events, or for the end. At the limit, also wait for the stream's last number."""
        wanted = count + (count == self._limit)
        while len(self.events) < wanted and not self.has_ended:
            responses = await self.call.receive()
            self.has_ended = not responses
            for response in responses:
                kind = response.WhichOneof("content")
                if kind == "event" and (self._after is None or position_of(response.event) > self._after):
                    self._after = None
                    self.events.append(response.event)
                elif kind == "last_stream_position":
                    self.last_number = response.last_stream_position
                elif kind == "stream_not_found":
                    self.is_missing = True

    def take(self, count: int) -> tuple[list[Any], bool]:
        """Remove the next events, at most `count`. Return them, and whether they are the last."""
        events = [self.events.popleft() for _ in range(min(count, len(self.events)))]
        # If the call has waited, more may have been written since the server ended it.
        is_current = self.used_at is None or not events
        return events, self.has_ended and not self.events and len(events) < self._limit and is_current


async def open_read(request: Request, query: Query, start: int | LogPosition, limit: int) -> Read:
    options = {
        "read_direction": int(query.backwards),
        "resolve_links": query.resolve_links,
        "uuid_option": {"structured": {}},
        "control_option": {"compatibility": 1},
        "count": limit,
    }
    after = None
    if isinstance(start, LogPosition):
        if start.prepare > start.commit and query.backwards:
            # Begin at the next event, so that the one before `start` comes first.
            following = await read_now(request, query._replace(backwards=False, filter=b""), start)
            start = position_of(following.events[0]) if following.events else LogPosition(-1, -1)
        if start.prepare > start.commit:
            # The event before this position comes too, and is left out.
            after, options["count"] = start, min(limit + 1, MAX_NUMBER)
        options["all"] = start.encode()
    else:
        options["stream"] = stream_at(query.stream, start, otherwise="end")
    if query.filter:
        options["filter"] = encode_filter(schema.Filter.FromString(query.filter), _WINDOW)
    else:
        options["no_filter"] = {}
    call = await request.open_call("Streams/Read", requires_leader=query.requires_leader)
    await call.send(call.method.request(options=options), end=True)
    return Read(call, limit, after)


async def read_now(request: Request, query: Query, start: int | LogPosition, count: int = 1) -> Read:
    """Open a read of this many events, and wait for its end."""
    read = await open_read(request, query, start, count)
    await read.fill(count)
    return read


async def find_last_number(request: Request, stream: str) -> int:
    """Return a stream's last event number: -1 if it is missing, `MAX_NUMBER` if it is hard-deleted."""
    try:
        read = await read_now(request, Query(stream, backwards=True), -1)
    except CallFailed as failure:
        if failure.exception != "stream-deleted":
            raise
        return MAX_NUMBER
    return number_of(read.events[0]) if read.events else read.last_number


async def find_end(request: Request, *, requires_leader: bool = False) -> LogPosition:
    """Return the position after the last event of the log."""
    read = await read_now(request, Query(backwards=True, requires_leader=requires_leader), LogPosition(-1, -1))
    return position_of(read.events[0]).after() if read.events else LogPosition(0, 0)


def position_of(event: Any) -> LogPosition:
    """Return the position of an event, or of the link that led to it."""
    record = event.link if event.HasField("link") else event.event
    return LogPosition(record.commit_position, record.prepare_position)


def number_of(event: Any) -> int:
    """Return the number of an event, or of the link that led to it."""
    return int((event.link if event.HasField("link") else event.event).stream_revision)


def encode_filter(filter: schema.Filter, window: int) -> dict[str, Any]:
    """Return the filter's options. The server examines `window` events at a time."""
    by = "stream_identifier" if filter.context == schema.Filter.FilterContext.StreamId else "event_type"
    expression = {"regex": filter.data[0]} if filter.type == schema.Filter.FilterType.Regex else {"prefix": filter.data}
    return {by: expression, "max": window, "checkpointIntervalMultiplier": 1}
