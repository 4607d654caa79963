"""The methods of Streams that append and delete."""

from functools import partial
from typing import Any

from trio_extreme.embedded.grpc.batches import append_batches
from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.changes import (
    decode_event,
    decode_expected,
    decode_stream,
    encode_success,
    receive_reply,
    start_append,
)
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import handler_failed, invalid_option
from trio_extreme.embedded.grpc.events import MAX_UINT64
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_Result = schema.OperationResult


async def append(core: Core, call: Call) -> None:
    """Append events, which come in a message each, to one stream."""
    request = await call.receive()
    if request is None or not request.HasField("options"):
        raise handler_failed()
    options = request.options
    expected = _expected_of(call, options)
    events = []
    while (request := await call.receive()) is not None:
        if not request.HasField("proposed_message"):
            raise handler_failed()
        events.append(decode_event(request.proposed_message))
    stream = decode_stream(options)
    await core.let_others_overtake()
    reply = await receive_reply(start_append(core, call, stream, expected, events), stream)
    if reply.result == _Result.Success:
        await call.send(success=encode_success(reply))
    else:
        await call.send(wrong_expected_version=_wrong_version(options, reply.current_version))


async def delete(core: Core, call: Call, *, hard: bool) -> None:
    options = (await call.receive_only()).options
    expected = _expected_of(call, options)
    name = decode_stream(options)
    message = schema.DeleteStream(event_stream_id=name, expected_version=expected, hard_delete=hard)
    await core.let_others_overtake()
    caller = Caller(core, call)
    caller.ask(Command.DELETE_STREAM, message)
    reply = await receive_reply(caller, name)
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


def _expected_of(call: Call, options: Any) -> int:
    case = options.WhichOneof("expected_stream_revision")
    if case is None:
        request = call.method.request.DESCRIPTOR.name
        raise invalid_option(f"Streams.{request}+Types+Options+ExpectedStreamRevisionOneofCase")
    return decode_expected(options, case)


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
