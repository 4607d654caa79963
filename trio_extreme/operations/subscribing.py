"""Subscribing to a stream or to `$all`: the request, its confirmation, pushed events, and how a subscription ends."""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from trio_extreme.errors import AccessDenied, DropReason, ServerError, StreamDeleted, SubscriptionDropped
from trio_extreme.model.events import TOMBSTONE_TYPE, Positioned
from trio_extreme.model.values import ALL, MAX_NARROW_NUMBER, MAX_NUMBER, Position
from trio_extreme.operations.base import Operation, in_background_check, right_denied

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

    If the subscription has begun at its `after`, there is no such event to read up to: `last_commit` is then -1, and
    `last_number` is `after`. In `$all`, `start` is then the position after which it pushes.
    """

    last_commit: int
    last_number: int | None
    start: Position | None = None

    @property
    def is_of_deleted(self) -> bool:
        """True if the stream is hard-deleted. Servers confirm the subscription and never push anything."""
        return self.last_number in TOMBSTONE_NUMBERS


class Subscribe(Operation[Confirmation]):
    """Ask the server to push new events."""

    is_harmless = True
    #: True if events may arrive before the confirmation and must be kept.
    pushes_early = False
    #: Refusals that may pass, so that a subscription that was open before should be retried.
    temporary_refusals: tuple[type[ServerError], ...] = ()
    #: How many sessions in a row may end before the confirmation. After that, opening raises `ConnectionLost`.
    max_losses = inf
    #: Asks for the events after this number or position instead. Only some transports can: the confirmation tells.
    after: int | Position | None = None

    def __init__(self, stream: str, *, resolve_links: bool) -> None:
        self.stream = stream
        self.resolve_links = resolve_links
        self.is_in_background = in_background_check.get()

    def cut_at_tombstone(self, messages: Sequence[Positioned]) -> tuple[Sequence[Positioned], StreamDeleted | None]:
        """Return pushed events without the stream's own tombstone, and the error if there was one."""
        # In `$all`, or as the target of a link, a tombstone is an event like any other.
        if self.stream != ALL_STREAMS and messages:
            last = messages[-1].event
            if is_tombstone(last.event_number, last.event_type) and last.event_stream_id == self.stream:
                return messages[:-1], StreamDeleted(self.stream)
        return messages, None

    def denied(self) -> AccessDenied:
        return right_denied(self.stream or ALL, "$r", ", or subscribe to it")

    def dropped(self, reason: int | None = None) -> SubscriptionDropped:
        """Return the error if the server ends the subscription: as it does when it stops, or for an unknown reason."""
        name = f"stream {self.stream!r}" if self.stream else "the log of all streams ($all)"
        ended = f"the server ended the subscription to {name}"
        if reason is None:
            return SubscriptionDropped(f"{ended}, as it does when it stops", DropReason.UNSUBSCRIBED)
        return SubscriptionDropped(f"{ended} with reason {reason}", DropReason.OTHER)


def is_unsubscribed(error: BaseException) -> bool:
    """True if the server has ended a subscription that it will accept again."""
    return isinstance(error, SubscriptionDropped) and error.reason is DropReason.UNSUBSCRIBED
