"""Requests that write to streams: appends, deletes and explicit transactions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, NoReturn
from uuid import UUID

from trio_extreme.errors import (
    FrameTooLarge,
    InvalidTransaction,
    OperationTimedOut,
    OutcomeUnknown,
    ServerError,
    StreamDeleted,
    WrongExpectedVersion,
    named,
)
from trio_extreme.model.events import JSON_CONTENT, NewEvent
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS, DeleteResult, Position, WriteResult
from trio_extreme.operations.base import Operation, RetryLater, access_denied, right_denied, unknown_result
from trio_extreme.operations.resending import Resend, rule_for_append
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, parse
from trio_extreme.wire.framing import MAX_FRAME_SIZE

_Result = schema.OperationResult
_SUCCESS = _Result.Success
_TIMEOUTS = (_Result.PrepareTimeout, _Result.CommitTimeout, _Result.ForwardTimeout)
"""The node gave up waiting for the others, which may still have the write (docs/protocol.md, pitfall 21)."""


class Append(Operation[WriteResult]):
    """Write all of these events to one stream, or none."""

    command = Command.WRITE_EVENTS
    answer = Command.WRITE_EVENTS_COMPLETED
    is_append = True
    can_be_forwarded = True

    def __init__(self, stream: str, events: Sequence[NewEvent], expected: int, *, require_master: bool | None) -> None:
        self._stream = self.lookup_stream = stream
        # A soft delete is a change of the metadata, so a stream and its metadata share one order.
        self.changed_stream = stream[2:] if stream[:2] == "$$" else stream
        self.is_unconditional = expected < NO_STREAM
        self._events = events
        self._expected = expected
        self.require_master = require_master
        self.resend = rule_for_append(expected, is_empty=not events)
        # `NewEvent` has checked that a single one fits.
        if len(events) > 1:
            _check_size(events)

    @property
    def event_ids(self) -> Sequence[UUID]:
        return [event.id for event in self._events]

    def found(self, first: int, last: int) -> WriteResult:
        """Return the numbers; reading a stream does not give the position in `$all`."""
        return WriteResult(first, last, None)

    def payload(self) -> bytes:
        message = schema.WriteEvents()
        message.event_stream_id = self._stream
        message.expected_version = self._expected
        message.require_master = self.require_master is not False
        _add_events(message, self._events)
        return message.SerializeToString()

    def nudge(self) -> bytes | None:
        """Encode an append without events."""
        empty = Append(self._stream, (), self._expected, require_master=self.require_master)
        return empty.payload() if self._events else None

    def read(self, payload: bytes) -> WriteResult:
        done = parse(schema.WriteEventsCompleted, payload)
        if done.result != _SUCCESS:
            actual: int | None = done.current_version
            # Servers from 22.6 leave out zeros, and 3.9 does not know the field. But 3.9 always sends the position.
            if not done.HasField("current_version") and done.HasField("commit_position"):
                actual = None
            _raise_refusal(done.result, self._stream, self._expected, actual)
        return WriteResult(done.first_event_number, done.last_event_number, _position_of(done))


class Delete(Operation[DeleteResult]):
    """Delete a stream, softly (appending recreates it) or for ever."""

    command = Command.DELETE_STREAM
    answer = Command.DELETE_STREAM_COMPLETED
    can_be_forwarded = True

    def __init__(self, stream: str, expected: int, *, hard: bool, require_master: bool | None) -> None:
        self._stream = self.changed_stream = stream
        self.require_master = require_master
        self._expected = expected
        self._hard = hard
        self.request = schema.DeleteStream(
            event_stream_id=stream,
            expected_version=expected,
            require_master=require_master is not False,
            hard_delete=hard,
        )
        # An expected number protects a hard delete, which writes the last event that a stream can have. A soft delete
        # leaves the stream as it was, so a second one might delete new events.
        self.resend = Resend.SAME_IDS if hard and expected >= NO_STREAM else Resend.NEVER

    def read(self, payload: bytes) -> DeleteResult:
        """Return the position of the delete, or none if there was no such stream.

        Servers from 21.10 answer WrongExpectedVersion to the soft delete of a stream that never existed, even if that
        was the expected version. Older ones report success (docs/protocol.md, 3.3).
        """
        done = parse(schema.DeleteStreamCompleted, payload)
        actual = done.current_version if done.HasField("current_version") else None
        missing = self._expected == ANY or self._expected == actual == NO_STREAM
        if done.result == _Result.WrongExpectedVersion and missing and not self._hard:
            return DeleteResult(None)
        if done.result != _SUCCESS:
            _raise_refusal(done.result, self._stream, self._expected, actual, right="$d")
        return DeleteResult(_position_of(done))

    def is_conclusive(self, refusal: ServerError) -> bool:
        """True if the stream has a version, which a hard-deleted one has not."""
        return self._hard and isinstance(refusal, WrongExpectedVersion)

    def recover_value(self, refusal: ServerError) -> DeleteResult:
        """Accept that the stream is deleted if this is the retry of a hard delete."""
        if self._hard and isinstance(refusal, StreamDeleted):
            return DeleteResult(None)
        raise refusal


# --- explicit transactions (docs/protocol.md, 3.2)


class TransactionOrigin(NamedTuple):
    """The stream and expected version that a transaction was started with."""

    stream: str
    expected: int


class StartTransaction(Operation[int]):
    """Start a transaction and return its id. Nobody sees one that is never committed, so this may be sent twice."""

    command = Command.TRANSACTION_START
    answer = Command.TRANSACTION_START_COMPLETED
    can_be_forwarded = True

    def __init__(self, origin: TransactionOrigin, *, require_master: bool | None) -> None:
        self._origin = origin
        self.require_master = require_master
        self.request = schema.TransactionStart(
            event_stream_id=origin.stream, expected_version=origin.expected, require_master=require_master is not False
        )

    def read(self, payload: bytes) -> int:
        done = parse(schema.TransactionStartCompleted, payload)
        if done.result in _TIMEOUTS:
            msg = f"the servers did not agree in time on a transaction on stream {self._origin.stream!r}"
            raise RetryLater(OperationTimedOut(msg), executed=False)
        if done.result != _SUCCESS:
            _raise_refusal(done.result, *self._origin)
        return done.transaction_id


class WriteTransaction(Operation[None]):
    """Add events to a transaction. If this were sent twice, the transaction would have them twice."""

    command = Command.TRANSACTION_WRITE
    answer = Command.TRANSACTION_WRITE_COMPLETED
    can_be_forwarded = True

    def __init__(self, transaction: int, events: Sequence[NewEvent], *, require_master: bool | None) -> None:
        self._transaction = transaction
        self._events = events
        self.require_master = require_master
        self.resend = Resend.NEVER if events else Resend.AGAIN
        _check_size(events)

    @property
    def event_ids(self) -> Sequence[UUID]:
        return [event.id for event in self._events]

    def payload(self) -> bytes:
        message = schema.TransactionWrite(
            transaction_id=self._transaction, require_master=self.require_master is not False
        )
        _add_events(message, self._events)
        return message.SerializeToString()

    def read(self, payload: bytes) -> None:
        """Check the result, although servers up to 5.0 confirm before they check (docs/protocol.md, pitfall 52)."""
        done = parse(schema.TransactionWriteCompleted, payload)
        if done.result != _SUCCESS:
            _raise_transaction_refusal(done.result, self._transaction, None)


class CommitTransaction(Operation[WriteResult]):
    """Make the events of a transaction visible, all at once.

    `origin` is None if the transaction was started elsewhere. `event_ids` are those of the events that were added here.
    """

    command = Command.TRANSACTION_COMMIT
    answer = Command.TRANSACTION_COMMIT_COMPLETED
    can_be_forwarded = True

    def __init__(
        self,
        transaction: int,
        origin: TransactionOrigin | None,
        event_ids: Sequence[UUID],
        *,
        require_master: bool | None,
    ) -> None:
        self._transaction = transaction
        self._origin = origin
        self._event_ids = event_ids
        self.require_master = require_master
        self.changed_stream = "" if origin is None else origin.stream
        self.request = schema.TransactionCommit(transaction_id=transaction, require_master=require_master is not False)
        # Protected like an append. With ANY it would prove nothing that the events are not in the stream.
        if origin is None or origin.expected < NO_STREAM:
            self.resend = Resend.NEVER
        else:
            self.resend = rule_for_append(origin.expected, is_empty=not event_ids)
            self.lookup_stream = origin.stream

    @property
    def event_ids(self) -> Sequence[UUID]:
        return self._event_ids

    def found(self, first: int, last: int) -> WriteResult:
        """Return the numbers; reading a stream does not give the position in `$all`."""
        return WriteResult(first, last, None)

    def read(self, payload: bytes) -> WriteResult:
        """Return the numbers of the events, and the position of the commit, which follows them in `$all`."""
        done = parse(schema.TransactionCommitCompleted, payload)
        if done.result != _SUCCESS:
            _raise_transaction_refusal(done.result, self._transaction, self._origin)
        return WriteResult(done.first_event_number, done.last_event_number, _position_of(done))


# --- shared by all of them


def _position_of(
    done: schema.WriteEventsCompleted | schema.DeleteStreamCompleted | schema.TransactionCommitCompleted,
) -> Position | None:
    """The position of a write, or None if the server had it before and does not say where."""
    return None if done.commit_position < 0 else Position(done.commit_position, done.prepare_position)


def _check_size(events: Sequence[NewEvent]) -> None:
    """Refuse events that cannot fit into one frame before they are encoded."""
    size = sum([len(event.data) + len(event.metadata) for event in events])
    if size > MAX_FRAME_SIZE:
        msg = f"events: {size:,} bytes in one append; the limit of a frame is {MAX_FRAME_SIZE:,}: append fewer"
        raise FrameTooLarge(msg, size, MAX_FRAME_SIZE)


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
        raise StreamDeleted(stream, perhaps_softly=expected == STREAM_EXISTS)
    if result == _Result.AccessDenied:
        raise right_denied(stream, right)
    if result == _Result.InvalidTransaction:
        raise InvalidTransaction("the server does not know this transaction, or it was already committed")
    if result in _TIMEOUTS:
        msg = f"the servers did not agree in time on a write to {named(stream)}; it may or may not have happened"
        raise RetryLater(OutcomeUnknown(msg), executed=True)
    raise unknown_result("a write was answered", result)


def _raise_transaction_refusal(result: int, transaction: int, origin: TransactionOrigin | None) -> NoReturn:
    if result == _Result.AccessDenied:
        # Servers answer the same if they do not know the transaction.
        raise access_denied(f"write to the stream of transaction {transaction}, or there is no such transaction")
    _raise_refusal(result, *(origin or ("", None)))
