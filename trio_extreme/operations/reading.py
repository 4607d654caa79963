"""Requests for one event, a page of a stream or a page of `$all`; and how many events to ask for at a time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, NoReturn

from trio_extreme.errors import AccessDenied, EventNotFound, ProtocolError, ServerError, StreamDeleted, StreamNotFound
from trio_extreme.model.events import Event, Events, LogEvent
from trio_extreme.model.values import ALL, MAX_NUMBER, Position
from trio_extreme.operations.base import Operation, right_denied, server_error, unknown_result
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, decode_text, parse

_Event = schema.ReadEventCompleted.ReadEventResult
_Stream = schema.ReadStreamEventsCompleted.ReadStreamResult
_All = schema.ReadAllEventsCompleted.ReadAllResult
_STREAM_SUCCESS = _Stream.Success
_ALL_SUCCESS = _All.Success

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
        """Return the event."""
        done = parse(schema.ReadEventCompleted, payload)
        if done.result == _Event.Success and (done.event.event.event_type or done.event.link.event_type):
            return Event(done.event)
        # A success without an event means that a stream has no metadata (docs/protocol.md, 3.4).
        if done.result in (_Event.NotFound, _Event.Success):
            raise EventNotFound(self._stream, self._number)
        if done.result == _Event.NoStream:
            raise StreamNotFound(self._stream)
        if done.result == _Event.StreamDeleted:
            raise StreamDeleted(self._stream)
        if done.result == _Event.AccessDenied:
            raise _read_denied(self._stream, resolve_links=self._resolve_links)
        if done.result == _Event.Error:
            raise server_error(done.error)
        raise unknown_result("a read was answered", done.result)


class ReadStream(Operation[StreamPage]):
    """Read a page of a stream."""

    def __init__(
        self, stream: str, start: int, count: int, *, backwards: bool, resolve_links: bool, require_master: bool
    ) -> None:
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
            require_master=require_master,
        )

    def read(self, payload: bytes) -> StreamPage:
        """Return the page."""
        done = parse(schema.ReadStreamEventsCompleted, payload)
        if done.result != _STREAM_SUCCESS:
            self._raise_refusal(done)
        following = done.next_event_number
        if following == MAX_NUMBER and not done.events:
            # `$tb` hides all events. Newer servers say themselves that the stream was soft-deleted. 3.9 sends this page
            # and cannot read the next one.
            raise StreamNotFound(self._stream, done.last_event_number)
        check_count(len(done.events), self._count)
        if self._backwards:
            progress = following >= 0 and (following < self._start or self._start == LAST)
        else:
            progress = following > self._start
        if not progress and not done.is_end_of_stream:
            raise no_progress(following)
        events = Events(Event, done.events)
        return StreamPage(events, following, done.is_end_of_stream, len(payload), done.last_event_number)

    def _raise_refusal(self, done: schema.ReadStreamEventsCompleted) -> NoReturn:
        if done.result == _Stream.NoStream:
            raise StreamNotFound(self._stream, done.last_event_number)
        if done.result == _Stream.StreamDeleted:
            raise StreamDeleted(self._stream)
        if done.result == _Stream.AccessDenied:
            raise _read_denied(self._stream, resolve_links=self._resolve_links)
        if done.result == _Stream.Error:
            raise server_error(done.error)
        raise unknown_result("a read was answered", done.result)


class ReadAll(Operation[LogPage]):
    """Read a page of `$all`."""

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
        if done.result != _ALL_SUCCESS:
            raise_log_refusal(done.result, done.error, self._start, resolve_links=self._resolve_links)
        at = Position(done.commit_position, done.prepare_position)
        following = Position(done.next_commit_position, done.next_prepare_position)
        check_count(len(done.events), self._count)
        earlier, later = (following, self._start) if self._backwards else (self._start, following)
        if done.events and not (earlier < later or self._start.commit == LAST):
            raise no_progress(following)
        # Newer servers leave out fields that are zero, as one of these often is.
        may_skip_events = all(map(done.HasField, _POSITIONS))
        events, dropped = self._select(done.events)
        is_end = not done.events
        return LogPage(events, following, is_end, len(payload), at, dropped, dropped, may_skip_events)

    def _select(self, messages: Sequence[schema.ResolvedEvent]) -> tuple[Events[LogEvent], int]:
        """Return the events that are wanted, and how many are not."""
        return Events(LogEvent, messages), 0


def raise_log_refusal(result: int, text: str, start: Position, *, resolve_links: bool) -> NoReturn:
    """Raise the error for a refused read of `$all`, filtered or not."""
    if result == _All.AccessDenied:
        raise _read_denied(ALL, resolve_links=resolve_links)
    if result == _All.Error:
        # Servers take any bytes for an event, so their text speaks of a damaged log.
        msg = (
            f"the log cannot be read at {start}: is that the position of an event on this server? "
            "A checkpoint from before a reset is not. It says: "
        )
        raise ServerError(msg + decode_text(text.encode()))
    raise unknown_result("a read was answered", result)


def _read_denied(stream: str, *, resolve_links: bool) -> AccessDenied:
    # Servers up to 5.0 refuse the whole page if the user may not read the target of a link.
    return right_denied(stream, "$r", ", or the target of a link in it" if resolve_links else "")


def check_count(received: int, count: int) -> None:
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
        self._mean = 0.0
        self.count = min(limit, FIRST_PAGE)

    def learn(self, events: int, size: int) -> None:
        """Take a page into account. An empty one says nothing about sizes, but that pages arrive again."""
        if events:
            self._mean = _fade(self._mean, size / events)
            self.count = max(1, min(self._limit, self._fitting, self.count * GROWTH))
        else:
            self.count = max(self.count, min(self._limit, self._fitting, FIRST_PAGE))

    @property
    def _fitting(self) -> int:
        return int(self._page_bytes / self._mean) if self._mean else FIRST_PAGE

    def shrink(self, asked: int) -> bool:
        """Ask for a quarter of the events after a page that did not arrive. False if that page had only one."""
        if asked == 1:
            return False
        self.count = max(1, asked // 4)
        return True


class SearchSizer(PageSizer):
    """Chooses how many events to examine for the next page if only some match a filter."""

    def __init__(self, limit: int, page_bytes: int = PAGE_BYTES) -> None:
        super().__init__(limit, page_bytes)
        self._mean_sent = 0.0

    def learn_search(self, sent: int, unsent: int, size: int) -> None:
        """Take a page into account: the events that the server sent, and those that it examined and did not send."""
        if sent:
            self._mean_sent = _fade(self._mean_sent, size / sent)
        self.learn(sent + unsent, size)

    @property
    def _fitting(self) -> int:
        fitting = super()._fitting
        return min(fitting, int(MAX_FILTERED * self._page_bytes / self._mean_sent)) if self._mean_sent else fitting


def _fade(mean: float, new: float) -> float:
    """Return the new mean: old pages count less and less, because streams change."""
    return (mean + new) / 2 if mean else new
