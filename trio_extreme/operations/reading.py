"""Requests for one event, a page of a stream or a page of `$all`; and how many events to ask for at a time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from trio_extreme.errors import AccessDenied, EventNotFound, ProtocolError, ServerError, StreamDeleted, StreamNotFound
from trio_extreme.model.events import Event, Events, LogEvent
from trio_extreme.model.values import ALL, MAX_NUMBER, Position
from trio_extreme.operations.base import Operation, right_denied, server_error, unknown_result
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, decode_text, parse

_Event = schema.ReadEventCompleted.ReadEventResult
_Stream = schema.ReadStreamEventsCompleted.ReadStreamResult
_All = schema.ReadAllEventsCompleted.ReadAllResult
_SUCCESS = _Stream.Success  # the same for all kinds of pages

_POSITIONS = ("commit_position", "prepare_position", "next_commit_position", "next_prepare_position")

LAST = -1
"""On the wire: the last event, the end of a stream, the end of `$all`."""


class StreamPage(NamedTuple):
    """A page of a stream; `size` is in bytes."""

    events: Events[Event]
    next: int
    is_end: bool
    size: int
    last_number: int


class LogPage(NamedTuple):
    """A page of `$all`; `size` is in bytes, `at` is the position that was asked for, as the server understood it.

    With a filter, `unmatched` counts the events that were examined and did not match, as far as this is known.
    `dropped` counts those of them that the server sent and we left out.

    `may_skip_events` is True unless the answer proves that the server is newer than those that skip events without a
    filter; `CheckFilterSupport` finds out whether this one does.
    """

    events: Events[LogEvent]
    next: Position
    is_end: bool
    size: int
    at: Position
    unmatched: int = 0
    dropped: int = 0
    may_skip_events: bool = False


class ReadEvent(Operation[Event]):
    """Read one event by its number, or the last one with `LAST`."""

    command = Command.READ_EVENT
    answer = Command.READ_EVENT_COMPLETED

    def __init__(self, stream: str, number: int, *, resolve_links: bool, require_master: bool) -> None:
        self._stream = stream
        self._number = number
        self._resolve_links = resolve_links
        self.request = schema.ReadEvent(
            event_stream_id=stream,
            event_number=number,
            resolve_link_tos=resolve_links,
            require_master=require_master,
        )

    def read(self, payload: bytes) -> Event:
        done = parse(schema.ReadEventCompleted, payload)
        if done.result == _Event.Success and (done.event.event.event_type or done.event.link.event_type):
            return Event(done.event)
        # A success without an event means that a stream has no metadata (docs/protocol.md, 3.4).
        if done.result in (_Event.NotFound, _Event.Success):
            raise EventNotFound(self._stream, self._number)
        if done.result == _Event.NoStream:
            raise StreamNotFound(self._stream)
        raise _refusal(done, self._stream, resolve_links=self._resolve_links)


class ReadStream(Operation[StreamPage]):
    """Read a page of a stream."""

    can_be_forwarded = True

    def __init__(
        self, stream: str, start: int, count: int, *, backwards: bool, resolve_links: bool, require_master: bool | None
    ) -> None:
        self.require_master = require_master
        self.command = Command.READ_STREAM_EVENTS_BACKWARD if backwards else Command.READ_STREAM_EVENTS_FORWARD
        self.answer = self.command + 1
        self._stream = stream
        self._start = start
        self._count = count
        self._backwards = backwards
        self._resolve_links = resolve_links
        self.request = schema.ReadStreamEvents(
            event_stream_id=stream,
            from_event_number=start,
            max_count=count,
            resolve_link_tos=resolve_links,
            require_master=require_master is not False,
        )

    def read(self, payload: bytes) -> StreamPage:
        done = parse(schema.ReadStreamEventsCompleted, payload)
        if done.result != _SUCCESS:
            if done.result == _Stream.NoStream:
                raise StreamNotFound(self._stream, done.last_event_number)
            raise _refusal(done, self._stream, resolve_links=self._resolve_links)
        following = done.next_event_number
        if following == MAX_NUMBER and not done.events:
            # `$tb` hides all events. Newer servers say themselves that the stream was soft-deleted. 3.9 sends this page
            # and cannot read the next one.
            raise StreamNotFound(self._stream, done.last_event_number)
        _check_count(len(done.events), self._count)
        if self._backwards:
            progress = following >= 0 and (following < self._start or self._start == LAST)
        else:
            progress = following > self._start
        if not progress and not done.is_end_of_stream:
            raise no_progress(following)
        events = Events(Event, done.events)
        return StreamPage(events, following, done.is_end_of_stream, len(payload), done.last_event_number)


def _refusal(
    done: schema.ReadEventCompleted | schema.ReadStreamEventsCompleted, stream: str, *, resolve_links: bool
) -> Exception:
    results = _Event if isinstance(done, schema.ReadEventCompleted) else _Stream
    if done.result == results.StreamDeleted:
        return StreamDeleted(stream)
    if done.result == results.AccessDenied:
        return _read_denied(stream, resolve_links=resolve_links)
    if done.result == results.Error:
        return server_error(done.error)
    return unknown_result("a read was answered", done.result)


class ReadAll(Operation[LogPage]):
    """Read a page of `$all`."""

    #: Selects the events to keep, if there is a filter and the server cannot apply it.
    local_filter: Callable[[Sequence[schema.ResolvedEvent]], Sequence[schema.ResolvedEvent]] | None = None

    def __init__(
        self, start: Position, count: int, *, backwards: bool, resolve_links: bool, require_master: bool
    ) -> None:
        self.command = Command.READ_ALL_EVENTS_BACKWARD if backwards else Command.READ_ALL_EVENTS_FORWARD
        self.answer = self.command + 1
        self._start = start
        self._count = count
        self._backwards = backwards
        self._resolve_links = resolve_links
        self.request = schema.ReadAllEvents(
            commit_position=start.commit,
            prepare_position=start.prepare,
            max_count=count,
            resolve_link_tos=resolve_links,
            require_master=require_master,
        )

    def read(self, payload: bytes) -> LogPage:
        """Return the page. Only the last one is empty; there is no flag for the end (docs/protocol.md, pitfall 30)."""
        done = parse(schema.ReadAllEventsCompleted, payload)
        at, following = self._check(done)
        earlier, later = (following, self._start) if self._backwards else (self._start, following)
        if done.events and not (earlier < later or self._start.commit == LAST):
            raise no_progress(following)
        # Newer servers leave out fields that are zero, as one of these often is.
        may_skip_events = all(map(done.HasField, _POSITIONS))
        events = Events(LogEvent, done.events if self.local_filter is None else self.local_filter(done.events))
        dropped = len(done.events) - len(events)
        return LogPage(events, following, not done.events, len(payload), at, dropped, dropped, may_skip_events)

    def _check(
        self, done: schema.ReadAllEventsCompleted | schema.FilteredReadAllEventsCompleted
    ) -> tuple[Position, Position]:
        """Return where this page and the next one begin, or raise the error for a refusal."""
        if done.result != _SUCCESS:
            if done.result == _All.AccessDenied:
                raise _read_denied(ALL, resolve_links=self._resolve_links)
            if done.result == _All.Error:
                # Servers take any bytes for an event, so their text speaks of a damaged log.
                raise ServerError(
                    f"the log cannot be read at {self._start}: is that the position of an event on this server? "
                    f"A checkpoint from before a reset is not. It says: {decode_text(done.error.encode())}"
                )
            raise unknown_result("a read was answered", done.result)
        _check_count(len(done.events), self._count)
        at = Position(done.commit_position, done.prepare_position)
        return at, Position(done.next_commit_position, done.next_prepare_position)


def _read_denied(stream: str, *, resolve_links: bool) -> AccessDenied:
    # Servers up to 5.0 refuse the whole page if the user may not read the target of a link.
    return right_denied(stream, "$r", ", or the target of a link in it" if resolve_links else "")


def _check_count(received: int, count: int) -> None:
    """Refuse a page with more events than were asked for, which could fill the memory."""
    if received > count:
        raise ProtocolError(f"the peer sent a page of {received:,} events, but {count:,} were requested")


def no_progress(following: object) -> ProtocolError:
    """The error for a page after which reading would continue where it began, for ever."""
    return ProtocolError(f"the peer sent a page that continues at {following}, which is no progress")


# --- how many events to ask for

PAGE_BYTES = 1024 * 1024
"""The size that a page should have. Servers from 4.1 on disconnect a client with 10 MiB unread (pitfall 19)."""

FIRST_PAGE = 8
"""Events of the first page, before their size is known. With 1 MiB each it still stays below the servers' limit."""

GROWTH = 8
"""The largest factor by which a page grows."""

MAX_FILTERED = 8
"""How many times `PAGE_BYTES` a filtered page may have if all the examined events match."""


class PageSizer:
    """Chooses the number of events of the next page from their mean size, so that pages have about `PAGE_BYTES`."""

    def __init__(self, limit: int, page_bytes: int = PAGE_BYTES) -> None:
        self._limit = limit
        self._page_bytes = page_bytes
        # Bytes per examined event, and per event that was sent. They differ only if the server filters.
        self._mean = self._mean_sent = 0.0
        self.count = min(limit, FIRST_PAGE)

    def learn(self, events: int, size: int, unsent: int = 0) -> None:
        """Take a page into account. `unsent` counts the events that the server's filter left out."""
        if events:
            self._mean_sent = _fade(self._mean_sent, size / events)
        if events or unsent:
            self._mean = _fade(self._mean, size / (events + unsent))
        fitting = int(self._page_bytes / self._mean) if self._mean else FIRST_PAGE
        if self._mean_sent:
            fitting = min(fitting, int(MAX_FILTERED * self._page_bytes / self._mean_sent))
        if events or unsent:
            self.count = max(1, min(self._limit, fitting, self.count * GROWTH))
        else:
            # An empty page says nothing about sizes, only that pages arrive again.
            self.count = max(self.count, min(self._limit, fitting, FIRST_PAGE))

    def shrink(self, asked: int) -> bool:
        """Ask for a quarter of the events after a page that did not arrive. False if that page had only one."""
        if asked == 1:
            return False
        self.count = max(1, asked // 4)
        return True


def _fade(mean: float, new: float) -> float:
    """Return the new mean: old pages count less and less, because streams change."""
    return (mean + new) / 2 if mean else new
