"""Requests for pages of `$all`, with a filter or without, and for filtered subscriptions (docs/protocol.md, 3.7, 3.8).

If the server does not filter, we read whole pages and drop the events that do not match. The caller gets the
same kind of page either way: few events or none, and a next position after all the events that were examined.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import NamedTuple

from trio_extreme.errors import BadRequest
from trio_extreme.model.events import Events, LogEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Position
from trio_extreme.operations.base import Operation, is_unknown
from trio_extreme.operations.reading import LAST, LogPage, ReadAll, no_progress
from trio_extreme.operations.subscribing import ALL_STREAMS, Confirmation, Subscribe
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, parse

_Context = schema.Filter.FilterContext
_Type = schema.Filter.FilterType

CHECKPOINT_INTERVAL = 10_000
"""The number of examined events without a match after which a checkpoint is reported."""

EVERYTHING = Filter.by_stream(regex=".*")
"""A filter that all events match, for servers that skip events without one."""


def _check_regex(filter: Filter, asked: int, command: int, payload: bytes) -> None:
    """Raise `BadRequest` if this answer to `asked` means that the server cannot read the filter's expression."""
    if filter.regex is not None and command == Command.BAD_REQUEST and not is_unknown(asked, payload):
        msg = f"regex: the server cannot read the regular expression {filter.regex!r}, which must be one of .NET"
        raise BadRequest(msg)


def _encode_filter(filter: Filter) -> schema.Filter:
    return schema.Filter(
        context=_Context.StreamId if filter.by == "stream" else _Context.EventType,
        type=_Type.Prefix if filter.regex is None else _Type.Regex,
        data=filter.prefixes if filter.regex is None else [filter.regex],
    )


class LocalFilter:
    """Applies a filter here. Like servers, it looks at the record itself, which is the link if there is one.

    Raises `InvalidArgument` if Python cannot compile the regular expression.
    """

    def __init__(self, filter: Filter) -> None:
        self._field = "event_stream_id" if filter.by == "stream" else "event_type"
        self._choose = filter.chooser()

    def __call__(self, messages: Sequence[schema.ResolvedEvent]) -> list[schema.ResolvedEvent]:
        """Return the events that match, in order."""
        field, choose = self._field, self._choose
        return [
            message
            for message in messages
            if choose(getattr(message.link if message.HasField("link") else message.event, field))
        ]


class ReadFiltered(ReadAll):
    """Read the events that match among the next `count`, chosen by the server.

    `max_count` and `max_search_window` are equal: if a server up to 22.10 may examine more events than it returns, it
    can skip the rest of an explicit transaction (docs/protocol.md, 3.7).
    """

    def __init__(
        self, filter: Filter, start: Position, count: int, *, backwards: bool, resolve_links: bool, require_master: bool
    ) -> None:
        super().__init__(start, count, backwards=backwards, resolve_links=resolve_links, require_master=require_master)
        self._unfiltered_answer = self.answer
        # The protocol skips 0xBD (docs/protocol.md, pitfall 35).
        if backwards:
            self.command = Command.FILTERED_READ_ALL_EVENTS_BACKWARD
            self.answer = Command.FILTERED_READ_ALL_EVENTS_BACKWARD_COMPLETED
        else:
            self.command = Command.FILTERED_READ_ALL_EVENTS_FORWARD
            self.answer = Command.FILTERED_READ_ALL_EVENTS_FORWARD_COMPLETED
        self._filter = filter
        self.request = schema.FilteredReadAllEvents(
            commit_position=start.commit,
            prepare_position=start.prepare,
            max_count=count,
            max_search_window=count,
            resolve_link_tos=resolve_links,
            require_master=require_master,
            filter=_encode_filter(filter),
        )

    def read(self, payload: bytes) -> LogPage:
        """Return the page. It can be empty without being the last one."""
        done = parse(schema.FilteredReadAllEventsCompleted, payload)
        at, following = self._check(done)
        events = Events(LogEvent, done.events)
        if self._backwards:
            progress = self._start.commit == LAST or is_beyond(self._start, following)
        else:
            progress = is_beyond(following, self._start)
        if events and not progress:
            raise no_progress(following)
        # If nothing was examined, this is the end, whatever the flag says.
        is_end = done.is_end_of_stream or not progress
        unmatched = 0 if is_end else self._count - len(events)
        return LogPage(events, following, is_end, len(payload), at, unmatched)

    def refused(self, command: int, payload: bytes) -> LogPage:
        """Accept a refusal in the reply of an unfiltered read (docs/protocol.md, pitfall 34)."""
        if command == self._unfiltered_answer:
            self._check(parse(schema.ReadAllEventsCompleted, payload))
        _check_regex(self._filter, self.command, command, payload)
        return super().refused(command, payload)


@dataclass
class LogRequests:
    """Makes the requests for pages of `$all`; `filter` is None for all events."""

    filter: Filter | None
    _: KW_ONLY
    backwards: bool
    resolve_links: bool
    require_master: bool

    @cached_property
    def local_filter(self) -> LocalFilter | None:
        """The filter for servers that do not filter. It is compiled late: Python may not understand the expression."""
        return None if self.filter is None else LocalFilter(self.filter)

    def request(self, start: Position, count: int, *, by_server: bool) -> ReadAll:
        """Make the request for the page that begins at `start` and examines `count` events.

        `by_server` says who applies the filter. Without a filter it must be True if the server skips events (see
        `ServerTraits`), and should be False otherwise, because such a read is slower.
        """
        options = {
            "backwards": self.backwards,
            "resolve_links": self.resolve_links,
            "require_master": self.require_master,
        }
        if by_server:
            return ReadFiltered(self.filter or EVERYTHING, start, count, **options)
        operation = ReadAll(start, count, **options)
        operation.local_filter = self.local_filter
        return operation


class ServerTraits(NamedTuple):
    """A server's support for reading `$all`, as detected by `CheckFilterSupport`."""

    #: It filters, which servers do from 20.6 on.
    filters: bool
    #: It skips events if `$all` is read without a filter.
    skips_events: bool


class CheckFilterSupport(Operation[ServerTraits]):
    """Ask whether the server filters, and whether it skips events without a filter.

    Servers count their own marks (one at each start and election) as events of a page, and do not return them. Once
    20.10 has counted as many events as the page may have, it skips the events of explicit transactions. It does so only
    without a filter. Later versions do not. They leave out fields that are zero, such as the position that this request
    asks for, and 20.10 sends them.

    The request examines only the first record of the log. Servers that know the command accept it, so a BadRequest
    means that this one does not.
    """

    command = Command.FILTERED_READ_ALL_EVENTS_FORWARD
    answer = Command.FILTERED_READ_ALL_EVENTS_FORWARD_COMPLETED
    request = schema.FilteredReadAllEvents(
        commit_position=0,
        prepare_position=0,
        max_count=1,
        max_search_window=1,
        resolve_link_tos=False,
        require_master=False,
        filter=schema.Filter(context=_Context.StreamId, type=_Type.Prefix, data=["$"]),
    )

    def read(self, payload: bytes) -> ServerTraits:
        """Return the server's traits, even if the read failed."""
        done = parse(schema.FilteredReadAllEventsCompleted, payload)
        return ServerTraits(filters=True, skips_events=done.HasField("prepare_position"))

    def refused(self, command: int, payload: bytes) -> ServerTraits:
        """Accept the answers that mean yes or no.

        A user without the right to read `$all` gets a refusal that does not show the version. Other users of the
        connection may have the right, so assume the worse: an unnecessary filter only costs time.
        """
        if command == Command.READ_ALL_EVENTS_FORWARD_COMPLETED:
            return ServerTraits(filters=True, skips_events=True)
        if command == Command.BAD_REQUEST:
            return ServerTraits(filters=False, skips_events=False)
        return super().refused(command, payload)


class SubscribeFiltered(Subscribe):
    """Ask the server to push new events of `$all` that match, and to report how far it has searched."""

    command = Command.FILTERED_SUBSCRIBE_TO_STREAM

    def __init__(self, filter: Filter, *, resolve_links: bool) -> None:
        super().__init__(ALL_STREAMS, resolve_links=resolve_links)
        self._filter = filter
        self.request = schema.FilteredSubscribeToStream(
            event_stream_id=ALL_STREAMS,
            resolve_link_tos=resolve_links,
            filter=_encode_filter(filter),
            checkpoint_interval=CHECKPOINT_INTERVAL,
        )

    def refused(self, command: int, payload: bytes) -> Confirmation:
        _check_regex(self._filter, self.command, command, payload)
        return super().refused(command, payload)


def is_beyond(position: Position, other: Position) -> bool:
    """True if a position comes later in the log, as servers see it: they know nothing of `inclusive`."""
    return (position.commit, position.prepare) > (other.commit, other.prepare)


def read_checkpoint(payload: bytes) -> Position:
    """Return the position up to which the server has searched. It has sent what matches there.

    The position is inclusive, because an event may still be written exactly there (KurrentDB#4970).
    """
    reached = parse(schema.CheckpointReached, payload)
    return Position(reached.commit_position, reached.prepare_position, inclusive=True)
