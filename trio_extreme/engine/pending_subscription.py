"""The request that opens a subscription, and stays to receive what the server pushes."""

from __future__ import annotations

from math import inf

import trio

from trio_extreme.engine.failures import Interrupted, copy_error
from trio_extreme.engine.limiter import RequestLimiter
from trio_extreme.engine.mailbox import Inbox
from trio_extreme.engine.pending import DONE, OPEN, SENT, WAITING, PendingRequest, State
from trio_extreme.errors import TrioExtremeError
from trio_extreme.operations.subscribing import Confirmation, Subscribe, is_unsubscribed
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import FrameBatch

_DROPPED = int(Command.SUBSCRIPTION_DROPPED)
_NOT_HANDLED = int(Command.NOT_HANDLED)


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
        #: Set when it has ended and is to be opened again.
        self.interrupted = trio.Event()
        #: It has been open and was interrupted: there may be a gap before the next event.
        self.was_open = False
        #: Counts the times in a row that the server ended it before it pushed anything.
        self.drops = 0

    def wait(self, state: State = WAITING) -> None:
        super().wait(state)
        if self.interrupted.is_set():
            self.interrupted = trio.Event()
        # The last attempt may have received events without a confirmation.
        self.mailbox.interrupted()

    def deliver(self, batch: FrameBatch) -> None:
        """Take a confirmation, a refusal, or pushed events. All of them can arrive in one chunk."""
        command, flags, correlation, bodies = batch
        if self.state is OPEN:
            if command == _DROPPED and self.lasting and is_unsubscribed(bodies[0]):
                self.drops += 1
                self._interrupt(DONE)
            elif command == _DROPPED:
                self._move(DONE)
                self.mailbox.put((command, flags, correlation, bodies[:1]))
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
            self.answer = command, bodies[0]
            self.losses = 0
            self._move(OPEN)
            self.event.set()
            self.mailbox.opened(batch, again=self.was_open)
        else:
            super().deliver(batch)

    def _interrupt(self, state: State) -> None:
        """Have it opened again. If it stays OPEN, the server gets an unsubscribe first."""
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
            self.mailbox.end(copy_error(error))
