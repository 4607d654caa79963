"""Subscribing to a stream or to `$all`: the request, its confirmation, and how a subscription ends."""

from __future__ import annotations

from typing import NamedTuple

from trio_extreme.errors import DropReason, ProtocolError, ServerError, SubscriptionDropped
from trio_extreme.model.events import TOMBSTONE_TYPE
from trio_extreme.model.values import ALL, MAX_NARROW_NUMBER, MAX_NUMBER
from trio_extreme.operations.base import Operation, RetryLater, right_denied
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, parse

_Reason = schema.SubscriptionDropped.SubscriptionDropReason

ALL_STREAMS = ""
"""The name of `$all` in a subscription request."""

TOMBSTONE_NUMBERS = (MAX_NUMBER, MAX_NARROW_NUMBER)
"""The number of the last event of a hard-deleted stream. The second is from 3.9, or if the client did not identify."""


def is_tombstone(number: int, type: str) -> bool:
    """True if an event marks the end of a hard-deleted stream, of its own one or of one that links to it.

    Anybody may use this type for an event, and a very long stream has one of these numbers, so both must match.
    """
    return number in TOMBSTONE_NUMBERS and type == TOMBSTONE_TYPE


class Confirmation(NamedTuple):
    """The last event before the server started to push: its position, and its number (None for `$all`).

    `subscription_id` is what acks must name; it is empty if the subscription needs none.
    """

    last_commit: int
    last_number: int | None
    subscription_id: str = ""

    @property
    def is_of_deleted(self) -> bool:
        """True if the stream is hard-deleted. Servers confirm the subscription and never push anything."""
        return self.last_number in TOMBSTONE_NUMBERS


class Subscribe(Operation[Confirmation]):
    """Ask the server to push new events."""

    command = Command.SUBSCRIBE_TO_STREAM
    answer = Command.SUBSCRIPTION_CONFIRMATION
    #: The command of events that may arrive before the confirmation and must be kept.
    pushes: int | None = None
    #: Refusals that may pass, so that a subscription that was open before should be retried.
    temporary_refusals: tuple[type[ServerError], ...] = ()

    def __init__(self, stream: str, *, resolve_links: bool) -> None:
        self.stream = stream
        # Servers need the field with the stream even if it is empty.
        self.request = schema.SubscribeToStream(event_stream_id=stream, resolve_link_tos=resolve_links)

    def read(self, payload: bytes) -> Confirmation:
        """Return the confirmation."""
        confirmed = parse(schema.SubscriptionConfirmation, payload)
        # For `$all` this field means nothing. For a stream, servers from 22.6 leave it out if it is zero.
        last = None if self.stream == ALL_STREAMS else confirmed.last_event_number
        return Confirmation(confirmed.last_commit_position, last)

    def refused(self, command: int, payload: bytes) -> Confirmation:
        """Raise the error for a drop that arrives instead of the confirmation. A server that stops asks for a retry."""
        if command == Command.SUBSCRIPTION_DROPPED:
            error = drop_error(payload, self.stream)
            if is_unsubscribed(payload):
                raise RetryLater(error, executed=False)
            raise error
        return super().refused(command, payload)


def is_unsubscribed(payload: bytes) -> bool:
    """True if a SubscriptionDropped has the reason Unsubscribed. False if it cannot be decoded."""
    try:
        return parse(schema.SubscriptionDropped, payload).reason == _Reason.Unsubscribed
    except ProtocolError:
        return False


def drop_error(payload: bytes, stream: str) -> ServerError | SubscriptionDropped:
    """Return the error for a SubscriptionDropped."""
    reason = parse(schema.SubscriptionDropped, payload).reason
    name = f"stream {stream!r}" if stream else "the log of all streams ($all)"
    if reason == _Reason.AccessDenied:
        return right_denied(stream or ALL, "$r", ", or subscribe to it")
    if reason == _Reason.Unsubscribed:
        msg = f"the server ended the subscription to {name}, as it does when it stops"
        return SubscriptionDropped(msg, DropReason.UNSUBSCRIBED)
    msg = f"the server ended the subscription to {name} with reason {reason}"
    return SubscriptionDropped(msg, DropReason.OTHER)
