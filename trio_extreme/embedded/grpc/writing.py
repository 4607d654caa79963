"""The methods of Streams that append and delete."""

from __future__ import annotations

from functools import partial
from typing import Any

import trio
from google.protobuf.empty_pb2 import Empty

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import access_denied, handler_failed, invalid_option, stream_deleted
from trio_extreme.embedded.grpc.events import JSON, MAX_UINT64, decode_uuid
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.messages import shared
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_EXPECTED = {"any": ANY, "no_stream": NO_STREAM, "stream_exists": STREAM_EXISTS}
_Result = schema.OperationResult
_REQUIRED = ("type", "content-type")


async def append(core: Core, call: Call) -> None:
    """Append events, which come in a message each, to one stream."""
    request = await call.receive()
    if request is None or not request.HasField("options"):
        raise handler_failed()
    options = request.options
    expected = _decode_expected(call, options)
    events = []
    while (request := await call.receive()) is not None:
        if not request.HasField("proposed_message"):
            raise handler_failed()
        events.append(_new_event(request.proposed_message))
    reply = await _receive_reply(core, _start_append(core, call, options, expected, events), options)
    if reply.result == _Result.Success:
        await call.send(success=_success(reply))
    else:
        await call.send(wrong_expected_version=_wrong_version(options, reply.current_version))


async def append_batches(core: Core, call: Call) -> None:
    """Append to any number of streams, in batches that may come in several messages each."""
    pending: dict[bytes, tuple[Any, list[schema.NewEvent]]] = {}
    sending = trio.Lock()

    async def answer(correlation: Any, options: Any, caller: Caller | None) -> None:
        try:
            reply = await _receive_reply(core, caller, options)
            is_written = reply.result == _Result.Success
            result = {"success": _success(reply)} if is_written else _batch_conflict(options, reply.current_version)
        except CallFailed as failure:
            result = _batch_failure(failure, options)
        async with sending:
            await call.send(correlation_id=correlation, stream_identifier=options.stream_identifier, **result)

    async with open_plain_nursery() as nursery:
        while (request := await call.receive()) is not None:
            key = request.correlation_id.SerializeToString()
            if request.HasField("options"):
                pending[key] = (request.options, [])
            options, events = pending[key]
            events += [_new_event(message) for message in request.proposed_messages]
            if request.is_final:
                del pending[key]
                kind = options.WhichOneof("expected_stream_position")
                expected = options.stream_position if kind == "stream_position" else _EXPECTED[kind]
                # Written in order; an answer that is late holds up no other.
                caller = _start_append(core, call, options, expected, events)
                nursery.start_soon(answer, request.correlation_id, options, caller)
        if not nursery.child_tasks:
            # Servers leave the call open if the client ends it after their last answer.
            await trio.sleep_forever()


async def delete(core: Core, call: Call, *, hard: bool) -> None:
    options = (await call.receive_only()).options
    expected = _decode_expected(call, options)
    name = options.stream_identifier.stream_name.decode()
    message = schema.DeleteStream(event_stream_id=name, expected_version=expected, hard_delete=hard)
    caller = Caller(core, call)
    caller.ask(Command.DELETE_STREAM, message)
    reply = await _receive_reply(core, caller, options)
    if reply.result != _Result.Success:
        raise CallFailed(
            Status.FAILED_PRECONDITION,
            f"Delete failed due to WrongExpectedVersion. Stream: {name}, Expected version: {expected}, "
            f"Actual version: {reply.current_version}",
            exception="wrong-expected-version",
            stream_name=name,
            expected_version=str(expected),
            actual_version=str(reply.current_version),
        )
    await call.send(position={"commit_position": reply.commit_position, "prepare_position": reply.prepare_position})


HANDLERS: Handlers = {
    "Streams/Append": append,
    "Streams/BatchAppend": append_batches,
    "Streams/Delete": partial(delete, hard=False),
    "Streams/Tombstone": partial(delete, hard=True),
}


def _start_append(core: Core, call: Call, options: Any, expected: int, events: list[schema.NewEvent]) -> Caller | None:
    """Return the caller that gets the reply, or None if the append is too large."""
    if sum(len(event.data) for event in events) > core.store.version.max_append:
        return None
    name = options.stream_identifier.stream_name.decode()
    caller = Caller(core, call)
    caller.ask(Command.WRITE_EVENTS, schema.WriteEvents(event_stream_id=name, expected_version=expected, events=events))
    return caller


async def _receive_reply(core: Core, caller: Caller | None, options: Any) -> Any:
    """Return a reply that says Success or WrongExpectedVersion. Raises `CallFailed` for all others."""
    if caller is None:
        limit = str(core.store.version.max_append)
        text, name = f"Maximum Append Size of {limit} Exceeded.", "maximum-append-size-exceeded"
        raise CallFailed(Status.INVALID_ARGUMENT, text, exception=name, maximum_append_size=limit)
    reply = await caller.receive_durable()
    if reply.result == _Result.AccessDenied:
        raise access_denied()
    if reply.result == _Result.StreamDeleted:
        raise stream_deleted(options.stream_identifier.stream_name.decode())
    if reply.result in (_Result.PrepareTimeout, _Result.CommitTimeout, _Result.ForwardTimeout):
        raise CallFailed(Status.ABORTED, f"Operation timed out: {reply.message}")
    return reply


def _batch_failure(failure: CallFailed, options: Any) -> dict[str, Any]:
    """Return the error of a batch. Raise it if it concerns the whole call: the node is not the leader."""
    match failure.status:
        case Status.UNAVAILABLE:
            # Servers leave the code of this error at 0.
            return _batch_error(Status.OK, Empty(), failure.details)
        case Status.ABORTED:
            return _batch_error(Status.DEADLINE_EXCEEDED, shared.Timeout())
        case Status.UNKNOWN:
            return _batch_error(Status.INVALID_ARGUMENT, shared.BadRequest(message=failure.details))
        case Status.PERMISSION_DENIED:
            return _batch_error(failure.status, shared.AccessDenied())
        case Status.FAILED_PRECONDITION:
            return _batch_error(failure.status, shared.StreamDeleted(stream_identifier=options.stream_identifier))
        case Status.INVALID_ARGUMENT:
            limit = int(failure.trailers["maximum-append-size"])
            return _batch_error(failure.status, shared.MaximumAppendSizeExceeded(maxAppendSize=limit))
    raise failure


def _batch_conflict(options: Any, actual: int) -> dict[str, Any]:
    case = options.WhichOneof("expected_stream_position")
    fields = {f"expected_{case}": getattr(options, case)}
    if actual == NO_STREAM:
        fields["current_no_stream"] = {}
    else:
        fields["current_stream_revision"] = actual
    return _batch_error(Status.FAILED_PRECONDITION, shared.WrongExpectedVersion(**fields))


def _batch_error(code: int, details: Any, text: str = "") -> dict[str, Any]:
    packed = {"type_url": f"type.googleapis.com/{details.DESCRIPTOR.full_name}", "value": details.SerializeToString()}
    return {"error": {"code": code, "message": text or details.DESCRIPTOR.name, "details": packed}}


def _decode_expected(call: Call, options: Any) -> int:
    case = options.WhichOneof("expected_stream_revision")
    if case is None:
        request = call.method.request.DESCRIPTOR.name
        raise invalid_option(f"Streams.{request}+Types+Options+ExpectedStreamRevisionOneofCase")
    if case != "revision":
        return _EXPECTED[case]
    # As the signed number that servers make of it: the largest is -1, the version of no stream.
    revision = int(options.revision)
    if revision == MAX_UINT64:
        return NO_STREAM
    if revision > WIDE_TOMBSTONE:
        raise handler_failed()
    return revision


def _new_event(message: Any) -> schema.NewEvent:
    metadata = message.metadata
    if "type" not in metadata or "content-type" not in metadata:
        missing = next(name for name in _REQUIRED if name not in metadata)
        raise CallFailed(
            Status.INVALID_ARGUMENT,
            f"Required Metadata Property '{missing}' is missing",
            exception="missing-required-metadata-property",
            required_metadata_properties=",".join(_REQUIRED),
        )
    try:
        event_id = decode_uuid(message.id)
    except ValueError as error:
        raise handler_failed() from error
    content_type = int(metadata["content-type"] == JSON)
    return schema.NewEvent(
        event_id=event_id,
        event_type=metadata["type"],
        data_content_type=content_type,
        metadata_content_type=content_type,
        data=message.data,
        metadata=message.custom_metadata,
    )


def _success(reply: Any) -> dict[str, Any]:
    position = {"commit_position": reply.commit_position, "prepare_position": reply.prepare_position}
    last = reply.last_event_number
    return {"position": position, **({"no_stream": {}} if last < 0 else {"current_revision": last})}


def _wrong_version(options: Any, current: int) -> dict[str, Any]:
    """Report both versions twice, for clients from before 20.6.1 and after."""
    case = options.WhichOneof("expected_stream_revision")
    fields = {f"expected_{case}": getattr(options, case)}
    if case in ("revision", "no_stream"):
        fields["expected_revision_20_6_0"] = options.revision if case == "revision" else MAX_UINT64
    else:
        fields[f"{case}_20_6_0"] = {}
    if current < 0:
        return fields | {"no_stream_20_6_0": {}, "current_no_stream": {}}
    return fields | {"current_revision_20_6_0": current, "current_revision": current}
