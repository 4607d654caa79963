"""The service StreamsService. AppendSession gets one message for each stream; AppendRecords gets one, with checks.

The node has the faults of servers too, so that clients can test their guards. Each is noted where it happens.
"""

from typing import Any
from uuid import UUID

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.v2 import errors
from trio_extreme.embedded.grpc.v2.properties import JSON_FORMAT, UnreadableProperty, encode_metadata
from trio_extreme.embedded.grpc.v2.validation import check_records_request, check_session_request, fold_case
from trio_extreme.embedded.requests.acl import is_allowed
from trio_extreme.embedded.requests.several import AppendToSeveral
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.records import UNREADABLE
from trio_extreme.embedded.storage.store import Violation, WrittenToSeveral
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.model.values import ANY
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_MESSAGE_MARGIN = 1.5
"""Servers take messages of this many times their limit for an append, so that they can explain a refusal."""


async def append_session(core: Core, call: Call) -> None:
    append = _Append(core, call)
    while (request := await call.receive()) is not None:
        check_session_request(request)
        append.authorize(Right.WRITE, request.stream)
        if append.has_stream(request.stream):
            raise errors.twice_in_session(request.stream)
        append.expect(request.stream, request.expected_revision if request.HasField("expected_revision") else ANY)
        for record in request.records:
            append.add(request.stream, record)
    if not append.expected:
        raise errors.empty_session()
    outcome = await append.write()
    if not isinstance(outcome, WrittenToSeveral):
        raise errors.session_refused(outcome)
    output = [{"stream": stream, "stream_revision": last} for stream, last in outcome.last.items()]
    await call.send(output=output, position=outcome.position)


async def append_records(core: Core, call: Call) -> None:
    append = _Append(core, call)
    request = await call.receive_only()
    check_records_request(request)
    written = dict.fromkeys(record.stream for record in request.records)
    for stream in written:
        append.authorize(Right.WRITE, stream)
    for check in request.checks:
        state = check.stream_state
        if state.stream not in written:
            append.authorize(Right.READ, state.stream)
        append.expect(state.stream, state.expected_state)
    for record in request.records:
        append.add(record.stream, record)
    outcome = await append.write()
    if not isinstance(outcome, WrittenToSeveral):
        raise errors.records_refused(outcome, list(append.expected))
    revisions = [{"stream": stream, "revision": last} for stream, last in outcome.last.items()]
    await call.send(revisions=revisions, position=outcome.position)


HANDLERS: Handlers = {"StreamsService/AppendSession": append_session, "StreamsService/AppendRecords": append_records}


class _Append:
    """Collects one append, and writes it."""

    def __init__(self, core: Core, call: Call) -> None:
        self._core = core
        self._call = call
        self._version = core.store.version
        call.max_message = int(self._version.max_append * _MESSAGE_MARGIN)
        #: The expected state of each stream, in the order in which the request names them.
        self.expected: dict[str, int] = {}
        # A fault of servers: names that differ only in case are one stream, spelled as it was first.
        self._spellings: dict[str, str] = {}
        self._events: list[tuple[str, schema.NewEvent]] = []
        self._size = 0

    def authorize(self, right: Right, stream: str) -> None:
        if not is_allowed(self._core.store, self._call.identity, right, stream):
            raise errors.access_denied(f"streams:{right.name.lower()}:{stream}", self._call.identity)

    def has_stream(self, stream: str) -> bool:
        return fold_case(stream) in self._spellings

    def expect(self, stream: str, state: int) -> None:
        self._spellings[fold_case(stream)] = stream
        self.expected[stream] = state

    def add(self, stream: str, record: Any) -> None:
        """Add a valid record. Raises `CallFailed` if it or the whole append is too large."""
        if stream not in self.expected:
            stream = self._spellings.setdefault(fold_case(stream), stream)
            self.expected.setdefault(stream, ANY)
        event = self._new_event(record)
        self._events.append((stream, event))
        size = len(record.data) + len(record.schema.name.encode())
        size += type(record)(properties=record.properties).ByteSize()
        self._size += size
        if size > self._version.max_event:
            raise errors.event_too_large(stream, str(UUID(bytes_le=event.event_id)), size, self._version.max_event)
        if self._size > self._version.max_append:
            raise errors.append_too_large(len(self._events), self._size, self._version.max_append)

    def _new_event(self, record: Any) -> schema.NewEvent:
        event = schema.NewEvent(
            event_id=UUID(record.record_id).bytes_le if record.HasField("record_id") else self._core.store.new_id(),
            event_type=record.schema.name,
            data_content_type=int(record.schema.format == JSON_FORMAT),
            data=record.data,
        )
        try:
            event.metadata = encode_metadata(record)
        except UnreadableProperty:
            event.metadata_content_type = UNREADABLE
        return event

    async def write(self) -> WrittenToSeveral | list[Violation]:
        """Return the outcome once it is durable. Raises `CallFailed` unless this node is ready and leads."""
        message = AppendToSeveral(self.expected, self._events)
        await self._core.let_others_overtake()
        caller = Caller(self._core, self._call)
        caller.ask(Command.WRITE_EVENTS, message)
        try:
            reply = await caller.receive_durable()
        except CallFailed as failure:
            raise self._translate(failure) from None
        if reply.result != schema.OperationResult.Success or message.outcome is None:
            raise errors.timed_out(reply.message)
        return message.outcome

    def _translate(self, failure: CallFailed) -> CallFailed:
        """Return a redirect in the form of protocol v2, and other failures unchanged."""
        if failure.exception != "not-leader":
            return failure
        host = failure.trailers["leader-endpoint-host"]
        port = int(failure.trailers["leader-endpoint-port"])
        ids = {member.endpoints.http: str(member.instance) for member in self._core.node.members()}
        return errors.not_leader(host, port, ids.get(port))
