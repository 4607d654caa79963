"""Handles many events in one visit to the caller's thread, and still commits each in its own SQLite transaction.

A detour to Trio's thread costs more than a short transaction. So a *chain* of events shares one block of
`TransactionalProgress.handle`. After each event, the handler's task or thread commits and opens the next transaction.

Rule 1: the chain only commits. At an error, STOP, a locked database or anything else, it ends, and the block ends the
open transaction as it would without a chain. So `on_error` applies to the chain's last event.
Rule 2: an event is counted by the thread that commits it, so an interruption cannot separate the two.
Rule 3: only Trio's thread changes the listener's progress. It trails the commits by `_COUNT_INTERVAL` at most.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol, cast

import trio

from trio_extreme.checkpoints.drivers.callers import Caller
from trio_extreme.checkpoints.sql.loan import Borrower
from trio_extreme.checkpoints.sql.session import SqlTransaction, session_in
from trio_extreme.checkpoints.witnesses import Witness
from trio_extreme.listeners.delivery import CheckpointedHandler
from trio_extreme.listeners.dispatch.options import ListenerOptions, PlainOptions
from trio_extreme.listeners.failures.retry_skip_park import Attempt
from trio_extreme.listeners.handlers import STOP, handler_of
from trio_extreme.listeners.transactions import Chain, TransactionalProgress
from trio_extreme.model.events import Event
from trio_extreme.net.nursery import open_plain_nursery

_Handle = Callable[..., Awaitable[object]]

_COUNT_INTERVAL = 0.02


class _Session(Protocol):
    """The session of `SqliteCheckpoints`. This module does not import it, because Python may lack `sqlite3`."""

    async def try_commit(self, db: SqlTransaction, borrower: Borrower, committed: Callable[[], None]) -> bool: ...

    def open_next(self, checkpoint: str) -> SqlTransaction: ...


def can_chain(options: ListenerOptions) -> bool:
    return isinstance(options, PlainOptions) and getattr(options.checkpoints, "_can_chain", False) is True


class ChainedVisit(Chain):
    """One chain. It ends with an event that it has not committed itself."""

    _caller: Caller

    def __init__(self, handler: CheckpointedHandler, handle: _Handle, events: Sequence[Event]) -> None:
        #: The number of events that the chain has committed.
        self.handled = 0
        self._stop_signal = handler.stop_signal
        self._progress = cast("TransactionalProgress", handler.progress)
        self._call = handler_of(handler.progress.name, handle)
        self._events = events
        self._counted = 0
        self._outcome: object = None
        self._error: Exception | None = None
        # True from the return of one handler until the call of the next, unless the chain ends.
        self._is_between_events = False

    async def run(self, caller: Caller) -> None:
        """Handle events until the transaction of the last one has ended. `attempt` tells how."""
        self._caller = caller
        with self._progress.waits.probing(self._describe):
            try:
                await self._progress.handle(self, self._events[0])
            except Exception as error:
                if self._is_between_events:
                    # No event is at fault. A signal handler may have raised it.
                    raise
                self._error = error
            finally:
                self.count()

    @property
    def attempt(self) -> Attempt:
        return self._repeat_outcome

    async def _repeat_outcome(self) -> object:
        if self._error is not None:
            raise self._error
        return self._outcome

    def count(self) -> None:
        """Advance the checkpoint past the events that were committed since the last call."""
        if (committed := self.handled) > self._counted:
            witness = self._witness_of(self._events[committed - 1])
            self._progress.note_stored(witness.checkpoint, witness)
            self._progress.advance(witness.checkpoint, committed - self._counted)
            self._counted = committed

    async def __call__(self, event: Event, db: SqlTransaction) -> object:
        self.last = event, db, *self._target_of(event)
        session = cast("_Session", session_in(db))
        async with open_plain_nursery() as nursery:
            nursery.start_soon(self._count_meanwhile)
            try:
                self._outcome = await self._caller.visit_handlers(partial(self._handle_each, session))
            except Exception as error:  # noqa: BLE001 - it is raised unchanged, outside the nursery
                self._error = error
            finally:
                self.last[1].end()
                self.count()
                nursery.cancel_scope.cancel()
        return await self._repeat_outcome()

    async def _handle_each(self, session: _Session) -> object:
        borrower = self._caller.borrower
        event, db, _, _ = self.last
        for following in self._events[1:]:
            if await self._call(event, db) is STOP:
                return STOP
            self._is_between_events = True
            is_ending = self._stop_signal.is_set or await self._caller.is_cancelled()
            if is_ending or not await session.try_commit(db, borrower, self._note_commit):
                self._is_between_events = False
                return None
            witness, text = self._target_of(following)
            event, db = following, session.open_next(text)
            self.last = event, db, witness, text
            self._is_between_events = False
        return await self._call(event, db)

    def _note_commit(self) -> None:
        self.handled += 1

    def _witness_of(self, event: Event) -> Witness:
        return Witness(event.checkpoint, event.id_bytes, self._progress.origin)

    def _target_of(self, event: Event) -> tuple[Witness, str]:
        witness = self._witness_of(event)
        return witness, self._progress.texts_to(witness.checkpoint, witness)[1]

    async def _count_meanwhile(self) -> None:
        while True:
            try:
                await trio.sleep(_COUNT_INTERVAL)
            finally:
                # After a cancellation too, because the running call may be one that cannot be interrupted.
                self.count()

    def _describe(self) -> str:
        return self._progress.handling.format(self._events[self.handled])
