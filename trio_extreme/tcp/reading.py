"""Reads of events and pages as TCP messages (docs/internals/protocol.md, 3.4 to 3.7)."""

from collections.abc import Sequence
from typing import NoReturn

from trio_extreme.errors import EventNotFound, ProtocolError, ServerError, StreamDeleted, StreamNotFound
from trio_extreme.model.events import Event, Events, LogEvent, Positioned
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import ALL, MAX_NUMBER, Position
from trio_extreme.operations.base import server_error
from trio_extreme.operations.filtering import CheckFilterSupport, ReadFiltered, ServerTraits, is_beyond
from trio_extreme.operations.reading import (
    LAST,
    LogPage,
    ReadAll,
    ReadOne,
    ReadStream,
    StreamPage,
    read_denied,
    unreadable_position,
    unreadable_regex,
)
from trio_extreme.tcp.refusals import is_unknown, raise_refusal, unknown_result
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, parse

_Event = schema.ReadEventCompleted.ReadEventResult
_Stream = schema.ReadStreamEventsCompleted.ReadStreamResult
_All = schema.ReadAllEventsCompleted.ReadAllResult
_SUCCESS = _Stream.Success  # the same for all kinds of pages
_Context = schema.Filter.FilterContext
_Type = schema.Filter.FilterType

_POSITIONS = ("commit_position", "prepare_position", "next_commit_position", "next_prepare_position")

UNFILTERED_ANSWERS: dict[int, int] = {
    Command.FILTERED_READ_ALL_EVENTS_FORWARD: Command.READ_ALL_EVENTS_FORWARD_COMPLETED,
    Command.FILTERED_READ_ALL_EVENTS_BACKWARD: Command.READ_ALL_EVENTS_BACKWARD_COMPLETED,
}
"""Servers deny a filtered read in the reply of an unfiltered one (docs/internals/protocol.md, pitfall 34)."""


def encode_read_one[T](read: ReadOne[T]) -> tuple[int, bytes]:
    message = schema.ReadEvent(
        event_stream_id=read.stream,
        event_number=read.number,
        resolve_link_tos=read.resolve_links,
        require_master=read.require_master is not False,
    )
    return Command.READ_EVENT, message.SerializeToString()


def read_one[T](read: ReadOne[T], payload: bytes) -> T:
    done = parse(schema.ReadEventCompleted, payload)
    if done.result == _Event.Success and (done.event.event.event_type or done.event.link.event_type):
        return read.value_of(Event(done.event))
    # A success without an event means that a stream has no metadata (docs/internals/protocol.md, 3.4).
    if done.result in (_Event.NotFound, _Event.Success):
        return read.value_without(EventNotFound(read.stream, read.number))
    if done.result == _Event.NoStream:
        return read.value_without(StreamNotFound(read.stream))
    return read.value_without(_refusal(done, read.stream, resolve_links=read.resolve_links))


def encode_read_stream(read: ReadStream) -> tuple[int, bytes]:
    message = schema.ReadStreamEvents(
        event_stream_id=read.stream,
        from_event_number=read.start,
        max_count=read.count,
        resolve_link_tos=read.resolve_links,
        require_master=read.require_master is not False,
    )
    command = Command.READ_STREAM_EVENTS_BACKWARD if read.backwards else Command.READ_STREAM_EVENTS_FORWARD
    return command, message.SerializeToString()


def read_stream_page(read: ReadStream, payload: bytes) -> StreamPage:
    done = parse(schema.ReadStreamEventsCompleted, payload)
    if done.result != _SUCCESS:
        if done.result == _Stream.NoStream:
            raise StreamNotFound(read.stream, done.last_event_number)
        raise _refusal(done, read.stream, resolve_links=read.resolve_links)
    following = done.next_event_number
    if following == MAX_NUMBER and not done.events:
        # `$tb` hides all events. Newer servers say themselves that the stream was soft-deleted. 3.9 sends this page
        # and cannot read the next one.
        raise StreamNotFound(read.stream, done.last_event_number)
    _check_count(len(done.events), read.count)
    if read.backwards:
        progress = following >= 0 and (following < read.start or read.start == LAST)
    else:
        progress = following > read.start
    if not progress and not done.is_end_of_stream:
        raise _no_progress(following)
    last = done.last_event_number
    if messages := done.events:
        # Servers look up the last number before the events, so an append in between leaves it too low.
        newest = messages[0 if read.backwards else -1]
        last = max(last, (newest.link if newest.HasField("link") else newest.event).event_number)
    return StreamPage(Events(Event, messages), following, done.is_end_of_stream, len(payload), last)


def _refusal(
    done: schema.ReadEventCompleted | schema.ReadStreamEventsCompleted, stream: str, *, resolve_links: bool
) -> ServerError:
    results = _Event if isinstance(done, schema.ReadEventCompleted) else _Stream
    if done.result == results.StreamDeleted:
        return StreamDeleted(stream)
    if done.result == results.AccessDenied:
        return read_denied(stream, resolve_links=resolve_links)
    if done.result == results.Error:
        return server_error(done.error)
    raise unknown_result("a read was answered", done.result)


# --- the log


def encode_read_all(read: ReadAll) -> tuple[int, bytes]:
    message = schema.ReadAllEvents(
        commit_position=read.start.commit,
        prepare_position=read.start.prepare,
        max_count=read.count,
        resolve_link_tos=read.resolve_links,
        require_master=read.require_master,
    )
    command = Command.READ_ALL_EVENTS_BACKWARD if read.backwards else Command.READ_ALL_EVENTS_FORWARD
    return command, message.SerializeToString()


def read_log_page(read: ReadAll, payload: bytes) -> LogPage:
    """Return the page. Only the last one is empty; there is no flag for the end.

    See docs/internals/protocol.md, pitfall 30.
    """
    done = parse(schema.ReadAllEventsCompleted, payload)
    at, following = _check_log_page(read, done)
    earlier, later = (following, read.start) if read.backwards else (read.start, following)
    if done.events and not (earlier < later or read.start.commit == LAST):
        raise _no_progress(following)
    # Newer servers leave out fields that are zero, as one of these often is.
    may_skip_events = all(map(done.HasField, _POSITIONS))
    messages = _without_passed(read, done.events)
    events = Events(LogEvent, messages if read.local_filter is None else read.local_filter(messages))
    dropped = len(done.events) - len(events)
    return LogPage(events, following, not done.events, len(payload), at, dropped, dropped, may_skip_events)


def encode_read_filtered(read: ReadFiltered) -> tuple[int, bytes]:
    """Encode it with equal `max_count` and `max_search_window`.

    If a server up to 22.10 may examine more events than it returns, it can skip the rest of an explicit transaction.
    """
    message = schema.FilteredReadAllEvents(
        commit_position=read.start.commit,
        prepare_position=read.start.prepare,
        max_count=read.count,
        max_search_window=read.count,
        resolve_link_tos=read.resolve_links,
        require_master=read.require_master,
        filter=encode_filter(read.filter),
    )
    command = Command.FILTERED_READ_ALL_EVENTS_BACKWARD if read.backwards else Command.FILTERED_READ_ALL_EVENTS_FORWARD
    return command, message.SerializeToString()


def read_filtered_page(read: ReadFiltered, payload: bytes) -> LogPage:
    done = parse(schema.FilteredReadAllEventsCompleted, payload)
    at, following = _check_log_page(read, done)
    events = Events(LogEvent, _without_passed(read, done.events))
    if read.backwards:
        progress = read.start.commit == LAST or is_beyond(read.start, following)
    else:
        progress = is_beyond(following, read.start)
    if events and not progress:
        raise _no_progress(following)
    # If nothing was examined, this is the end, whatever the flag says.
    is_end = done.is_end_of_stream or not progress
    unmatched = 0 if is_end else read.count - len(events)
    return LogPage(events, following, is_end, len(payload), at, unmatched)


def refuse_filtered(read: ReadFiltered, asked: int, command: int, payload: bytes) -> NoReturn:
    if command == UNFILTERED_ANSWERS[asked]:
        _check_log_page(read, parse(schema.ReadAllEventsCompleted, payload))
    check_regex(read.filter, asked, command, payload)
    raise_refusal(asked, command, payload)


def encode_filter(filter: Filter) -> schema.Filter:
    return schema.Filter(
        context=_Context.StreamId if filter.by == "stream" else _Context.EventType,
        type=_Type.Prefix if filter.regex is None else _Type.Regex,
        data=filter.prefixes if filter.regex is None else [filter.regex],
    )


def check_regex(filter: Filter, asked: int, command: int, payload: bytes) -> None:
    """Raise `BadRequest` if this answer to `asked` means that the server cannot read the filter's expression."""
    if filter.regex is not None and command == Command.BAD_REQUEST and not is_unknown(asked, payload):
        raise unreadable_regex(filter.regex)


def _check_log_page(
    read: ReadAll, done: schema.ReadAllEventsCompleted | schema.FilteredReadAllEventsCompleted
) -> tuple[Position, Position]:
    """Return where this page and the next one begin, or raise the error for a refusal."""
    if done.result != _SUCCESS:
        if done.result == _All.AccessDenied:
            raise read_denied(ALL, resolve_links=read.resolve_links)
        if done.result == _All.Error:
            raise unreadable_position(read.start, done.error)
        raise unknown_result("a read was answered", done.result)
    _check_count(len(done.events), read.count)
    at = Position(done.commit_position, done.prepare_position)
    return at, Position(done.next_commit_position, done.next_prepare_position)


def _without_passed(read: ReadAll, messages: Sequence[Positioned]) -> Sequence[Positioned]:
    """Leave out the event at a start that is `past` it, as a connection over gRPC gives them."""
    start = read.start
    if (
        start.past
        and messages
        and (messages[0].commit_position, messages[0].prepare_position)
        == (
            start.commit,
            start.prepare,
        )
    ):
        return messages[1:]
    return messages


def _check_count(received: int, count: int) -> None:
    """Refuse a page with more events than were asked for, which could fill the memory."""
    if received > count:
        raise ProtocolError(f"the peer sent a page of {received:,} events, but {count:,} were requested")


def _no_progress(following: object) -> ProtocolError:
    """Return the error for a page after which reading would continue where it began, for ever."""
    return ProtocolError(f"the peer sent a page that continues at {following}, so the read makes no progress")


# --- the probe for filters


def encode_probe(_: CheckFilterSupport) -> tuple[int, bytes]:
    """Encode a filtered read that examines only the first record of the log."""
    first = ReadFiltered(
        Filter.by_stream("$"), Position(0, 0), 1, backwards=False, resolve_links=False, require_master=False
    )
    return encode_read_filtered(first)


def read_probe(_: CheckFilterSupport, payload: bytes) -> ServerTraits:
    """Return the server's traits, even if the read failed.

    Servers count their own marks (one at each start and election) as events of a page, and do not return them. Once
    20.10 has counted as many events as the page may have, it skips the events of explicit transactions. It does so only
    without a filter. Later versions do not. They leave out fields that are zero, such as the position that the probe
    asks for, and 20.10 sends them.
    """
    done = parse(schema.FilteredReadAllEventsCompleted, payload)
    return ServerTraits(filters=True, skips_events=done.HasField("prepare_position"))


def refuse_probe(_: CheckFilterSupport, asked: int, command: int, payload: bytes) -> ServerTraits:
    """Accept the answers that mean yes or no. Servers that know the command accept the probe.

    A user without the right to read `$all` gets a refusal that does not show the version. Other users of the connection
    may have the right, so assume the worse: an unnecessary filter only costs time.
    """
    if command == Command.READ_ALL_EVENTS_FORWARD_COMPLETED:
        return ServerTraits(filters=True, skips_events=True)
    if command != Command.BAD_REQUEST:
        raise_refusal(asked, command, payload)
    return ServerTraits(filters=False, skips_events=False)
