"""Requests that read events, streams and the log (docs/protocol.md, 3.4 to 3.7).

Events are serialized when they are written. A page joins those bytes and encodes only the remaining fields.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from google.protobuf.message import Message

from trio_extreme.embedded.requests.acl import ALL_STREAM, is_allowed
from trio_extreme.embedded.requests.clients import Request, require
from trio_extreme.embedded.requests.filters import Search, anything, make_chooser, search_backward, search_forward
from trio_extreme.embedded.storage.encoding import Form, encode
from trio_extreme.embedded.storage.log import LogPage, LogReadError
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.reading import (
    EventResult,
    StreamPage,
    StreamResult,
    link_target,
    means_no_metadata,
    read_backward,
    read_event,
    read_forward,
    resolve,
)
from trio_extreme.embedded.storage.records import (
    LINK_TYPE,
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

_LogReply: TypeAlias = schema.ReadAllEventsCompleted | schema.FilteredReadAllEventsCompleted

LogResult = schema.ReadAllEventsCompleted.ReadAllResult
_END = _NOWHERE = LogPosition(-1, -1)
_TOO_BIG = f"Read size too big, should be less than {MAX_READ} items"
_YEAR_1 = -62_135_596_800
"""In seconds since 1970."""
_FORWARD = (
    Command.READ_STREAM_EVENTS_FORWARD,
    Command.READ_ALL_EVENTS_FORWARD,
    Command.FILTERED_READ_ALL_EVENTS_FORWARD,
)
_REPLIES = {
    command: Command[f"{command.name}_COMPLETED"]
    for command in Command
    if command.name.endswith(("_FORWARD", "_BACKWARD"))
}
_WITHOUT_FILTER = {
    Command.FILTERED_READ_ALL_EVENTS_FORWARD: Command.READ_ALL_EVENTS_FORWARD,
    Command.FILTERED_READ_ALL_EVENTS_BACKWARD: Command.READ_ALL_EVENTS_BACKWARD,
}


class Reads:
    """The handlers of requests that read."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def event(self, request: Request) -> None:
        """Handle ReadEvent. The reply always has the event's wrapper, even if it is empty."""
        message: schema.ReadEvent = request.message
        require(message.event_stream_id != "", "the stream's name is empty")
        require(message.event_number >= -1, f"event number {message.event_number}")
        error = ""
        try:
            result, resolved = self._event(request)
        except _AccessDenied:
            result, resolved, error = EventResult.AccessDenied, None, self._denial()
        except _Unreadable as unreadable:
            result, resolved, error = EventResult.Error, None, str(unreadable)
        reply = schema.ReadEventCompleted(result=result)
        if error:
            reply.error = error
        head = encode(reply, request.client.form)
        body = b"" if resolved is None else encode_indexed(resolved, _stream_form(request))
        payload = head + encode_field(2, body)
        request.client.reply(Command.READ_EVENT_COMPLETED, request.correlation, payload)

    def _event(self, request: Request) -> tuple[schema.ReadEventCompleted.ReadEventResult, Resolved | None]:
        message: schema.ReadEvent = request.message
        stream = message.event_stream_id
        self._require_access(request, stream)
        self._require_possible_age(stream)
        found = read_event(self._store, stream, message.event_number)
        if isinstance(found, Record):
            return EventResult.Success, self._resolve(request, [found])[0]
        if found is not EventResult.StreamDeleted and means_no_metadata(self._store, stream):
            return EventResult.Success, None
        return found, None

    def stream(self, request: Request) -> None:
        """Handle ReadStreamEvents in either direction."""
        message: schema.ReadStreamEvents = request.message
        require(message.event_stream_id != "", "the stream's name is empty")
        require(message.from_event_number >= -1, f"from event number {message.from_event_number}")
        error = _stream_error(message, forward=request.command in _FORWARD)
        events: Iterable[bytes] = ()
        try:
            page = self._stream_page(request, error)
            events = self._encode_page(request, page.records)
        except _AccessDenied:
            page, error = StreamPage(StreamResult.AccessDenied), self._denial()
        except _Unreadable as unreadable:
            page, error = StreamPage(StreamResult.Error), str(unreadable)
        is_denied_early = page.result is StreamResult.AccessDenied and self._store.version.checks_access_first
        tail = schema.ReadStreamEventsCompleted(
            result=page.result,
            next_event_number=page.next,
            last_event_number=0 if is_denied_early else request.client.number(page.last),
            is_end_of_stream=page.is_end,
            last_commit_position=0 if is_denied_early else self._store.log.last,
            error=error,
        )
        _answer(request, events, tail, request.command)

    def _encode_page(self, request: Request, records: Sequence[Record]) -> Iterable[bytes]:
        """Encode the events of a stream's page. Raises `_AccessDenied` as `_resolve` does."""
        form = _stream_form(request)
        has_links = request.message.resolve_link_tos and LINK_TYPE in {record.type for record in records}
        if form.zeros and not has_links:
            return encode_stored(records)
        return [encode_field(1, encode_indexed(one, form)) for one in self._resolve(request, records)]

    def _stream_page(self, request: Request, error: str) -> StreamPage:
        message: schema.ReadStreamEvents = request.message
        if not error or self._store.version.checks_access_first:
            self._require_access(request, message.event_stream_id)
        if error:
            return StreamPage(StreamResult.Error)
        self._require_possible_age(message.event_stream_id)
        read = read_forward if request.command in _FORWARD else read_backward
        return read(self._store, message.event_stream_id, message.from_event_number, message.max_count)

    def log(self, request: Request) -> None:
        """Handle ReadAllEvents in either direction. Servers leave out a result of Success."""
        reply = schema.ReadAllEventsCompleted(next_commit_position=-1, next_prepare_position=-1)
        self._answer_log(request, reply, self._log_page)

    def _log_page(self, request: Request, start: LogPosition) -> LogPage:
        log, count = self._store.log, request.message.max_count
        if request.command not in _FORWARD:
            return log.backward(start, count)
        page = log.forward(start, count)
        if self._store.version.counts_epochs:
            epochs = sum(1 for epoch in log.epochs if start.commit <= epoch < page.next.commit)
            if epochs:
                return search_forward(log, start, Search(anything, count, MAX_READ, skips=True), counted=epochs).page
        return page

    def filtered_log(self, request: Request) -> None:
        """Handle FilteredReadAllEvents in either direction."""
        message: schema.FilteredReadAllEvents = request.message
        window = message.max_search_window if message.HasField("max_search_window") else message.max_count
        if window <= 0 and self._store.version.ignores_empty_windows:
            window = message.max_count
        search = Search(
            make_chooser(message.filter),
            message.max_count,
            # Limited so that one page cannot block the node. Clients simply continue with the next page.
            min(window, MAX_READ),
            skips=self._store.version.skips_in_transactions,
        )
        reply = schema.FilteredReadAllEventsCompleted(
            next_commit_position=-1, next_prepare_position=-1, is_end_of_stream=False
        )

        def find(request: Request, start: LogPosition) -> LogPage:
            look = search_forward if request.command in _FORWARD else search_backward
            page, reply.is_end_of_stream = look(self._store.log, start, search)
            return page

        self._answer_log(request, reply, find)

    def _answer_log(self, request: Request, reply: _LogReply, read: Callable[[Request, LogPosition], LogPage]) -> None:
        """Answer with the requested page of the log, or with an error."""
        message: schema.ReadAllEvents | schema.FilteredReadAllEvents = request.message
        start = LogPosition(message.commit_position, message.prepare_position)
        if start == _END:
            start = LogPosition(self._store.log.end, self._store.log.end)
        parts: Sequence[bytes] = ()
        command = request.command
        try:
            self._check_log_request(request, start)
            page = read(request, start)
            form = request.client.form
            parts = [encode_field(3, encode_resolved(one, form)) for one in self._resolve(request, page.records)]
        except LogReadError as error:
            reply.result, reply.error = LogResult.Error, str(error)
        except _AccessDenied:
            # Servers deny a filtered read with the reply of an unfiltered one (docs/protocol.md, pitfall 34).
            command = _WITHOUT_FILTER.get(command, command)
            reply = schema.ReadAllEventsCompleted(next_commit_position=-1, next_prepare_position=-1)
            reply.result = LogResult.AccessDenied
            if self._store.version.checks_access_first:
                start, reply.error = _NOWHERE, self._denial()
        else:
            reply.next_commit_position, reply.next_prepare_position = page.next
        reply.commit_position, reply.prepare_position = start
        _answer(request, parts, reply, command)

    def _check_log_request(self, request: Request, start: LogPosition) -> None:
        error = "Invalid position." if min(start) < 0 else ""
        if request.message.max_count > MAX_READ:
            error = _TOO_BIG
        if not error or self._store.version.checks_access_first:
            self._require_access(request, ALL_STREAM)
        if error:
            raise LogReadError(error)

    def _denial(self) -> str:
        """Return the error text of a denied read. Older servers send an empty one."""
        version = self._store.version
        return version.denial if version.checks_access_first else ""

    def _require_access(self, request: Request, stream: str) -> None:
        if not is_allowed(self._store, request.identity, Right.READ, stream):
            raise _AccessDenied

    def _require_possible_age(self, stream: str) -> None:
        """Fail like a server if the stream's `$maxAge` reaches back before the year 1."""
        age = self._store.metadata(stream).max_age
        if age is not None and self._store.now() // 1_000_000 - age < _YEAR_1 and self._store.last_number(stream) >= 0:
            raise _Unreadable("The added or subtracted value results in an un-representable DateTime.")

    def _resolve(self, request: Request, records: Sequence[Record]) -> Sequence[Resolved]:
        """Follow links if requested. On some versions, one forbidden target raises `_AccessDenied` for the page."""
        if not request.message.resolve_link_tos:
            return [Resolved(record) for record in records]
        if self._store.version.checks_link_targets:
            for record in records:
                if target := link_target(record):
                    self._require_access(request, target[0])
        return [resolve(self._store, record) for record in records]


class _AccessDenied(Exception):
    pass


class _Unreadable(Exception):
    """The stream cannot be read. The message is sent to the client."""


def _stream_error(message: schema.ReadStreamEvents, *, forward: bool) -> str:
    """Return the error text for invalid bounds of a page, or an empty string."""
    if message.max_count > MAX_READ:
        return _TOO_BIG
    if message.max_count <= 0:
        return "maxCount should be positive."
    if forward and message.from_event_number < 0:
        return "fromEventNumber should be non-negative."
    return ""


def _stream_form(request: Request) -> Form:
    """Return the encoding for a stream's events: their numbers always have 64 bits (docs/protocol.md, 1.3)."""
    return request.client.form._replace(wide=True)


def _answer(request: Request, events: Iterable[bytes], rest: Message, command: Command) -> None:
    payload = b"".join((*events, encode(rest, request.client.form)))
    request.client.reply(_REPLIES[command], request.correlation, payload)
