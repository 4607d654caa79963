"""Appends, deletes and explicit transactions as TCP messages."""

from collections.abc import Sequence
from typing import NoReturn

from trio_extreme.errors import InvalidTransaction, OperationTimedOut, StreamDeleted, WrongExpectedVersion
from trio_extreme.model.events import JSON_CONTENT, NewEvent
from trio_extreme.model.values import DeleteResult, Position, WriteResult
from trio_extreme.operations.base import RetryLater, access_denied, right_denied
from trio_extreme.operations.writing import (
    Append,
    CommitTransaction,
    Delete,
    StartTransaction,
    TransactionOrigin,
    WriteTransaction,
    write_timed_out,
)
from trio_extreme.tcp.refusals import unknown_result
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, parse

_Result = schema.OperationResult
_SUCCESS = _Result.Success
_TIMEOUTS = (_Result.PrepareTimeout, _Result.CommitTimeout, _Result.ForwardTimeout)
_WRITE_EVENTS = int(Command.WRITE_EVENTS)


def encode_append(append: Append) -> tuple[int, bytes]:
    message = schema.WriteEvents()
    message.event_stream_id = append.stream
    message.expected_version = append.expected
    message.require_master = append.require_master is not False
    _add_events(message, append.events)
    return _WRITE_EVENTS, message.SerializeToString()


def read_append(append: Append, payload: bytes) -> WriteResult:
    done = parse(schema.WriteEventsCompleted, payload)
    if done.result != _SUCCESS:
        if done.result == _Result.StreamDeleted:
            raise append.deleted()
        actual: int | None = done.current_version
        # Servers from 22.6 leave out zeros, and 3.9 does not know the field. But 3.9 always sends the position.
        if not done.HasField("current_version") and done.HasField("commit_position"):
            actual = None
        _raise_refusal(done.result, append.stream, append.expected, actual)
    return WriteResult(done.first_event_number, done.last_event_number, _position_of(done))


def encode_delete(delete: Delete) -> tuple[int, bytes]:
    message = schema.DeleteStream(
        event_stream_id=delete.stream,
        expected_version=delete.expected,
        require_master=delete.require_master is not False,
        hard_delete=delete.hard,
    )
    return Command.DELETE_STREAM, message.SerializeToString()


def read_delete(delete: Delete, payload: bytes) -> DeleteResult:
    done = parse(schema.DeleteStreamCompleted, payload)
    if done.result == _Result.WrongExpectedVersion:
        return delete.wrong_version(done.current_version if done.HasField("current_version") else None)
    if done.result != _SUCCESS:
        _raise_refusal(done.result, delete.stream, delete.expected, right="$d")
    return DeleteResult(_position_of(done))


# --- explicit transactions (docs/internals/protocol.md, 3.2)


def encode_start(start: StartTransaction) -> tuple[int, bytes]:
    message = schema.TransactionStart(
        event_stream_id=start.origin.stream,
        expected_version=start.origin.expected,
        require_master=start.require_master is not False,
    )
    return Command.TRANSACTION_START, message.SerializeToString()


def read_start(start: StartTransaction, payload: bytes) -> int:
    done = parse(schema.TransactionStartCompleted, payload)
    if done.result in _TIMEOUTS:
        msg = f"the server timed out while it started a transaction on stream {start.origin.stream!r}"
        raise RetryLater(OperationTimedOut(msg), executed=False)
    if done.result != _SUCCESS:
        _raise_refusal(done.result, *start.origin)
    return done.transaction_id


def encode_write(write: WriteTransaction) -> tuple[int, bytes]:
    require_master = write.require_master is not False
    message = schema.TransactionWrite(transaction_id=write.transaction, require_master=require_master)
    _add_events(message, write.events)
    return Command.TRANSACTION_WRITE, message.SerializeToString()


def read_write(write: WriteTransaction, payload: bytes) -> None:
    """Check the result, although servers up to 5.0 confirm before they check.

    See docs/internals/protocol.md, pitfall 52.
    """
    done = parse(schema.TransactionWriteCompleted, payload)
    if done.result != _SUCCESS:
        _raise_transaction_refusal(done.result, write.transaction, None)


def encode_commit(commit: CommitTransaction) -> tuple[int, bytes]:
    require_master = commit.require_master is not False
    message = schema.TransactionCommit(transaction_id=commit.transaction, require_master=require_master)
    return Command.TRANSACTION_COMMIT, message.SerializeToString()


def read_commit(commit: CommitTransaction, payload: bytes) -> WriteResult:
    done = parse(schema.TransactionCommitCompleted, payload)
    if done.result != _SUCCESS:
        _raise_transaction_refusal(done.result, commit.transaction, commit.origin)
    return WriteResult(done.first_event_number, done.last_event_number, _position_of(done))


# --- shared by all of them


def _position_of(
    done: schema.WriteEventsCompleted | schema.DeleteStreamCompleted | schema.TransactionCommitCompleted,
) -> Position | None:
    """Return the position of a write, or None if the server had it before and does not say where."""
    return None if done.commit_position < 0 else Position(done.commit_position, done.prepare_position)


def _add_events(message: schema.WriteEvents | schema.TransactionWrite, events: Sequence[NewEvent]) -> None:
    add = message.events.add
    for event in events:
        # Assigning the fields is a quarter faster than passing them as keywords.
        new = add()
        new.event_id = event.id_bytes
        new.event_type = event.type
        new.data_content_type = JSON_CONTENT if event.is_json else 0
        new.metadata_content_type = 0
        new.data = event.data
        new.metadata = event.metadata


def _raise_refusal(
    result: int, stream: str, expected: int | None, actual: int | None = None, *, right: str = "$w"
) -> NoReturn:
    if result == _Result.WrongExpectedVersion:
        raise WrongExpectedVersion(stream, expected, actual)
    if result == _Result.StreamDeleted:
        raise StreamDeleted(stream)
    if result == _Result.AccessDenied:
        raise right_denied(stream, right)
    if result == _Result.InvalidTransaction:
        raise InvalidTransaction("the server does not know this transaction, or it was already committed")
    if result in _TIMEOUTS:
        raise write_timed_out(stream)
    raise unknown_result("a write was answered", result)


def _raise_transaction_refusal(result: int, transaction: int, origin: TransactionOrigin | None) -> NoReturn:
    if result == _Result.AccessDenied:
        # Servers answer the same if they do not know the transaction.
        raise access_denied(f"write to the stream of transaction {transaction}, or there is no such transaction")
    _raise_refusal(result, *(origin or ("", None)))
