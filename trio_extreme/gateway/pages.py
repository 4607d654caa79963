"""Pages of streams and of the log. One call reads on from page to page, as fast as the engine asks.

A reader's first page has a call of its own. If the reader continues, the next call has no limit, and HTTP/2 makes the
server wait between pages.

Positions: gRPC does not say where the next event begins. So the place after an event at C:100/P:100 is C:100/P:101.
Nothing can be there, since an event is never prepared after its commit, and it sorts before the next event.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Any, NamedTuple

import trio
from google.protobuf.message import Message

from trio_extreme.gateway.calls import Call, CallFailed
from trio_extreme.gateway.events import fill_resolved, fill_with_positions
from trio_extreme.gateway.exchange import Exchange, Request
from trio_extreme.gateway.refusals import FILTERED, completed
from trio_extreme.gateway.unanswered import UnansweredAppends
from trio_extreme.grpc.messages import streams
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import MAX_NUMBER
from trio_extreme.operations.filtering import LocalFilter
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_BACKWARDS = frozenset(
    (
        Command.READ_STREAM_EVENTS_BACKWARD,
        Command.READ_ALL_EVENTS_BACKWARD,
        Command.FILTERED_READ_ALL_EVENTS_BACKWARD,
    )
)
_NO_LIMIT = 2**63 - 1
_MAX_OPEN = 8
"""The limit for calls that wait for their reader's next page. Each can hold 4 MiB."""
_IDLE = 10.0
"""Seconds after which such a call is ended."""
_SEARCH = 1.0
"""Seconds after which a filtered read returns an incomplete page."""

_WINDOW = 1000
"""Events that a filtered read examines at a time."""

_EventResult = schema.ReadEventCompleted.ReadEventResult
_StreamResult = schema.ReadStreamEventsCompleted.ReadStreamResult


class Place(NamedTuple):
    """The position at which a page of the log begins. -1 is the end."""

    commit: int
    prepare: int


class Query(NamedTuple):
    """The options that all pages of a reader share. `stream` is empty for the log."""

    stream: str
    backwards: bool
    resolve_links: bool
    requires_leader: bool
    filter: bytes
    authorization: bytes


class Reading:
    """A call that returns events: at most `limit`, and none up to `after`, if it is given."""

    def __init__(self, call: Call, limit: int, after: Place | None = None) -> None:
        self.call = call
        self._after = after
        self.limit = limit
        self.events: deque[Any] = deque()
        #: True once the server has sent everything.
        self.has_ended = False
        self.is_missing = False
        #: The last number of the stream, once the server has said it.
        self.last_number: int | None = None
        #: The end of the log when the search began.
        self.end = Place(0, 0)
        #: When the last page was taken, if the call has waited for another.
        self.used_at: float | None = None

    async def fill(self, count: int) -> None:
        """Wait for this many events, or for the end. At the limit, also wait for the stream's last number."""
        wanted = count + (count == self.limit)
        while len(self.events) < wanted and not self.has_ended:
            bodies = await self.call.receive()
            self.has_ended = not bodies
            for body in bodies:
                response = streams.ReadResp.FromString(body)
                kind = response.WhichOneof("content")
                if kind == "event":
                    self._add(response.event)
                elif kind == "last_stream_position":
                    self.last_number = response.last_stream_position
                elif kind == "stream_not_found":
                    self.is_missing = True

    def _add(self, event: Any) -> None:
        if self._after is None or place_of(event) > self._after:
            self._after = None
            self.events.append(event)

    def take(self, count: int) -> list[Any]:
        """Remove the next events, at most `count`, and return them."""
        return [self.events.popleft() for _ in range(min(count, len(self.events)))]

    def is_complete(self, taken: int) -> bool:
        """Return whether nothing is left after a page of this many events.

        A call that has waited does not know: more may have been written since the server ended it.
        """
        is_current = self.used_at is None or not taken
        return self.has_ended and not self.events and taken < self.limit and is_current

    def cancel(self) -> None:
        """Read no further."""
        self.call.cancel()


class Pages:
    """Answers the engine's requests for events and pages."""

    def __init__(self, exchange: Exchange, unanswered: UnansweredAppends) -> None:
        self._unanswered = unanswered
        self._exchange = exchange
        # Both are keyed by the next page: calls that wait for it, and readers that need a new call for it.
        self._open: dict[tuple[Query, int | Place], Reading] = {}
        self._stopped: deque[tuple[Query, int | Place]] = deque(maxlen=64)
        self._is_expiring = False

    async def answer(self, request: Request) -> None:
        """Answer a request. Raises `CallFailed` and `RequestReset`."""
        if request.command == Command.READ_EVENT:
            done = await self._read_event(request)
        elif request.command in (Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD):
            done = await self._read_stream(request)
        else:
            done = await self._read_log(request)
        await self._exchange.confirm_alive()
        self._exchange.reply(request.correlation, completed(request.command), done)

    async def _read_event(self, request: Request) -> Message:
        message = schema.ReadEvent.FromString(request.body)
        number = message.event_number
        reading = await self._begin(request, _stream_query(message, request, backwards=number < 0), number, 1)
        await reading.fill(1)
        done = schema.ReadEventCompleted(result=_EventResult.NotFound)
        if reading.is_missing:
            done.result = _EventResult.NoStream
        elif reading.events and number in (-1, _number(reading.events[0])):
            done.result = _EventResult.Success
            fill_resolved(done.event, reading.events[0])
        return done

    async def _read_stream(self, request: Request) -> Message:
        message = schema.ReadStreamEvents.FromString(request.body)
        backwards = request.command == Command.READ_STREAM_EVENTS_BACKWARD
        query = _stream_query(message, request, backwards=backwards)
        start, count = message.from_event_number, message.max_count
        reading = await self._resume(request, query, start) or await self._begin(
            request, query, start, self._limit(query, start, count)
        )
        await reading.fill(count)
        hidden = -1
        is_lookup = backwards and query.requires_leader and not query.resolve_links
        if reading.is_missing and is_lookup and query.stream in self._unanswered:
            hidden = await self._hidden_number(request, query.stream)
            if hidden >= 0:
                # The stream may also have been created just now.
                reading = await self._begin(request, query, start, count)
                await reading.fill(count)
        if reading.is_missing:
            return schema.ReadStreamEventsCompleted(result=_StreamResult.NoStream, last_event_number=hidden)
        events = reading.take(count)
        done = schema.ReadStreamEventsCompleted(result=_StreamResult.Success)
        add = done.events.add
        for event in events:
            fill_resolved(add(), event)
        last = _number(events[-1]) if events else -1
        known = -1 if reading.last_number is None else reading.last_number
        done.last_event_number = known if backwards else max(known, last)
        if backwards:
            done.next_event_number = -1 if reading.is_complete(len(events)) else last - 1
            done.is_end_of_stream = done.next_event_number < 0
        else:
            done.next_event_number = last + 1 if events else max(start, known + 1)
            done.is_end_of_stream = reading.is_complete(len(events)) or (
                bool(events) and last == known and reading.used_at is None
            )
        if not done.is_end_of_stream:
            self._keep(request, reading, query, done.next_event_number)
        return done

    async def _hidden_number(self, request: Request, stream: str) -> int:
        """Return the last number of a stream, even of a soft-deleted one, or -1.

        Servers report it only when they refuse an append, so this sends one without events that they must refuse.
        """
        probe = streams.AppendReq()
        probe.options.stream_identifier.stream_name = stream.encode()
        probe.options.revision = MAX_NUMBER // 2
        answer = await self._exchange.ask("streams.Streams/Append", probe, streams.AppendResp, request)
        wrong = answer.wrong_expected_version
        return int(wrong.current_revision) if wrong.HasField("current_revision") else -1

    async def _read_log(self, request: Request) -> Message:
        is_filtered = request.command in FILTERED
        message: Any = (schema.FilteredReadAllEvents if is_filtered else schema.ReadAllEvents).FromString(request.body)
        backwards = request.command in _BACKWARDS
        query = Query(
            "",
            backwards,
            message.resolve_link_tos,
            message.require_master,
            message.filter.SerializeToString() if is_filtered else b"",
            request.authorization,
        )
        start, count = Place(message.commit_position, message.prepare_position), message.max_count
        done: Any = (schema.FilteredReadAllEventsCompleted if is_filtered else schema.ReadAllEventsCompleted)()
        is_end = start.commit < 0 and not backwards
        if is_end:
            # Nothing follows the end. The question is where it is.
            start = following = await self.find_end(request, requires_leader=query.requires_leader)
        else:
            reading = await self._resume(request, query, start)
            if reading is None:
                # The search may miss events that are written from now on.
                end = await self.find_end(request) if is_filtered and not backwards else start
                reading = await self._begin(request, query, start, self._limit(query, start, count))
                reading.end = end
            with trio.move_on_after(_SEARCH if is_filtered else inf):
                await reading.fill(count)
            following = start
            if is_filtered and not reading.events and not reading.has_ended:
                following = await self._pass(request, query, start, reading)
            events = reading.take(count)
            fill_with_positions(done.events, events)
            is_end = reading.is_complete(len(events))
            if events:
                last = place_of(events[-1])
                following = last if backwards else after(last)
            if not is_end:
                self._keep(request, reading, query, following)
            elif is_filtered and not backwards:
                following = max(following, reading.end)
        if is_filtered:
            done.is_end_of_stream = is_end
        done.commit_position = start.commit
        # Servers that leave out zeros do not skip events (see `CheckFilterSupport`), and gRPC never does.
        if start.prepare:
            done.prepare_position = start.prepare
        done.next_commit_position, done.next_prepare_position = following
        return done  # type: ignore[no-any-return]  # one of two classes

    async def _pass(self, request: Request, query: Query, start: Place, reading: Reading) -> Place:
        """A search has found nothing yet: return a place that it has passed, or wait until it finds something."""
        if not query.backwards:
            if start.prepare > start.commit:
                # Another name for the same place, because the engine takes a page without progress for the last.
                return after(start)
            first = await self._begin(request, query._replace(filter=b""), start, 1)
            await first.fill(1)
            resolved = schema.ReadAllEventsCompleted()
            fill_with_positions(resolved.events, first.events)
            if first.events and not LocalFilter(_decode_filter(query.filter))(resolved.events):
                return after(place_of(first.events[0]))
        await reading.fill(1)
        return start

    async def last_number(self, request: Request, stream: str) -> int:
        """Return a stream's last event number: -1 if it is missing, `MAX_NUMBER` if it is hard-deleted."""
        query = Query(stream, True, False, False, b"", request.authorization)  # noqa: FBT003 - a tuple's fields
        reading = await self._begin(request, query, -1, 1)
        try:
            await reading.fill(1)
        except CallFailed as failure:
            if failure.exception != "stream-deleted":
                raise
            return MAX_NUMBER
        if reading.events:
            return _number(reading.events[0])
        return -1 if reading.last_number is None else reading.last_number

    async def find_end(self, request: Request, *, requires_leader: bool = False) -> Place:
        """Return the place after the last event of the log."""
        query = Query("", True, False, requires_leader, b"", request.authorization)  # noqa: FBT003 - a tuple's fields
        reading = await self._begin(request, query, Place(-1, -1), 1)
        await reading.fill(1)
        return after(place_of(reading.events[0])) if reading.events else Place(0, 0)

    # --- calls

    def _limit(self, query: Query, start: int | Place, count: int) -> int:
        """Return how many events a call should read: all if a reader continues, otherwise one page."""
        return _NO_LIMIT if (query, start) in self._stopped else count

    async def _resume(self, request: Request, query: Query, start: int | Place) -> Reading | None:
        """Return the call that has waited for this page, unless it has nothing more."""
        reading = self._open.pop((query, start), None)
        if reading is None:
            return None
        request.calls.append(reading.call)
        with trio.move_on_after(_SEARCH if query.filter else inf):
            await reading.fill(1)
        return reading if reading.events or not reading.has_ended else None

    def discard(self, stream: str) -> None:
        """Drop the events that were read ahead in a stream, because they may have been deleted."""
        for key in [key for key in self._open if key[0].stream == stream]:
            self._open.pop(key).cancel()

    def _keep(self, request: Request, reading: Reading, query: Query, following: int | Place) -> None:
        """Expect that the reader asks for the next page."""
        if reading.has_ended and not reading.events:
            self._stopped.append((query, following))
            return
        if (query, following) in self._open:
            # Another reader is at the same event.
            return
        request.calls.remove(reading.call)
        if not self._is_expiring:
            self._is_expiring = True
            self._exchange.begin(self._expire)
        reading.used_at = trio.current_time()
        self._open[query, following] = reading
        if len(self._open) > _MAX_OPEN:
            self._open.pop(next(iter(self._open))).cancel()

    async def _expire(self) -> None:
        """Cancel the calls of readers that have stopped."""
        while self._open:
            await trio.sleep(_IDLE)
            for key, reading in list(self._open.items()):
                if reading.used_at is not None and trio.current_time() - reading.used_at >= _IDLE:
                    reading.cancel()
                    del self._open[key]
        self._is_expiring = False

    async def _begin(self, request: Request, query: Query, start: int | Place, limit: int) -> Reading:
        after_place = None
        wanted = streams.ReadReq()
        options = wanted.options
        options.read_direction = int(query.backwards)
        options.resolve_links = query.resolve_links
        options.uuid_option.structured.SetInParent()
        options.control_option.compatibility = 1
        options.count = limit
        if isinstance(start, Place):
            if start.prepare > start.commit and query.backwards:
                start = await self._next_event(request, query, start)
            if start.prepare > start.commit:
                after_place = start
                # The event before this place comes too, and is left out.
                options.count = min(limit + 1, _NO_LIMIT)
            set_log_place(options.all, start)
        else:
            options.stream.stream_identifier.stream_name = query.stream.encode()
            if start < 0:
                options.stream.end.SetInParent()
            else:
                options.stream.revision = start
        if query.filter:
            set_filter(options.filter, schema.Filter.FromString(query.filter), _WINDOW)
        else:
            options.no_filter.SetInParent()
        call = await self._exchange.call("streams.Streams/Read", request, requires_leader=query.requires_leader)
        await call.send(wanted, end=True)
        return Reading(call, limit, after_place)

    async def _next_event(self, request: Request, query: Query, start: Place) -> Place:
        """Return where to begin to read backwards so that the event before `start` comes first."""
        reading = await self._begin(request, query._replace(backwards=False, filter=b""), start, 1)
        await reading.fill(1)
        return place_of(reading.events[0]) if reading.events else Place(-1, -1)


def place_of(event: Any) -> Place:
    """Return the position of an event, or of the link that led to it."""
    record = event.link if event.HasField("link") else event.event
    return Place(record.commit_position, record.prepare_position)


def after(place: Place) -> Place:
    """Return the place between an event at this position and the next one."""
    return Place(place.commit, place.prepare + 1)


def set_log_place(options: Any, place: Place) -> None:
    """Write where a read of the log begins."""
    if place.commit < 0:
        options.end.SetInParent()
    elif place == (0, 0):
        options.start.SetInParent()
    else:
        options.position.commit_position = place.commit
        options.position.prepare_position = min(place)


def set_filter(options: Any, filter: schema.Filter, window: int) -> None:
    """Write a filter. `window` is how many events the server examines at a time."""
    is_by_stream = filter.context == schema.Filter.FilterContext.StreamId
    expression = options.stream_identifier if is_by_stream else options.event_type
    if filter.type == schema.Filter.FilterType.Regex:
        expression.regex = filter.data[0]
    else:
        expression.prefix.extend(filter.data)
    options.max = window
    options.checkpointIntervalMultiplier = 1


def _decode_filter(data: bytes) -> Filter:
    encoded = schema.Filter.FromString(data)
    make = Filter.by_stream if encoded.context == schema.Filter.FilterContext.StreamId else Filter.by_type
    if encoded.type == schema.Filter.FilterType.Regex:
        return make(regex=encoded.data[0])
    return make(*encoded.data)


def _stream_query(message: schema.ReadEvent | schema.ReadStreamEvents, request: Request, *, backwards: bool) -> Query:
    return Query(
        message.event_stream_id,
        backwards,
        message.resolve_link_tos,
        message.require_master,
        b"",
        request.authorization,
    )


def _number(event: Any) -> int:
    """Return the event number in the stream that was read: for a resolved link, the link's."""
    return int((event.link if event.HasField("link") else event.event).stream_revision)
