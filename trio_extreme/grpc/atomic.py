"""An atomic append over gRPC: AppendRecords, which names every conflict, or AppendSession on older servers."""

from typing import Any

from google.protobuf.message import Message

from trio_extreme.errors import BadRequest, ProtocolError, StreamDeleted, TrioExtremeError, WrongExpectedVersion
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.exchange import Exchange
from trio_extreme.grpc.messages import METHODS, server_errors, stream_errors, streams_v2
from trio_extreme.grpc.refusals import reason_of
from trio_extreme.grpc.rich_status import RichStatus, read_rich_status
from trio_extreme.model.values import ANY, Position
from trio_extreme.operations.atomic import (
    ATOMIC_APPENDS,
    CHECKS,
    AppendAtomically,
    AtomicRefusal,
    AtomicResult,
    Part,
    PartlyRepeated,
)
from trio_extreme.operations.base import RetryLater, not_master, not_ready, read_endpoint, right_denied
from trio_extreme.operations.writing import write_timed_out

RECORDS = "StreamsService/AppendRecords"
SESSION = "StreamsService/AppendSession"

_SOFT_DELETED = -5
_TOMBSTONED = -6
"""The states that a conflict can have instead of an event number."""
_NO_FIRST_CONFLICT = "Index was outside the bounds of the array"
"""The error of 25.1 when it has refused an append, and looks for the first stream with a wrong version in vain."""
_REFUSED = (
    "APPEND_RECORD_SIZE_EXCEEDED",
    "APPEND_TRANSACTION_SIZE_EXCEEDED",
    "BAD_REQUEST",
    "STREAM_ALREADY_IN_APPEND_SESSION",
)


def encode_atomic(operation: AppendAtomically) -> tuple[int, bytes]:
    """Return the request of AppendRecords. The messages of a session are made from it."""
    request = streams_v2.AppendRecordsRequest()
    for part in operation.parts:
        _add_records(request, part)
    expected = {part.stream: part.expected for part in operation.parts} | dict(operation.checks)
    for stream, state in expected.items():
        if state != ANY:
            request.checks.add(stream_state={"stream": stream, "expected_state": state})
    return 0, request.SerializeToString()


def _add_records(request: Any, part: Part) -> None:
    for event, (values, format_name) in zip(part.events, part.properties, strict=True):
        schema = {"format": f"SCHEMA_FORMAT_{format_name.upper()}", "name": event.type}
        record = request.records.add(stream=part.stream, record_id=str(event.id), schema=schema, data=event.data)
        for key, value in values.items():
            _set_value(record.properties[key], value)


def _set_value(target: Any, value: Any) -> None:
    """Set exactly one field. Servers store a `Value` without any, and then cannot read its stream, nor `$all`."""
    if value is None:
        target.null_value = 0
    elif isinstance(value, bool):
        target.bool_value = value
    elif isinstance(value, str):
        target.string_value = value
    elif isinstance(value, list):
        target.list_value.SetInParent()
        for inner in value:
            _set_value(target.list_value.values.add(), inner)
    elif isinstance(value, dict):
        target.struct_value.SetInParent()
        for key, inner in value.items():
            _set_value(target.struct_value.fields[key], inner)
    else:
        target.number_value = value


async def append_atomically(exchange: Exchange, operation: AppendAtomically) -> AtomicResult:
    request = streams_v2.AppendRecordsRequest.FromString(exchange.request.payload)
    methods = (await exchange.session.features(exchange.credentials)).methods
    try:
        if RECORDS.lower() in methods:
            answer = await _ask(exchange, RECORDS, request)
            numbers = {one.stream: one.revision for one in answer.revisions}
        elif operation.checks:
            raise CHECKS.missing()
        elif SESSION.lower() in methods:
            answer = await _ask(exchange, SESSION, *_split_by_stream(request, operation))
            numbers = {one.stream: one.stream_revision for one in answer.output}
        else:
            raise ATOMIC_APPENDS.missing()
    except CallFailed as failure:
        raise _explain(failure, operation) from None
    if any(numbers.get(part.stream, -1) < len(part.events) - 1 for part in operation.parts):
        raise ProtocolError("the peer answered an atomic append without the event number of each stream")
    # The answer to a retry has no position if its streams were deleted since.
    position = Position(answer.position, answer.position) if answer.position > 0 else None
    return AtomicResult(numbers[operation.primary.stream], numbers, position)


def _split_by_stream(request: Any, operation: AppendAtomically) -> list[Message]:
    messages = {
        part.stream: streams_v2.AppendRequest(stream=part.stream, expected_revision=part.expected)
        for part in operation.parts
    }
    for record in request.records:
        added = messages[record.stream].records.add()
        added.CopyFrom(record)
        added.ClearField("stream")
    return list(messages.values())


async def _ask(exchange: Exchange, name: str, *messages: Message) -> Any:
    """Send all messages at once, so that the append counts as sent as a whole."""
    call = exchange.call(name, *messages, leader=True)
    answer = b""
    while received := await call.receive():
        answer = received[-1]
    exchange.session.count(received=1)
    return METHODS[name].response.FromString(answer)


def _explain(failure: CallFailed, operation: AppendAtomically) -> TrioExtremeError | RetryLater | CallFailed:  # noqa: PLR0911 - one for each kind
    """Return the error for a reason of protocol v2, or else the failure."""
    if failure.status == Status.INTERNAL and _NO_FIRST_CONFLICT in failure.details:
        return PartlyRepeated(operation.primary, operation.parts)
    status = read_rich_status(failure)
    match status.reason:
        case "APPEND_CONSISTENCY_VIOLATION" | "STREAM_REVISION_CONFLICT" | "STREAM_TOMBSTONED" | "STREAM_DELETED":
            return _explain_conflict(status, operation)
        case "ACCESS_DENIED":
            denied = status.find(server_errors.AccessDeniedErrorDetails).operation
            action, _, stream = denied.removeprefix("streams:").partition(":")
            return right_denied(stream, "$r" if action == "read" else "$w")
        case "NOT_LEADER_NODE":
            leader = status.find(server_errors.NotLeaderNodeErrorDetails).current_leader
            endpoint = read_endpoint(leader.host, leader.port)
            return not_master(endpoint, endpoint)
        case "SERVER_NOT_READY" | "SERVER_OVERLOADED":
            return not_ready(is_busy=status.reason == "SERVER_OVERLOADED")
        case "OPERATION_TIMEOUT":
            return write_timed_out(operation.primary.stream)
    return BadRequest(reason_of(failure)) if status.reason in _REFUSED else failure


def _explain_conflict(status: RichStatus, operation: AppendAtomically) -> TrioExtremeError:
    if status.reason == "STREAM_REVISION_CONFLICT":
        found = status.find(stream_errors.StreamRevisionConflictErrorDetails)
        conflict = WrongExpectedVersion(found.stream, found.expected_revision, found.actual_revision)
        return AtomicRefusal(operation.primary, [conflict], is_complete=False)
    if status.reason != "APPEND_CONSISTENCY_VIOLATION":
        return operation.deleted(status.find(stream_errors.StreamTombstonedErrorDetails).stream)
    states = [one.stream_state for one in status.find(stream_errors.AppendConsistencyViolationErrorDetails).violations]
    if not states:
        return ProtocolError("the peer refused an atomic append for its expected versions, and named no stream")
    for state in states:
        if state.actual_state in (_SOFT_DELETED, _TOMBSTONED):
            return StreamDeleted(state.stream, perhaps_softly=state.actual_state == _SOFT_DELETED)
    conflicts = [WrongExpectedVersion(state.stream, state.expected_state, state.actual_state) for state in states]
    return AtomicRefusal(operation.primary, conflicts, is_complete=True)
