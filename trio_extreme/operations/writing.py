"""Requests that write to streams: appends, deletes and explicit transactions."""

from collections.abc import Sequence
from random import Random
from typing import NamedTuple
from uuid import UUID

from trio_extreme.errors import OutcomeUnknown, ServerError, StreamDeleted, WrongExpectedVersion, named
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import ANY, MAX_NARROW_NUMBER, NO_STREAM, STREAM_EXISTS, DeleteResult, WriteResult
from trio_extreme.operations.base import Operation, RetryLater
from trio_extreme.operations.resending import Resend, rule_for_append

TOO_HIGH = MAX_NARROW_NUMBER - 2
"""An event number that no stream reaches. The last two have a meaning on servers up to 3.9."""


class Append(Operation[WriteResult]):
    """Write all of these events to one stream, or none.

    Without events, ANY and NO_STREAM can damage a server, so STREAM_EXISTS is sent instead. `engine/append_nothing.py`
    takes the further steps that give the same result.
    """

    is_append = can_be_forwarded = True
    #: The expected version that was asked for, if it is not the one that is sent.
    replaced: int | None = None

    def __init__(self, stream: str, events: Sequence[NewEvent], expected: int, *, require_master: bool | None) -> None:
        self.stream = self.lookup_stream = stream
        # A soft delete is a change of the metadata, so a stream and its metadata share one order.
        self.changed_stream = stream[2:] if stream[:2] == "$$" else stream
        self.events = events
        self.expected = expected
        self.is_unconditional = expected < NO_STREAM
        self.require_master = require_master
        self.resend = rule_for_append(expected, is_empty=not events)
        if not events and expected in (ANY, NO_STREAM):
            self.expected, self.replaced, self.has_steps = STREAM_EXISTS, expected, True

    @property
    def event_ids(self) -> Sequence[UUID]:
        return [event.id for event in self.events]

    def is_conclusive(self, refusal: ServerError) -> bool:
        """True if it has no events, and the refusal is about the state of the stream."""
        return not self.events and isinstance(refusal, WrongExpectedVersion | StreamDeleted)

    def found(self, first: int, last: int) -> WriteResult:
        """Return the numbers; reading a stream does not give the position in `$all`."""
        return WriteResult(first, last, None)

    def deleted(self) -> StreamDeleted:
        """Return the error for the answer that the stream is deleted."""
        return StreamDeleted(self.stream, perhaps_softly=self.expected == STREAM_EXISTS)


class AppendToUnusedName(Append):
    """Pass through the leader's log, and create nothing. The name must be random, so that nobody can hard-delete it."""

    def __init__(self, name: str, *, require_master: bool | None) -> None:
        super().__init__(name, (), STREAM_EXISTS, require_master=require_master)
        self.expected = ANY

    @classmethod
    def beside(cls, stream: str, rng: Random, *, require_master: bool | None) -> AppendToUnusedName:
        """Use a random name that begins with this stream's, because some servers grant rights by prefix."""
        return cls(f"{stream}-{rng.randbytes(16).hex()}", require_master=require_master)


class Delete(Operation[DeleteResult]):
    """Delete a stream, softly (appending recreates it) or for ever."""

    can_be_forwarded = True

    def __init__(self, stream: str, expected: int, *, hard: bool, require_master: bool | None) -> None:
        self.stream = self.changed_stream = stream
        self.expected = expected
        self.hard = hard
        self.require_master = require_master
        # An expected number protects a hard delete, which writes the last event that a stream can have. A soft delete
        # leaves the stream as it was, so a second one might delete new events.
        self.resend = Resend.SAME_IDS if hard and expected >= NO_STREAM else Resend.NEVER

    def wrong_version(self, actual: int | None) -> DeleteResult:
        """Raise `WrongExpectedVersion`, unless the server only says so because there is no such stream.

        Servers from 21.10 answer so to the soft delete of a stream that never existed, even if that was the expected
        version. Older ones report success (docs/internals/protocol.md, 3.3).
        """
        if not self.hard and (self.expected == ANY or self.expected == actual == NO_STREAM):
            return DeleteResult(None)
        raise WrongExpectedVersion(self.stream, self.expected, actual)

    def is_conclusive(self, refusal: ServerError) -> bool:
        """True if the stream has a version, which a hard-deleted one has not."""
        return self.hard and isinstance(refusal, WrongExpectedVersion)

    def recover_value(self, refusal: ServerError) -> DeleteResult:
        """Accept that the stream is deleted if this is the retry of a hard delete."""
        if self.hard and isinstance(refusal, StreamDeleted):
            return DeleteResult(None)
        raise refusal


# --- explicit transactions (docs/internals/protocol.md, 3.2)


class TransactionOrigin(NamedTuple):
    """The stream and expected version that a transaction was started with."""

    stream: str
    expected: int


class StartTransaction(Operation[int]):
    """Start a transaction and return its id. Nobody sees one that is never committed, so this may be sent twice."""

    can_be_forwarded = True

    def __init__(self, origin: TransactionOrigin, *, require_master: bool | None) -> None:
        self.origin = origin
        self.require_master = require_master


class WriteTransaction(Operation[None]):
    """Add events to a transaction. If this were sent twice, the transaction would have them twice."""

    can_be_forwarded = True

    def __init__(self, transaction: int, events: Sequence[NewEvent], *, require_master: bool | None) -> None:
        self.transaction = transaction
        self.events = events
        self.require_master = require_master
        self.resend = Resend.NEVER if events else Resend.AGAIN

    @property
    def event_ids(self) -> Sequence[UUID]:
        return [event.id for event in self.events]


class CommitTransaction(Operation[WriteResult]):
    """Make the events of a transaction visible, all at once. The result has the position of the commit.

    `origin` is None if the transaction was started elsewhere. `event_ids` are those of the events that were added here.
    """

    can_be_forwarded = True

    def __init__(
        self,
        transaction: int,
        origin: TransactionOrigin | None,
        event_ids: Sequence[UUID],
        *,
        require_master: bool | None,
    ) -> None:
        self.transaction = transaction
        self.origin = origin
        self._event_ids = event_ids
        self.require_master = require_master
        self.changed_stream = "" if origin is None else origin.stream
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


# --- shared by all of them


def write_timed_out(stream: str) -> RetryLater:
    """The node gave up waiting for the others, which may still have the write.

    See docs/internals/protocol.md, pitfall 21.
    """
    msg = f"the servers did not agree in time on a write to {named(stream)}; it may or may not have happened"
    return RetryLater(OutcomeUnknown(msg), executed=True)
