"""Deleting a stream, and finding out what a read does not say about one."""

from trio_extreme.errors import AccessDenied, ProtocolError, StreamDeleted, WrongExpectedVersion
from trio_extreme.grpc.appends import EXPECTED
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.grpc.events import stream_at
from trio_extreme.grpc.exchange import Exchange
from trio_extreme.grpc.refusals import hides_its_cause
from trio_extreme.model.values import MAX_NUMBER, NO_STREAM, DeleteResult, Position
from trio_extreme.operations.base import right_denied
from trio_extreme.operations.writing import Append, Delete


async def delete_stream(exchange: Exchange, delete: Delete) -> DeleteResult:
    options = stream_at(delete.stream, delete.expected, otherwise=EXPECTED.get(delete.expected, ""))
    method = "Streams/Tombstone" if delete.hard else "Streams/Delete"
    try:
        answer = await exchange.ask(method, options=options, leader=delete.require_master is not False)
    except CallFailed as failure:
        if failure.exception == "access-denied":
            raise right_denied(delete.stream, "$d") from None
        if failure.exception == "stream-deleted":
            raise StreamDeleted(delete.stream) from None
        if failure.exception == "wrong-expected-version":
            actual = failure.trailers.get("actual-version", "")
            is_number = actual.removeprefix("-").isdecimal() and len(actual) <= len(str(MAX_NUMBER))
            return delete.wrong_version(int(actual) if is_number else None)
        if not hides_its_cause(failure, delete.stream):
            raise
        hidden = failure
    else:
        position = answer.position
        is_there = answer.HasField("position") and position.commit_position < MAX_NUMBER
        return DeleteResult(Position(position.commit_position, position.prepare_position) if is_there else None)
    return await _explain_delete(exchange, delete, hidden)


async def _explain_delete(exchange: Exchange, delete: Delete, failure: CallFailed) -> DeleteResult:
    """Return or raise what the stream shows. The two errors that name it are a hard delete and a wrong version."""
    try:
        last = await ask_for_last_number(exchange, delete.stream, require_master=delete.require_master)
    except AccessDenied:
        return delete.wrong_version(None)
    if last == NO_STREAM or last != delete.expected >= NO_STREAM:
        return delete.wrong_version(last)
    raise failure


async def ask_for_last_number(exchange: Exchange, stream: str, *, require_master: bool | None = False) -> int:
    """Return a stream's last number, even after a soft delete, without changing anything. It needs the right to write.

    Servers report it when they refuse an append. This one has no events, and expects a number that no stream reaches.
    Raises `StreamDeleted` for a hard-deleted stream, whatever its name.
    """
    impossible = Append(stream, (), MAX_NUMBER // 2, require_master=require_master)
    try:
        await exchange.session.ask(impossible, exchange.credentials)
    except WrongExpectedVersion as refusal:
        return NO_STREAM.value if refusal.actual is None else refusal.actual
    raise ProtocolError("the peer accepted an append with an impossible expected version")
