"""Pages of streams and of the log. One call reads on from page to page, as fast as the engine asks.

A reader's first page has a call of its own. If the reader continues, the next call has no limit, and HTTP/2 makes the
server wait between pages.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Any, TypeAlias

import trio
from google.protobuf.message import Message

from trio_extreme.gateway.events import fill_resolved, fill_with_positions, name_stream
from trio_extreme.gateway.exchange import Request
from trio_extreme.gateway.reads import LogPosition, Query, Read, find_end, number_of, open_read, position_of, read_now
from trio_extreme.gateway.refusals import FILTERED, completed
from trio_extreme.gateway.unanswered import UnansweredAppends
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import MAX_NUMBER
from trio_extreme.operations.filtering import LocalFilter
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command

_MAX_OPEN = 8
"""The limit for calls that wait for their reader's next page. Each can hold 4 MiB."""
_IDLE = 10.0
"""Seconds after which such a call is ended."""
_SEARCH = 1.0
"""Seconds after which a filtered read returns an incomplete page."""

_EventResult = schema.ReadEventCompleted.ReadEventResult
_StreamResult = schema.ReadStreamEventsCompleted.ReadStreamResult
_PageKey: TypeAlias = tuple[str, Query, int | LogPosition]
"""The credentials, the options and the start of a page."""


class Pages:
    """Answers the engine's requests for events and pages."""

    def __init__(self, unanswered: UnansweredAppends) -> None:
        self._unanswered = unanswered
        # Both are keyed by the next page: calls that wait for it, and readers that need a new call for it.
        self._open: dict[_PageKey, Read] = {}
        self._stopped: deque[_PageKey] = deque(maxlen=64)

    async def answer(self, request: Request) -> None:
        """Raises `CallFailed` and `RequestReset`."""
        if request.command == Command.READ_EVENT:
            done = await _read_event(request, request.decode())
        elif request.command in (Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD):
            done = await self._read_stream(request, request.decode())
        else:
            done = await self._read_log(request, request.decode())
        await request.exchange.confirm_alive()
        request.reply(completed(request.command), done)

    async def _read_stream(self, request: Request, message: schema.ReadStreamEvents) -> Message:
        backwards = request.command == Command.READ_STREAM_EVENTS_BACKWARD
        query = Query(message.event_stream_id, backwards, message.resolve_link_tos, message.require_master)
        start, count = message.from_event_number, message.max_count
        read = await self._resume_or_open(request, query, start, count)
        await read.fill(count)
        hidden = -1
        is_lookup = backwards and query.requires_leader and not query.resolve_links
        if read.is_missing and is_lookup and query.stream in self._unanswered:
            # Servers report the last number of a soft-deleted stream only when they refuse an append.
            # This one has no events, and expects a number that no stream reaches.
            impossible = name_stream(query.stream) | {"revision": MAX_NUMBER // 2}
            wrong = (await request.ask("Streams/Append", options=impossible)).wrong_expected_version
            if wrong.HasField("current_revision"):
                hidden = wrong.current_revision
                # The stream may also have been created just now.
                read = await read_now(request, query, start, count)
        if read.is_missing:
            return schema.ReadStreamEventsCompleted(result=_StreamResult.NoStream, last_event_number=hidden)
        events, is_end = read.take(count)
        done = schema.ReadStreamEventsCompleted(result=_StreamResult.Success)
        add = done.events.add
        for event in events:
            fill_resolved(add(), event)
        last = number_of(events[-1]) if events else -1
        done.last_event_number = read.last_number if backwards else max(read.last_number, last)
        if backwards:
            done.next_event_number = -1 if is_end else last - 1
            done.is_end_of_stream = done.next_event_number < 0
        else:
            done.next_event_number = last + 1 if events else max(start, read.last_number + 1)
            done.is_end_of_stream = is_end or (bool(events) and last == read.last_number and read.used_at is None)
        if not done.is_end_of_stream:
            self._keep(request, read, query, done.next_event_number)
        return done

    async def _read_log(self, request: Request, message: schema.FilteredReadAllEvents) -> Any:
        is_filtered = request.command in FILTERED
        backwards = request.command in (Command.READ_ALL_EVENTS_BACKWARD, Command.FILTERED_READ_ALL_EVENTS_BACKWARD)
        encoded_filter = message.filter.SerializeToString() if is_filtered else b""
        query = Query("", backwards, message.resolve_link_tos, message.require_master, encoded_filter)
        start = following = LogPosition(message.commit_position, message.prepare_position)
        done: Any = MESSAGES[completed(request.command)]()
        is_end = start.commit < 0 and not backwards
        if is_end:
            # Nothing follows the end. The question is where it is.
            start = following = await find_end(request, requires_leader=query.requires_leader)
        else:
            read = await self._resume_or_open(request, query, start, message.max_count)
            with trio.move_on_after(_SEARCH if is_filtered else inf):
                await read.fill(message.max_count)
            if is_filtered and not read.events and not read.has_ended:
                following = await _find_progress(request, query, start, read)
            events, is_end = read.take(message.max_count)
            fill_with_positions(done.events, events)
            if events:
                following = position_of(events[-1]) if backwards else position_of(events[-1]).after()
            if not is_end:
                self._keep(request, read, query, following)
            elif is_filtered and not backwards:
                following = max(following, read.log_end)
        if is_filtered:
            done.is_end_of_stream = is_end
        done.commit_position = start.commit
        # Servers that leave out zeros do not skip events (see `CheckFilterSupport`), and gRPC never does.
        if start.prepare:
            done.prepare_position = start.prepare
        done.next_commit_position, done.next_prepare_position = following
        return done

    async def _resume_or_open(self, request: Request, query: Query, start: int | LogPosition, count: int) -> Read:
        """Return the call that has waited for this page, or a new one if that has nothing more."""
        key = request.authorization, query, start
        if read := self._open.pop(key, None):
            request.calls.append(read.call)
            with trio.move_on_after(_SEARCH if query.filter else inf):
                await read.fill(1)
            if read.events or not read.has_ended:
                return read
        # A filtered read may miss events that are written from now on.
        log_end = await find_end(request) if query.filter and not query.backwards else LogPosition(0, 0)
        read = await open_read(request, query, start, MAX_NUMBER if key in self._stopped else count)
        read.log_end = log_end
        return read

    def _keep(self, request: Request, read: Read, query: Query, following: int | LogPosition) -> None:
        """Keep a call for the reader's next page, unless that of another reader waits at the same event."""
        key = request.authorization, query, following
        if read.has_ended and not read.events:
            self._stopped.append(key)
        elif key not in self._open:
            request.calls.remove(read.call)
            read.used_at = trio.current_time()
            self._open[key] = read
            if len(self._open) > _MAX_OPEN:
                self._open.pop(next(iter(self._open))).call.cancel()

    def discard(self, stream: str) -> None:
        """Drop the events that were read ahead in a stream, because they may have been deleted."""
        for key in [key for key in self._open if key[1].stream == stream]:
            self._open.pop(key).call.cancel()

    async def cancel_idle_calls(self) -> None:
        while True:
            await trio.sleep(_IDLE)
            for key, read in list(self._open.items()):
                if read.used_at is not None and trio.current_time() - read.used_at >= _IDLE:
                    self._open.pop(key).call.cancel()


async def _read_event(request: Request, message: schema.ReadEvent) -> Message:
    number = message.event_number
    query = Query(message.event_stream_id, number < 0, message.resolve_link_tos, message.require_master)
    read = await read_now(request, query, number)
    done = schema.ReadEventCompleted(result=_EventResult.NoStream if read.is_missing else _EventResult.NotFound)
    if read.events and number in (-1, number_of(read.events[0])):
        done.result = _EventResult.Success
        fill_resolved(done.event, read.events[0])
    return done


async def _find_progress(request: Request, query: Query, start: LogPosition, read: Read) -> LogPosition:
    """Return a position that a filtered read without results has passed, or wait until it finds something."""
    if not query.backwards:
        if start.prepare > start.commit:
            # Another name for the same position, because the engine takes a page without progress for the last.
            return start.after()
        first = await read_now(request, query._replace(filter=b""), start)
        resolved = schema.ReadAllEventsCompleted()
        fill_with_positions(resolved.events, first.events)
        encoded = schema.Filter.FromString(query.filter)
        make = Filter.by_stream if encoded.context == schema.Filter.FilterContext.StreamId else Filter.by_type
        wanted = make(regex=encoded.data[0]) if encoded.type == schema.Filter.FilterType.Regex else make(*encoded.data)
        if first.events and not LocalFilter(wanted)(resolved.events):
            return position_of(first.events[0]).after()
    await read.fill(1)
    return start
