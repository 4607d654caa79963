"""Requests that wait for an answer, their retries, and the limit on how many there may be at once."""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Callable
from copy import copy
from enum import Enum
from functools import partial
from itertools import count
from math import inf
from typing import Any, Generic, TypeVar

import trio

from trio_extreme.engine.mailbox import Inbox
from trio_extreme.errors import (
    ConnectionLost,
    OperationTimedOut,
    OutcomeUnknown,
    TrioExtremeError,
    WrongExpectedVersion,
)
from trio_extreme.operations.append_lookup import Finding, Verdict
from trio_extreme.operations.base import Operation
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.subscribing import Confirmation, Subscribe, is_unsubscribed
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import (
    HEADER_SIZE,
    LENGTH_SIZE,
    NO_CORRELATION,
    SKIPPED,
    FrameBatch,
    encode_head,
    too_large,
)

T = TypeVar("T")

MAX_LOSSES = 2
"""How many sessions in a row may end while a request is in flight. It may be what kills them."""

RETRY_DELAY = 0.25
"""Seconds until a request is sent again to a server that was not ready for it."""

_DROPPED = int(Command.SUBSCRIPTION_DROPPED)
_NOT_HANDLED = int(Command.NOT_HANDLED)
_PREFIX_SIZE = LENGTH_SIZE + HEADER_SIZE


def correlation_ids(random_bytes: Callable[[int], bytes] = os.urandom) -> Callable[[], bytes]:
    """Return a source of correlation ids: eight random bytes and a counter, which costs a tenth of a UUID.

    An id only has to be sixteen bytes, not all zero, and unique on its connection.
    """
    # Built from C functions alone, because every request needs one.
    numbers = map(partial(int.to_bytes, length=8, byteorder="little"), count(1))
    return map(random_bytes(8).__add__, numbers).__next__


class Interrupted(ConnectionLost):
    """A page or a subscription was cut short. The reader asks again from where it was; users never see this error.

    `died`: the session ended, perhaps because of this request. Otherwise it was left, or the answer was overdue.
    """

    def __init__(self, cause: TrioExtremeError) -> None:
        super().__init__(str(cause))
        self.__cause__ = cause.__cause__
        self.died = not isinstance(cause, OperationTimedOut | Moved)


class Moved(ConnectionLost):
    """The session did not die: it was left for another node."""


class State(Enum):
    """The state of a request. Only the request's own methods change it.

    ========= ========================================================== ===============================================
    state     meaning                                                    next
    ========= ========================================================== ===============================================
    NEW       waits for room in the limiter                              WAITING, DONE (timeout, connection closed)
    WAITING   waits for a session, or until the outcome of an earlier    QUEUED, DONE
              append to its stream is known
    QUEUED    waits for the writer of a session                          SENT, WAITING (session ended), DONE
    SENT      waits for the answer                                       DONE, OPEN, WAITING or UNCERTAIN (no answer)
    UNCERTAIN sent, but no answer came: its stream is searched for its   DONE, WAITING (the events are not there)
              events
    OPEN      a subscription that the server has confirmed               DONE (ended by the server, or the session)
    DONE      has an outcome, or was abandoned                           NEW, WAITING or UNCERTAIN (to be sent again)
    ========= ========================================================== ===============================================
    """

    NEW = "new"
    WAITING = "waiting"
    QUEUED = "queued"
    SENT = "sent"
    UNCERTAIN = "uncertain"
    OPEN = "open"
    DONE = "done"


# In Python 3.11, `State.DONE` costs as much as a function call, and a request needs a dozen of them.
NEW, WAITING, QUEUED, SENT, UNCERTAIN, OPEN, DONE = State

_UNSENT = (WAITING, QUEUED)
"""The states in which a request's bytes count for the limiter."""

_IN_FLIGHT = (*_UNSENT, SENT, UNCERTAIN)
"""The states in which the request itself does."""


class PendingRequest(Generic[T]):
    """One request, over all attempts to get an answer: what is sent, and the outcome.

    Each attempt has a new correlation id, so a late answer to an earlier one is ignored. The caller waits for `event`.
    """

    __slots__ = (
        "_ignored",
        "_limiter",
        "_lost_lookups",
        "answer",
        "began",
        "correlation",
        "credentials",
        "deadline",
        "doubtful",
        "error",
        "event",
        "expires",
        "found",
        "is_page",
        "losses",
        "operation",
        "patience",
        "payload",
        "refusal",
        "serial",
        "size",
        "state",
        "was_swallowed",
    )

    max_losses: float = MAX_LOSSES

    def __init__(
        self,
        operation: Operation[T],
        credentials: bytes,
        deadline: float,
        limiter: RequestLimiter,
        *,
        began: float = 0.0,
        is_page: bool = False,
    ) -> None:
        self.operation = operation
        self.credentials = credentials
        self.payload = operation.payload()
        #: Bytes of the frame.
        self.size = _PREFIX_SIZE + len(credentials) + len(self.payload)
        #: When the call ends, by Trio's clock.
        self.deadline = deadline
        #: When this attempt ends: earlier than `deadline` once it was sent.
        self.expires = deadline
        #: Seconds from sending it until it counts as ignored; None stands for `attempt_timeout`.
        self.patience = operation.ignored_after
        #: When the call began, in seconds since 1970, if its events may have to be searched for. Trio's clock would not
        #: do, because it stands still while the machine sleeps.
        self.began = began
        #: A page is not sent again by itself: the reader asks for a smaller one.
        self.is_page = is_page
        self._limiter = limiter
        #: Set once there is an outcome: `answer` (a command and a payload), `error`, or the value `found` by a search.
        self.event = trio.Event()
        self.state = NEW
        #: Its place in the order in which requests were first to be sent; 0 before that.
        self.serial = 0
        self.correlation = NO_CORRELATION
        self.answer: tuple[int, bytes] | None = None
        self.error: TrioExtremeError | None = None
        self.found: T | None = None
        #: An earlier attempt may have changed something, so an error does not mean that nothing happened.
        self.doubtful = False
        # An earlier attempt was ignored. So an answer to a later one is the truth, but no answer at all is not enough.
        self._ignored = False
        #: An attempt was probably swallowed by an election.
        self.was_swallowed = False
        #: The refusal of a repeated attempt, until it is known whether an earlier one was executed.
        self.refusal: WrongExpectedVersion | None = None
        #: Counts the sessions in a row that ended while it was in flight, and while its events were searched for.
        self.losses = 0
        self._lost_lookups = 0

    @property
    def is_alone(self) -> bool:
        """True if this is the connection's only request in flight."""
        return self._limiter.in_flight == 1

    def _move(self, state: State) -> None:
        before, self.state = self.state, state
        limiter = self._limiter
        limiter.in_flight += (state in _IN_FLIGHT) - (before in _IN_FLIGHT)
        limiter.queued_bytes += ((state in _UNSENT) - (before in _UNSENT)) * self.size
        if limiter.waiting and state not in _UNSENT:
            limiter.release()

    # --- on its way

    def wait(self, state: State = WAITING) -> None:
        """Start an attempt, the first or another one: wait to be sent, or for room, or for a search of its stream.

        From here on it counts against the limits, even if that exceeds them.
        """
        if self.state is NEW and state is WAITING:
            # As `_move` does, in fewer steps.
            self.state = state
            self._limiter.in_flight += 1
            self._limiter.queued_bytes += self.size
            return
        self.expires = self.deadline
        if self.event.is_set():
            self.event = trio.Event()
            self.answer = self.error = None
        self._move(state)

    def queue(self, correlation: bytes) -> None:
        """A session's writer will send it under this id."""
        self.correlation = correlation
        self.state = QUEUED

    def send(self, now: float, attempt_timeout: float) -> bytes:
        """It is sent `now`: return all of its frame that comes before the payload; nothing if it is not to be sent."""
        if self.state is not QUEUED:
            return b""
        self.state = SENT
        limiter = self._limiter
        limiter.queued_bytes -= self.size
        if limiter.waiting:
            limiter.release()
        if self.operation.prompt:
            patience = self.patience
            if patience is None or patience > attempt_timeout:
                patience = attempt_timeout
            if now + patience < self.deadline:
                self.expires = now + patience
        return encode_head(self.operation.command, self.correlation, len(self.payload), self.credentials)

    def set_deadline(self, deadline: float) -> None:
        """End the call at this time. A page that was requested ahead has no deadline until the reader needs it."""
        self.deadline = deadline
        self.expires = min(self.expires, deadline)

    # --- outcomes

    def deliver(self, batch: FrameBatch) -> None:
        """Take the answer. A second one is ignored."""
        command, _, _, bodies = batch
        if command == SKIPPED:
            self.fail(too_large(bodies[0]))
        elif self.state is SENT:
            self.answer = command, bodies[0]
            # The session survived this request.
            self.losses = 0
            self.state = DONE
            limiter = self._limiter
            limiter.in_flight -= 1
            if limiter.waiting:
                limiter.release()
            self.event.set()

    def fail(self, error: TrioExtremeError) -> None:
        """Wake the caller with an error, unless there is an outcome already."""
        state = self.state
        if state is DONE:
            return
        self.error = error
        self.doubtful |= state is SENT and self.operation.resend is not Resend.AGAIN
        self.abandon()
        self.event.set()

    def resolve(self, value: T) -> None:
        """Wake the caller with a value that no answer brought."""
        self.found = value
        self._move(DONE)
        self.event.set()

    def abandon(self) -> None:
        """Give the request up: it is not sent, and frees its room in the limiter."""
        if self.state is NEW:
            self._limiter.forget(self)
        elif self.state is QUEUED:
            # The writer may hold the request for long, but its bytes do not count any more.
            self.payload = b""
        if self.state is not DONE:
            self._move(DONE)

    def failure(self, error: TrioExtremeError | None = None) -> TrioExtremeError:
        """Return the caller's exception for `error`: `OutcomeUnknown` if an attempt may have been executed."""
        error = error or self.error
        assert error is not None
        # Requests may share an error, and each traceback grows.
        final = fresh(error)
        if self.doubtful or self._ignored:
            why = str(error)
            if error is self.refusal:
                why = f"an attempt got no answer, and the next was refused ({error}); search the stream for `event_ids`"
            final = OutcomeUnknown(f"the server may or may not have done it: {why}", self.operation.event_ids)
            final.__cause__ = error
        # Keep the internal `RetryLater` out of the user's traceback.
        final.__suppress_context__ = True
        return final

    # --- without an answer

    def expire(self, cause: TrioExtremeError) -> None:
        """The answer is overdue, but the session lives."""
        if self.operation.ignored_after is None and self.patience is not None:
            # The server may only be slow.
            self.patience *= 2
        self.retry(cause)

    def ignore(self) -> None:
        """The server has ignored it, so it waits for another attempt, even if the operation allows none otherwise."""
        self._ignored = True
        self.wait()

    def lose(self, cause: TrioExtremeError) -> None:
        """The session has ended: wait for the next, or fail if a retry is not safe."""
        if self.state is QUEUED:
            self.losses = 0
            self.wait()
        elif self.state is SENT:
            self.losses += not isinstance(cause, Moved)
            self.retry(cause)

    def retry(self, cause: TrioExtremeError) -> None:
        """No answer came to what was sent: start another attempt if the operation allows it, else fail with `cause`."""
        resend = self.operation.resend
        if self.is_page:
            self.fail(Interrupted(cause))
        elif resend is Resend.NEVER or self.losses >= self.max_losses:
            self.fail(cause)
        else:
            self.doubtful |= resend is not Resend.AGAIN
            self.wait(UNCERTAIN if resend is Resend.LOOK_UP else WAITING)

    def postpone(self, *, executed: bool) -> bool:
        """The server said "later", perhaps after it had executed the request. Return whether a retry is safe."""
        self.doubtful |= executed
        return not executed or self.operation.resend is not Resend.NEVER

    def doubt(self, refusal: WrongExpectedVersion | None = None) -> None:
        """An attempt may have been executed, even if this answer, the `refusal` of a repeated one, says otherwise."""
        self.doubtful |= self.operation.resend is not Resend.AGAIN
        self.refusal = refusal

    def can_repeat_lookup(self) -> bool:
        """Count a search that ended with its session, and return whether the next session may repeat it."""
        self._lost_lookups += 1
        return self._lost_lookups < MAX_LOSSES

    def looked_up(self, finding: Finding, last_number: int) -> None:
        """Its stream, which ends at `last_number`, was searched: wait to be sent again if the events are not there."""
        refusal = self.refusal
        if self.state is not UNCERTAIN:
            # It is out of time, and its caller has not looked yet.
            return
        if finding.verdict is Verdict.THERE:
            self.resolve(self.operation.found(finding.first, finding.last))
        elif finding.verdict is Verdict.UNSURE:
            self.fail(refusal or ConnectionLost("no answer came, and the stream does not tell either"))
        elif refusal is None:
            self.wait()
        else:
            # No attempt was executed. If the stream has passed the expected version, none ever will be, and the refusal
            # is the truth. If it has not, an earlier attempt may still lie in the server. So it may if no number
            # protects it: after a soft delete, NO_STREAM is true again.
            assert refusal.expected is not None
            self.doubtful = self.operation.resend is not Resend.SAME_IDS or refusal.expected >= last_number
            self.fail(refusal)


class Question(PendingRequest[T]):
    """A request of the engine's own, which is meant for one session and fails with it."""

    def __init__(self, operation: Operation[T], credentials: bytes) -> None:
        # It passes no limiter, and counts for none.
        super().__init__(operation, credentials, inf, RequestLimiter())

    def lose(self, cause: TrioExtremeError) -> None:
        """Fail, because the question was meant for the session that ended."""
        self.fail(cause)


class PendingSubscription(PendingRequest[Confirmation]):
    """The request that opens a subscription. Frames pushed under its id go to the mailbox.

    A lasting subscription is opened again if its session ends, or if the server ends it because it stops. Each later
    confirmation goes to the mailbox too, as the mark of a possible gap.
    """

    operation: Subscribe
    max_losses = inf

    def __init__(
        self,
        operation: Subscribe,
        credentials: bytes,
        deadline: float,
        limiter: RequestLimiter,
        mailbox: Inbox,
        *,
        lasting: bool,
    ) -> None:
        super().__init__(operation, credentials, deadline, limiter)
        self.mailbox = mailbox
        self.lasting = lasting
        self.stream = operation.stream
        #: Set when it has ended and is to be opened again.
        self.interrupted = trio.Event()
        #: It has been open and was interrupted: there may be a gap before the next event.
        self.was_open = False
        #: Counts the times in a row that the server ended it before it pushed anything.
        self.drops = 0

    def wait(self, state: State = WAITING) -> None:
        """Start an attempt to open it."""
        super().wait(state)
        if self.interrupted.is_set():
            self.interrupted = trio.Event()
        # Events may have come before the confirmation that did not.
        self.mailbox.interrupted()

    def deliver(self, batch: FrameBatch) -> None:
        """Take a confirmation, a refusal, or pushed events. All of them can arrive in one chunk."""
        command = batch[0]
        if self.state is OPEN:
            if command == _DROPPED:
                self._drop(batch)
            elif command == _NOT_HANDLED and self.lasting:
                # A server that stops answers acks so, and may end the subscription after several of these answers.
                if not self.interrupted.is_set():
                    self.drops += 1
                    self._interrupt(OPEN)
            elif command != self.operation.answer:
                self.drops = 0
                self.mailbox.put(batch)
        elif self.state is not SENT:
            return
        elif command == self.operation.pushes:
            self.mailbox.put(batch)
        elif command == self.operation.answer:
            self.answer = command, batch[3][0]
            self.losses = 0
            self._move(OPEN)
            self.event.set()
            self.mailbox.opened(batch, again=self.was_open)
        else:
            super().deliver(batch)

    def _drop(self, batch: FrameBatch) -> None:
        """The server has ended it. If only because the server stops, a lasting one is opened again."""
        command, flags, correlation, bodies = batch
        if self.lasting and is_unsubscribed(bodies[0]):
            self.drops += 1
            self._interrupt(DONE)
        else:
            self._move(DONE)
            self.mailbox.put((command, flags, correlation, bodies[:1]))

    def _interrupt(self, state: State) -> None:
        """It is to be opened again. If it is still OPEN for the server, that is told first to end it."""
        self._move(state)
        self.was_open = True
        self.mailbox.interrupted()
        self.interrupted.set()

    def lose(self, cause: TrioExtremeError) -> None:
        """The session has ended. A subscription that does not last ends with `Interrupted`."""
        if self.state is not OPEN:
            super().lose(cause)
        elif self.lasting:
            self._interrupt(DONE)
        else:
            self.fail(Interrupted(cause))

    def fail(self, error: TrioExtremeError) -> None:
        """Raise the error in the task that waits for the confirmation or for events."""
        if self.answer is None:
            super().fail(error)
        else:
            self.abandon()
            self.mailbox.end(fresh(error))


class RequestLimiter:
    """Limits how many requests are in flight, and how many bytes of them wait to be sent. First come, first served.

    A request that is larger than the limit is admitted when no other bytes wait. The requests keep the counts.
    """

    def __init__(self, max_in_flight: float = inf, max_queued_bytes: float = inf) -> None:
        self._max_in_flight = max_in_flight
        self._max_queued_bytes = max_queued_bytes
        self.in_flight = 0
        self.queued_bytes = 0
        #: Requests that wait for room, each with what wakes its caller. An OrderedDict finds its first item at once,
        #: even after many were deleted before it.
        self.waiting: OrderedDict[PendingRequest[Any], trio.Event] = OrderedDict()

    def acquire_nowait(self, request: PendingRequest[Any]) -> bool:
        """Admit a request if there is room and no queue; return whether it was admitted."""
        if self.waiting or not self._has_room(request):
            return False
        request.wait()
        return True

    async def acquire(self, request: PendingRequest[Any]) -> None:
        """Wait until a request is admitted. Raises its error if it fails before."""
        turn = self.waiting[request] = trio.Event()
        try:
            await turn.wait()
        except BaseException:
            self.forget(request)
            raise
        # Admitted and cancelled at the same moment: it must not be sent.
        await trio.lowlevel.checkpoint_if_cancelled()
        if request.error is not None:
            raise request.failure()

    def forget(self, request: PendingRequest[Any]) -> None:
        """A request does not wait for room any more."""
        turn = self.waiting.pop(request, None)
        if turn is not None:
            turn.set()
            # Smaller ones may have waited behind it.
            self.release()

    def release(self) -> None:
        """Admit those that wait, as far as there is room."""
        while self.waiting:
            request, turn = next(iter(self.waiting.items()))
            if not self._has_room(request):
                return
            del self.waiting[request]
            request.wait()
            turn.set()

    def _has_room(self, request: PendingRequest[Any]) -> bool:
        fits = not self.queued_bytes or self.queued_bytes + request.size <= self._max_queued_bytes
        return self.in_flight < self._max_in_flight and fits


def fresh(error: TrioExtremeError) -> TrioExtremeError:
    """Return a copy of an error, without the traceback it has got from being raised elsewhere."""
    again = copy(error)
    again.__cause__ = error.__cause__
    return again.with_traceback(None)
