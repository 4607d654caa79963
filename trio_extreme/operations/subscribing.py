"""Subscribing to a stream or to `$all`: the request, its confirmation, pushed events, and how a subscription ends."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

from trio_extreme.errors import (
    DropReason,
    ProtocolError,
    ServerError,
    StreamDeleted,
    SubscriptionDropped,
    TrioExtremeError,
)
from trio_extreme.model.events import TOMBSTONE_TYPE
from trio_extreme.model.values import ALL, MAX_NARROW_NUMBER, MAX_NUMBER
from trio_extreme.operations.base import Operation, RetryLater, right_denied
from trio_extreme.wire import schema
from trio_extreme.wire.commands import PARSE_ERRORS, Command, command_name, parse
from trio_extreme.wire.framing import SKIPPED, FrameBatch, too_large

_Reason = schema.SubscriptionDropped.SubscriptionDropReason
_PUSHED = int(Command.STREAM_EVENT_APPEARED)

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
    """The last event before the server started to push: its position, and its number (None for `$all`)."""

    last_commit: int
    last_number: int | None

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
        confirmed = parse(schema.SubscriptionConfirmation, payload)
        # For `$all` this field means nothing. For a stream, servers from 22.6 leave it out if it is zero.
        last = None if self.stream == ALL_STREAMS else confirmed.last_event_number
        return Confirmation(confirmed.last_commit_position, last)

    def refused(self, command: int, payload: bytes) -> Confirmation:
        """Raise the error for a drop that arrives instead of the confirmation. A server that stops asks for a retry."""
        if command == Command.SUBSCRIPTION_DROPPED:
            error = self._drop_error(parse(schema.SubscriptionDropped, payload).reason)
            if is_unsubscribed(payload):
                raise RetryLater(error, executed=False)
            raise error
        return super().refused(command, payload)

    def read_pushed(
        self, batches: Sequence[FrameBatch]
    ) -> tuple[Sequence[schema.ResolvedEvent], TrioExtremeError | None]:
        """Return the events of pushed frames, and the error that ends the subscription after them, if there is one."""
        error: TrioExtremeError | None = None
        bodies: list[bytes] = []
        for command, _, _, payloads in batches:
            if command != _PUSHED:
                error = self.error_for(command, payloads[0])
                break
            bodies += payloads
        # Joined, the payloads are one message. Parsing that takes a fifth of the time.
        messages = _parse_events(b"".join(bodies))
        if len(messages) != len(bodies):
            error = ProtocolError("a pushed frame is no StreamEventAppeared")
            messages = [events[0] for events in takewhile(lambda events: len(events) == 1, map(_parse_events, bodies))]
        # In `$all`, or as the target of a link, a tombstone is an event like any other.
        if self.stream != ALL_STREAMS and messages:
            last = messages[-1].event
            if is_tombstone(last.event_number, last.event_type) and last.event_stream_id == self.stream:
                return messages[:-1], StreamDeleted(self.stream)
        return messages, error

    def error_for(self, command: int, payload: bytes) -> TrioExtremeError:
        """Return the error for a pushed frame that is not an event."""
        try:
            if command == Command.SUBSCRIPTION_DROPPED:
                return self._drop_error(parse(schema.SubscriptionDropped, payload).reason)
            if command == SKIPPED:
                return too_large(payload)
        except ProtocolError as error:
            return error
        return ProtocolError(f"{command_name(command)} came to a subscription")

    def _drop_error(self, reason: int) -> TrioExtremeError:
        if reason == _Reason.AccessDenied:
            return right_denied(self.stream or ALL, "$r", ", or subscribe to it")
        name = f"stream {self.stream!r}" if self.stream else "the log of all streams ($all)"
        ended = f"the server ended the subscription to {name}"
        if reason == _Reason.Unsubscribed:
            return SubscriptionDropped(f"{ended}, as it does when it stops", DropReason.UNSUBSCRIBED)
        return SubscriptionDropped(f"{ended} with reason {reason}", DropReason.OTHER)


def _parse_events(joined: bytes) -> Sequence[schema.ResolvedEvent]:
    try:
        return schema.StreamEventsAppeared.FromString(joined).event
    except PARSE_ERRORS:
        return ()


def is_unsubscribed(payload: bytes) -> bool:
    """True if a SubscriptionDropped has the reason Unsubscribed. False if it cannot be decoded."""
    try:
        return parse(schema.SubscriptionDropped, payload).reason == _Reason.Unsubscribed
    except ProtocolError:
        return False
