"""Appends, explicit transactions and deletes (docs/internals/protocol.md, 3.1 to 3.3).

A transaction's whole state is in the log, so any connection can continue it by its id, even after a restart.
"""

import logging
from collections.abc import Sequence
from typing import TypeAlias

from trio_extreme.embedded.requests.acl import is_allowed
from trio_extreme.embedded.requests.clients import Refusal, Request, require
from trio_extreme.embedded.requests.several import AppendToSeveral
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.metadata import META, Right
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, Record
from trio_extreme.embedded.storage.store import Refused, Store, Written
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.model.values import ANY, STREAM_EXISTS
from trio_extreme.wire import schema

logger = logging.getLogger("trio_extreme.embedded")

MAX_EVENT_SIZE = 16 * 1024 * 1024 - 10_000
"""The limit for data, metadata and twice the length of the type. Some servers count only the data."""

_ID_SIZE = 16
_NO_ID = bytes(_ID_SIZE)
INVALID = -(2**31)
"""The event numbers in the reply to a failed append."""
_NOWHERE = -1
_Result = schema.OperationResult
_TEXTS = {_Result.WrongExpectedVersion: "Wrong expected version.", _Result.StreamDeleted: "Stream is deleted."}
_DENIED = Refused(_Result.AccessDenied)
_AppendReply: TypeAlias = schema.WriteEventsCompleted | schema.TransactionCommitCompleted


class Writes:
    """The handlers of requests that change streams."""

    def __init__(self, store: Store, hub: Hub) -> None:
        self._store = store
        self._hub = hub

    def append(self, request: Request) -> None:
        if isinstance(request.message, AppendToSeveral):
            request.message.carry_out(request, self._store, self._hub)
            return
        message: schema.WriteEvents = request.message
        stream, expected = message.event_stream_id, message.expected_version
        _check_stream(stream)
        require(expected >= ANY or expected == STREAM_EXISTS, f"expected version {expected}")
        # Protobuf would create new objects for the events on each iteration.
        events = list(message.events)
        for event in events:
            _check_event(self._store.version, event)
        allowed = is_allowed(self._store, request.identity, Right.WRITE, stream)
        outcome = self._store.append(stream, expected, events) if allowed else _DENIED
        if isinstance(outcome, Written) and outcome.last < outcome.first - 1:
            # The events exist in a different order. Servers fail on such numbers and never answer.
            return
        reply = schema.WriteEventsCompleted(prepare_position=INVALID)
        self._set_numbers(reply, stream, outcome)
        if self._store.version.says_current_version:
            reply.current_version = outcome.current if isinstance(outcome, Refused) else 0
        self._answer(request, reply, outcome)

    def delete(self, request: Request) -> None:
        message: schema.DeleteStream = request.message
        stream, expected = message.event_stream_id, message.expected_version
        require(stream != "", "the stream's name is empty")
        is_valid = expected >= ANY or (expected == STREAM_EXISTS and request.client.is_call)
        require(is_valid, f"expected version {expected}")
        allowed = is_allowed(self._store, request.identity, Right.DELETE, stream)
        outcome = self._store.delete(stream, expected, hard=message.hard_delete) if allowed else _DENIED
        position = _NOWHERE if isinstance(outcome, Refused) else outcome.position
        reply = schema.DeleteStreamCompleted(prepare_position=position, commit_position=position)
        if self._store.version.says_current_version_of_deletes:
            # A tombstone counts as one less than its number.
            last = outcome.current if isinstance(outcome, Refused) else outcome.last
            reply.current_version = min(last, WIDE_TOMBSTONE - 1)
        self._answer(request, reply, outcome)

    def start_transaction(self, request: Request) -> None:
        message: schema.TransactionStart = request.message
        stream, expected = message.event_stream_id, message.expected_version
        _check_stream(stream)
        require(expected >= ANY, f"expected version {expected}")
        reply = schema.TransactionStartCompleted(transaction_id=_NOWHERE, result=_Result.Success)
        if is_allowed(self._store, request.identity, Right.WRITE, stream):
            reply.transaction_id = self._store.begin(stream, expected)
        else:
            reply.result, reply.message = _Result.AccessDenied, self._store.version.denial
        request.complete(reply)

    def write_in_transaction(self, request: Request) -> None:
        message: schema.TransactionWrite = request.message
        begun, allowed = self._find_transaction(request)
        for event in message.events:
            _check_event(self._store.version, event)
        reply = schema.TransactionWriteCompleted(transaction_id=message.transaction_id, result=_Result.Success)
        # Old servers acknowledge it before they look up the transaction.
        if not (allowed or self._store.version.accepts_any_transaction_write):
            reply.result, reply.message = _Result.AccessDenied, self._store.version.denial
        elif begun is not None:
            self._store.write(message.transaction_id, begun.event_stream_id, message.events)
        request.complete(reply)

    def commit_transaction(self, request: Request) -> None:
        transaction: int = request.message.transaction_id
        begun, allowed = self._find_transaction(request)
        outcome = self._store.commit(transaction, begun) if begun is not None and allowed else _DENIED
        reply = schema.TransactionCommitCompleted(transaction_id=transaction, message="", prepare_position=0)
        self._set_numbers(reply, "" if begun is None else begun.event_stream_id, outcome)
        self._answer(request, reply, outcome)

    def _find_transaction(self, request: Request) -> tuple[schema.TransactionStart | None, bool]:
        """Return the transaction's first record, and whether the user may write. An unknown id is always denied."""
        transaction: int = request.message.transaction_id
        require(transaction >= 0, f"transaction id {transaction}")
        begun = self._store.begun(transaction)
        allowed = begun is not None and is_allowed(self._store, request.identity, Right.WRITE, begun.event_stream_id)
        return begun, allowed

    def _set_numbers(self, reply: _AppendReply, stream: str, outcome: Written | Refused) -> None:
        if isinstance(outcome, Refused):
            reply.first_event_number = reply.last_event_number = INVALID
            reply.commit_position = 0
            return
        position = outcome.position
        if position < 0 and self._store.version.repeats_position:
            found = self._store.storage.event(stream, outcome.last)
            position = _NOWHERE if found is None else found.position
        reply.first_event_number, reply.last_event_number = outcome.first, outcome.last
        reply.prepare_position = reply.commit_position = position

    def _answer(
        self, request: Request, reply: _AppendReply | schema.DeleteStreamCompleted, outcome: Written | Refused
    ) -> None:
        """Send the result and push the new events, in the order of this server version."""
        records: Sequence[Record] = ()
        if isinstance(outcome, Refused):
            reply.result, reply.message = outcome.result, _TEXTS.get(outcome.result, self._store.version.denial)
        else:
            reply.result, records = _Result.Success, outcome.records
        if self._store.version.pushes_first:
            self._hub.publish(records)
            request.complete(reply)
        else:
            request.complete(reply)
            self._hub.publish(records)


def _check_stream(stream: str) -> None:
    require(stream != "", "the stream's name is empty")
    if stream == META:
        msg = "an append to the stream '$$' ends the process of servers 4.1.1 to 22.10, and 23.10 refuses it"
        logger.warning("refused a write: %s", msg)
        raise Refusal(msg)


def _check_event(version: ServerVersion, event: schema.NewEvent) -> None:
    event_id, type_, size = event.event_id, event.event_type, len(event.data)
    if len(event_id) != _ID_SIZE or event_id == _NO_ID or not type_:
        raise Refusal("an event id is 16 bytes, not all zero" if type_ else "an event's type is empty")
    if not version.counts_data_only:
        size += len(event.metadata) + 2 * len(type_)
    if size > MAX_EVENT_SIZE:
        raise Refusal(f"Record is too big: {size} bytes")
