"""Requests for explicit transactions (docs/protocol.md, 3.2).

A transaction's whole state is in the log, so any connection can continue it by its id, even after a restart.
"""

from __future__ import annotations

from functools import partial

from trio_extreme.embedded.requests.acl import is_allowed
from trio_extreme.embedded.requests.clients import Request, require
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.requests.writing import check_event, check_stream, conclude, fill_reply
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.store import Refused, Store, Written
from trio_extreme.model.values import ANY
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_Result = schema.OperationResult
_NO_ID = -1


class Transactions:
    """The handlers of requests about explicit transactions."""

    def __init__(self, store: Store, hub: Hub) -> None:
        self._store = store
        self._hub = hub

    def start(self, request: Request) -> None:
        """Handle TransactionStart."""
        message: schema.TransactionStart = request.message
        stream, expected = message.event_stream_id, message.expected_version
        check_stream(stream)
        require(expected >= ANY, f"expected version {expected}")
        reply = schema.TransactionStartCompleted(
            transaction_id=_NO_ID, result=_Result.AccessDenied, message=self._store.version.denial
        )
        if is_allowed(self._store, request.identity, Right.WRITE, stream):
            begun = self._store.begin(stream, expected)
            reply = schema.TransactionStartCompleted(transaction_id=begun, result=_Result.Success)
        request.reply(Command.TRANSACTION_START_COMPLETED, reply)

    def write(self, request: Request) -> None:
        """Handle TransactionWrite. Old servers acknowledge it before they look up the transaction."""
        message: schema.TransactionWrite = request.message
        transaction = message.transaction_id
        require(transaction >= 0, f"transaction id {transaction}")
        for event in message.events:
            check_event(self._store.version, event)
        begun = self._store.begun(transaction)
        reply = schema.TransactionWriteCompleted(transaction_id=transaction, result=_Result.Success)
        if not (self._store.version.accepts_any_transaction_write or self._may_write(request, begun)):
            reply.result, reply.message = _Result.AccessDenied, self._store.version.denial
        elif begun is not None:
            self._store.write(transaction, begun.event_stream_id, message.events)
        request.reply(Command.TRANSACTION_WRITE_COMPLETED, reply)

    def commit(self, request: Request) -> None:
        """Handle TransactionCommit."""
        message: schema.TransactionCommit = request.message
        transaction = message.transaction_id
        require(transaction >= 0, f"transaction id {transaction}")
        begun = self._store.begun(transaction)
        if begun is None or not self._may_write(request, begun):
            outcome: Written | Refused = Refused(_Result.AccessDenied)
        else:
            outcome = self._store.commit(transaction, begun)
        stream = "" if begun is None else begun.event_stream_id
        reply = schema.TransactionCommitCompleted(transaction_id=transaction, message="", prepare_position=0)
        fill_reply(reply, self._store, stream, outcome)
        conclude(self._store, self._hub, outcome, partial(request.reply, Command.TRANSACTION_COMMIT_COMPLETED, reply))

    def _may_write(self, request: Request, begun: schema.TransactionStart | None) -> bool:
        """Check the right to write to the transaction's stream. An unknown transaction is always denied."""
        return begun is not None and is_allowed(self._store, request.identity, Right.WRITE, begun.event_stream_id)
