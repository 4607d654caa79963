"""Requests that append to streams and delete them (docs/protocol.md, 3.1 and 3.3)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from trio_extreme.embedded.requests.acl import is_allowed
from trio_extreme.embedded.requests.clients import Refusal, Request, require
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.metadata import META, Right
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, Record
from trio_extreme.embedded.storage.store import Refused, Store, Written
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.model.values import ANY, STREAM_EXISTS
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

logger = logging.getLogger("trio_extreme.embedded")

MAX_EVENT_SIZE = 16 * 1024 * 1024 - 10_000
"""The limit for data, metadata and twice the length of the type. Some servers count only the data."""

_ID_SIZE = 16
_NO_ID = bytes(_ID_SIZE)
INVALID = -(2**31)
"""The event numbers in the reply to a failed append."""
_NOWHERE = -1
_TEXTS = {
    schema.OperationResult.WrongExpectedVersion: "Wrong expected version.",
    schema.OperationResult.StreamDeleted: "Stream is deleted.",
}


class Writes:
    """The handlers of requests that change streams."""

    def __init__(self, store: Store, hub: Hub) -> None:
        self._store = store
        self._hub = hub

    def append(self, request: Request) -> None:
        """Handle WriteEvents."""
        message: schema.WriteEvents = request.message
        stream, expected = message.event_stream_id, message.expected_version
        check_stream(stream)
        require(expected >= ANY or expected == STREAM_EXISTS, f"expected version {expected}")
        # Protobuf would create new objects for the events on each iteration.
        events = list(message.events)
        for event in events:
            check_event(self._store.version, event)
        if is_allowed(self._store, request.identity, Right.WRITE, stream):
            outcome = self._store.append(stream, expected, events)
        else:
            outcome = Refused(schema.OperationResult.AccessDenied)
        if isinstance(outcome, Written) and outcome.last < outcome.first - 1:
            # The events exist in a different order. Servers fail on such numbers and never answer.
            return
        reply = schema.WriteEventsCompleted(prepare_position=INVALID)
        fill_reply(reply, self._store, stream, outcome)
        if self._store.version.says_current_version:
            reply.current_version = outcome.current if isinstance(outcome, Refused) else 0
        conclude(self._store, self._hub, outcome, lambda: request.reply(Command.WRITE_EVENTS_COMPLETED, reply))

    def delete(self, request: Request) -> None:
        """Handle DeleteStream."""
        message: schema.DeleteStream = request.message
        stream, expected = message.event_stream_id, message.expected_version
        require(stream != "", "the stream's name is empty")
        require(expected >= ANY, f"expected version {expected}")
        if is_allowed(self._store, request.identity, Right.DELETE, stream):
            outcome = self._store.delete(stream, expected, hard=message.hard_delete)
        else:
            outcome = Refused(schema.OperationResult.AccessDenied)
        reply = schema.DeleteStreamCompleted(result=schema.OperationResult.Success)
        if isinstance(outcome, Refused):
            reply.result, reply.message = outcome.result, _TEXTS.get(outcome.result, self._store.version.denial)
        reply.prepare_position = reply.commit_position = _NOWHERE if isinstance(outcome, Refused) else outcome.position
        if self._store.version.says_current_version_of_deletes:
            # A tombstone counts as one less than its number.
            last = outcome.current if isinstance(outcome, Refused) else outcome.last
            reply.current_version = min(last, WIDE_TOMBSTONE - 1)
        conclude(self._store, self._hub, outcome, lambda: request.reply(Command.DELETE_STREAM_COMPLETED, reply))


def fill_reply(
    reply: schema.WriteEventsCompleted | schema.TransactionCommitCompleted,
    store: Store,
    stream: str,
    outcome: Written | Refused,
) -> None:
    """Set the fields that the replies to an append and to a commit have in common."""
    if isinstance(outcome, Refused):
        reply.result, reply.message = outcome.result, _TEXTS.get(outcome.result, store.version.denial)
        reply.first_event_number = reply.last_event_number = INVALID
        reply.commit_position = 0
        return
    position = outcome.position
    if position < 0 and store.version.says_where_it_was:
        found = store.storage.event(stream, outcome.last)
        position = _NOWHERE if found is None else found.position
    reply.result = schema.OperationResult.Success
    reply.first_event_number, reply.last_event_number = outcome.first, outcome.last
    reply.prepare_position = reply.commit_position = position


def check_stream(stream: str) -> None:
    """Refuse a request that writes to a stream with an invalid name."""
    require(stream != "", "the stream's name is empty")
    if stream == META:
        msg = "an append to the stream '$$' ends the process of servers 4.1.1 to 22.10, and 23.10 refuses it"
        logger.warning("refused a write: %s", msg)
        raise Refusal(msg)


def check_event(version: ServerVersion, event: schema.NewEvent) -> None:
    """Refuse a request with an invalid event."""
    event_id, type_, size = event.event_id, event.event_type, len(event.data)
    if len(event_id) != _ID_SIZE or event_id == _NO_ID or not type_:
        raise Refusal("an event id is 16 bytes, not all zero" if type_ else "an event's type is empty")
    if not version.counts_data_only:
        size += len(event.metadata) + 2 * len(type_)
    if size > MAX_EVENT_SIZE:
        raise Refusal(f"Record is too big: {size} bytes")


def conclude(store: Store, hub: Hub, outcome: Written | Refused, answer: Callable[[], None]) -> None:
    """Answer the request and push the new events, in the order of this server version."""
    records: Sequence[Record] = outcome.records if isinstance(outcome, Written) else ()
    if store.version.pushes_first:
        hub.publish(records)
        answer()
    else:
        answer()
        hub.publish(records)
