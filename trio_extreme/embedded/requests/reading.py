"""Requests that read events, streams and the log (docs/internals/protocol.md, 3.4 to 3.7).

Events are serialized when they are written. A page joins those bytes and encodes only the remaining fields.
"""

from collections.abc import Iterable, Sequence

from google.protobuf.message import Message

from trio_extreme.embedded.requests.acl import ALL_STREAM, is_allowed
from trio_extreme.embedded.requests.clients import COMPLETED, Request, require
from trio_extreme.embedded.requests.filters import Search, make_predicate
from trio_extreme.embedded.storage.encoding import Form, encode
from trio_extreme.embedded.storage.log import LogPage, LogReadError
from trio_extreme.embedded.storage.metadata import META, Right
from trio_extreme.embedded.storage.reading import (
    EventResult,
    StreamPage,
    StreamResult,
    check_max_age,
    link_target,
    read_event,
    read_for_client,
    resolve,
)
from trio_extreme.embedded.storage.records import (
    LINK_TYPE,
    WIDE_TOMBSTONE,
    LogPosition,
    Record,
    Resolved,
    encode_field,
    encode_indexed,
    encode_resolved,
    encode_stored,
)
from trio_extreme.embedded.storage.store import Store
from trio_extreme.model.values import MAX_READ
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_LogReply = schema.ReadAllEventsCompleted
LogResult = schema.ReadAllEventsCompleted.ReadAllResult
_END = _NOWHERE = LogPosition(-1, -1)
_TOO_BIG = f"Read size too big, should be less than {MAX_READ} items"
_FORWARD = (
    Command.READ_STREAM_EVENTS_FORWARD,
    Command.READ_ALL_EVENTS_FORWARD,
    Command.FILTERED_READ_ALL_EVENTS_FORWARD,
)


class Reads:
    """The handlers of requests that read."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def event(self, request: Request) -> None:
        """Handle ReadEvent. The reply always has the event's wrapper, even if it is empty."""
        message: schema.ReadEvent = request.message
        store, stream = self._store, message.event_stream_id
        require(stream != "", "the stream's name is empty")
        require(message.event_number >= -1, f"event number {message.event_number}")
        reply, body = schema.ReadEventCompleted(result=EventResult.Success), b""
        try:
            self._check(request, stream)
            check_max_age(store, stream)
            found = read_event(store, stream, message.event_number)
            if isinstance(found, Record):
                body = encode_indexed(self._resolve(request, [found])[0], _stream_form(request))
            else:
                # If x exists, a missing `$$x` is a Success without an event. Some servers check only the first `$`.
                is_metastream = stream.startswith("$" if store.version.has_loose_metastream_prefix else META)
                has_owner = is_metastream and store.last_number(stream[2:]) not in (-1, WIDE_TOMBSTONE)
                if found is EventResult.StreamDeleted or not has_owner:
                    reply.result = found
        except _AccessDenied:
            reply.result = EventResult.AccessDenied
            if store.version.checks_access_first:
                reply.error = store.version.denial
        except LogReadError as error:
            reply.result, reply.error = EventResult.Error, str(error)
        payload = encode(reply, request.client.form) + encode_field(2, body)
        request.client.reply(Command.READ_EVENT_COMPLETED, request.correlation, payload)

    def stream(self, request: Request) -> None:
        """Handle ReadStreamEvents in either direction."""
        message: schema.ReadStreamEvents = request.message
        stream, start, count = message.event_stream_id, message.from_event_number, message.max_count
        require(stream != "", "the stream's name is empty")
        require(start >= -1, f"from event number {start}")
        forward, form = request.command in _FORWARD, _stream_form(request)
        error = "fromEventNumber should be non-negative." if forward and start < 0 else ""
        if not 0 < count <= MAX_READ:
            error = _TOO_BIG if count > 0 else "maxCount should be positive."
        events: Iterable[bytes] = ()
        last_commit = self._store.log.last
        try:
            self._check(request, stream, error)
            check_max_age(self._store, stream)
            page = read_for_client(self._store, stream, start, count, backward=not forward)
            has_links = message.resolve_link_tos and LINK_TYPE in {record.type for record in page.records}
            if form.zeros and not has_links:
                events = encode_stored(page.records)
            else:
                events = [encode_field(1, encode_indexed(one, form)) for one in self._resolve(request, page.records)]
        except _AccessDenied:
            page = StreamPage(StreamResult.AccessDenied)
            if self._store.version.checks_access_first:
                page, last_commit, error = page._replace(last=0), 0, self._store.version.denial
        except LogReadError as failure:
            page, error = StreamPage(StreamResult.Error), str(failure)
        reply = schema.ReadStreamEventsCompleted(
            result=page.result,
            next_event_number=page.next,
            last_event_number=request.client.number(page.last),
            is_end_of_stream=page.is_end,
            last_commit_position=last_commit,
            error=error,
        )
        _answer(request, events, reply)

    def filtered_log(self, request: Request) -> None:
        """Handle FilteredReadAllEvents in either direction."""
        message: schema.FilteredReadAllEvents = request.message
        version, count, window = self._store.version, message.max_count, message.max_search_window
        if not message.HasField("max_search_window") or (window <= 0 and version.ignores_empty_windows):
            window = count
        # Limited so that one page cannot block the node. Clients simply continue with the next page.
        window = min(window, MAX_READ)
        self.log(request, Search(make_predicate(message.filter), count, window, version.skips_in_transactions))

    def log(self, request: Request, search: Search | None = None) -> None:
        """Handle ReadAllEvents in either direction. Servers leave out a result of Success."""
        message: schema.ReadAllEvents | schema.FilteredReadAllEvents = request.message
        log, forward, form = self._store.log, request.command in _FORWARD, request.client.form
        start = LogPosition(message.commit_position, message.prepare_position)
        if start == _END:
            start = LogPosition(log.end, log.end)
        error = "Invalid position." if min(start) < 0 else ""
        reply = schema.FilteredReadAllEventsCompleted(is_end_of_stream=False) if search else _LogReply()
        events: Sequence[bytes] = ()
        following = _NOWHERE
        try:
            self._check(request, ALL_STREAM, _TOO_BIG if message.max_count > MAX_READ else error)
            if search:
                page, is_end = search.run(log, start, forward=forward)
                reply = schema.FilteredReadAllEventsCompleted(is_end_of_stream=is_end)
            else:
                page = (self._read_log_forward if forward else log.backward)(start, message.max_count)
            events = [encode_field(3, encode_resolved(one, form)) for one in self._resolve(request, page.records)]
            following = page.next
        except LogReadError as failure:
            reply.result, reply.error = LogResult.Error, str(failure)
        except _AccessDenied:
            # Servers deny a filtered read with the reply of an unfiltered one (docs/internals/protocol.md, pitfall 34).
            unfiltered = Command.READ_ALL_EVENTS_FORWARD if forward else Command.READ_ALL_EVENTS_BACKWARD
            request, reply = request._replace(command=unfiltered), _LogReply(result=LogResult.AccessDenied)
            if self._store.version.checks_access_first:
                start, reply.error = _NOWHERE, self._store.version.denial
        reply.commit_position, reply.prepare_position = start
        reply.next_commit_position, reply.next_prepare_position = following
        _answer(request, events, reply)

    def _read_log_forward(self, start: LogPosition, count: int) -> LogPage:
        log = self._store.log
        page = log.forward(start, count)
        if self._store.version.counts_epochs:
            epochs = sum(start.commit <= epoch < page.next.commit for epoch in log.epochs)
            if epochs:
                search = Search(lambda _: True, count, MAX_READ, skips=True)
                page, _ = search.run(log, start, forward=True, examined=epochs)
        return page

    def _check(self, request: Request, stream: str, error: str = "") -> None:
        """Raise `_AccessDenied` or the `error` in the arguments, whichever this version checks first."""
        checks_access = not error or self._store.version.checks_access_first
        if checks_access and not is_allowed(self._store, request.identity, Right.READ, stream):
            raise _AccessDenied
        if error:
            raise LogReadError(error)

    def _resolve(self, request: Request, records: Sequence[Record]) -> Sequence[Resolved]:
        """Follow links if requested. On some versions, one forbidden target raises `_AccessDenied` for the page."""
        if not request.message.resolve_link_tos:
            return [Resolved(record) for record in records]
        if self._store.version.checks_link_targets:
            for record in records:
                if target := link_target(record):
                    self._check(request, target[0])
        return [resolve(self._store, record) for record in records]


class _AccessDenied(Exception):
    pass


def _stream_form(request: Request) -> Form:
    """Return the encoding for a stream's events: their numbers always have 64 bits.

    See docs/internals/protocol.md, 1.3.
    """
    return request.client.form._replace(wide=True)


def _answer(request: Request, events: Iterable[bytes], rest: Message) -> None:
    payload = b"".join((*events, encode(rest, request.client.form)))
    request.client.reply(COMPLETED[request.command], request.correlation, payload)
