"""`Connection.execute`, which sends each message as it is, except an append that could damage the server."""

from typing import Protocol

from google.protobuf.message import Message

from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import AccessDenied, StreamDeleted, WrongExpectedVersion
from trio_extreme.model.settings import NARROW_VERSION
from trio_extreme.model.values import ANY, MAX_NARROW_NUMBER, MAX_NUMBER, NO_STREAM, Credentials, Position
from trio_extreme.operations.node import Raw
from trio_extreme.operations.writing import TOO_HIGH, Append
from trio_extreme.wire import schema

_Result = schema.OperationResult


class Request[Reply](Protocol):
    """A request message, with the type of its reply. The method exists only for type checkers, in `wire/schema.pyi`.

    An overload of `execute` for each request would not work. Without the package types-protobuf, mypy does not know the
    base class of the messages, and lets every message match the first overload.
    """

    def _reply_type(self) -> Reply: ...


async def execute(requests: RequestManager, raw: Raw, credentials: Credentials | None) -> Message:
    """Return the reply to a request."""
    message = raw.message
    if not isinstance(message, schema.WriteEvents) or message.events:
        return await requests.call(raw, credentials)
    expected = message.expected_version
    # By the servers' source, a hard-deleted stream also accepts the number of its tombstone.
    if expected == (MAX_NARROW_NUMBER if requests.settings.protocol_version == NARROW_VERSION else MAX_NUMBER):
        expected = TOO_HIGH
    elif expected not in (ANY, NO_STREAM):
        return await requests.call(raw, credentials)
    append = Append(message.event_stream_id, (), expected, require_master=message.require_master)
    return await _reply_to(requests, append, credentials)


async def _reply_to(requests: RequestManager, append: Append, credentials: Credentials | None) -> Message:
    reply = schema.WriteEventsCompleted()
    try:
        written = await requests.call(append, credentials)
    except WrongExpectedVersion as error:
        reply.result = _Result.WrongExpectedVersion
        reply.message = str(error)
        if error.actual is not None:
            reply.current_version = error.actual
    except StreamDeleted as error:
        reply.result = _Result.StreamDeleted
        reply.message = str(error)
    except AccessDenied as error:
        reply.result = _Result.AccessDenied
        reply.message = str(error)
    else:
        position = written.position or Position(-1, -1)
        reply.result = _Result.Success
        reply.first_event_number = written.first
        reply.last_event_number = written.last
        reply.commit_position = position.commit
        reply.prepare_position = position.prepare
    return reply  # noqa: ASYNC910 - a refusal was waited for
