"""The steps that all methods share which change a stream: decoding, asking the node, and reading its reply."""

from typing import Any

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core
from trio_extreme.embedded.grpc.errors import access_denied, handler_failed, stream_deleted
from trio_extreme.embedded.grpc.events import JSON, MAX_UINT64, decode_uuid
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_EXPECTED = {"any": ANY, "no_stream": NO_STREAM, "stream_exists": STREAM_EXISTS}
_Result = schema.OperationResult
_REQUIRED = ("type", "content-type")


def decode_stream(options: Any) -> str:
    """Return the name of the stream. Servers accept one that is not UTF-8."""
    return str(options.stream_identifier.stream_name, "utf-8", "replace")


def decode_expected(options: Any, case: str) -> int:
    """Return the expected version, which is in the field `case`. Raises `CallFailed` if it is too large."""
    if case in _EXPECTED:
        return _EXPECTED[case]
    # As the signed number that servers make of it: the largest is -1, the version of no stream.
    revision = int(getattr(options, case))
    if revision == MAX_UINT64:
        return NO_STREAM
    if revision > WIDE_TOMBSTONE:
        raise handler_failed()
    return revision


def decode_event(message: Any) -> schema.NewEvent:
    """Return the event that a client proposes. Raises `CallFailed` if it is invalid."""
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


def start_append(core: Core, call: Call, stream: str, expected: int, events: list[schema.NewEvent]) -> Caller:
    """Ask the node to append, and return the caller that gets the reply. Raises `CallFailed` if it is too large."""
    limit = core.store.version.max_append
    if sum(len(event.data) for event in events) > limit:
        text = f"Maximum Append Size of {limit} Exceeded."
        name = "maximum-append-size-exceeded"
        raise CallFailed(Status.INVALID_ARGUMENT, text, exception=name, maximum_append_size=str(limit))
    caller = Caller(core, call)
    caller.ask(
        Command.WRITE_EVENTS, schema.WriteEvents(event_stream_id=stream, expected_version=expected, events=events)
    )
    return caller


async def receive_reply(caller: Caller, stream: str) -> Any:
    """Return a reply that says Success or WrongExpectedVersion. Raises `CallFailed` for all others."""
    reply = await caller.receive_durable()
    if reply.result == _Result.AccessDenied:
        raise access_denied()
    if reply.result == _Result.StreamDeleted:
        raise stream_deleted(stream)
    if reply.result in (_Result.PrepareTimeout, _Result.CommitTimeout, _Result.ForwardTimeout):
        raise CallFailed(Status.ABORTED, f"Operation timed out: {reply.message}")
    return reply


def encode_success(reply: Any) -> dict[str, Any]:
    """Return the fields of the answer to an append that was written."""
    position = {"commit_position": reply.commit_position, "prepare_position": reply.prepare_position}
    last = reply.last_event_number
    return {"position": position, **({"no_stream": {}} if last < 0 else {"current_revision": last})}
