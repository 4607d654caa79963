"""Runs of handlers in the caller's thread, in which each event has its own SQLite transaction.

A switch to Trio's thread costs more than a short transaction. So the handler's task or thread takes the ordinary steps
of each transaction itself: `plan_past`, `Commit.call`, `Session.commit` and `note_commit`.

A signal handler can interrupt that thread at any line, so it never rolls back. The whole run is inside one block of
`TransactionalProgress.transact` in Trio's thread, which rolls back the open transaction and explains its errors.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from trio_extreme.checkpoints.drivers.callers import Caller
from trio_extreme.checkpoints.sql.session import Session, session_in
from trio_extreme.checkpoints.transactional import RollBack
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.caller_thread import HandlerRuns
from trio_extreme.listeners.delivery import CheckpointedHandler
from trio_extreme.listeners.dispatch.options import ListenerOptions, PlainOptions
from trio_extreme.listeners.handlers import STOP
from trio_extreme.listeners.transactions import Commit, TransactionalProgress
from trio_extreme.model.events import Event


def can_commit_in_runs(options: ListenerOptions) -> bool:
    return isinstance(options, PlainOptions) and getattr(options.checkpoints, "_can_commit_in_runs", False) is True


class CommittingRuns(HandlerRuns[Event]):
    """Commits each event in the caller's thread. `handle` takes an event and a `db`."""

    _session: Session
    _first: Commit
    _commit: Commit

    def __init__(
        self,
        handle: Callable[..., Awaitable[object]],
        handler: CheckpointedHandler,
        caller: Caller,
        events: Sequence[Event],
        note_handled: Callable[[Sequence[Event]], None],
        *,
        can_join: Callable[[Event], bool],
    ) -> None:
        super().__init__(handler, caller, events, note_handled, can_join)
        self._progress = cast("TransactionalProgress", handler.progress)
        self._handle = handle
        self._outcome: object = None
        self._is_in_handler = False

    async def _run(self) -> object:
        self._first = self._commit = self._progress.plan_past(self._events[self.handled])
        try:
            await self._progress.transact(self._commit, self._run_in_block)
        except Exception as error:  # noqa: BLE001 - `on_error` decides
            return error
        if isinstance(self._outcome, RollBack):
            return None
        if isinstance(self._outcome, Exception):
            # No event is at fault. A signal handler may have raised it.
            raise self._outcome
        return self._outcome

    async def _run_in_block(self) -> object:
        """Take the run, and leave the block nothing to commit."""
        self._session = session = session_in(self._commit.db)
        self._is_in_handler = False
        try:
            self._outcome = outcome = await super()._run()
        finally:
            self._commit.db.end()
            if session.is_committed and self._is_next(self._commit.given):
                # The caller was interrupted during the commit, or just after it.
                self._progress.note_commit(self._commit)
                self.handled += 1
        if self._is_in_handler and isinstance(outcome, Exception):
            # `aio` converts a stray `CancelledError` only at the end of the run, so `Commit.call` has not noted it.
            self._commit.handlers_error = outcome
        is_of_store = isinstance(outcome, CheckpointError | session.driver_error)
        if isinstance(outcome, Exception) and (is_of_store or self._commit.has_raised(outcome)):
            raise outcome
        return STOP

    def _is_next(self, event: Event) -> bool:
        return self.handled < len(self._events) and self._events[self.handled] is event

    async def _call(self, event: Event) -> object:
        progress, session, commit = self._progress, self._session, self._commit
        if session.is_committed:
            if not session.has_turn:
                raise RollBack
            commit = progress.plan_past(event)
            # In this order, so that an interruption cannot make the new commit look finished.
            commit.db = session.open_next(commit.text)
            self._commit = self._first.last = commit
        self._is_in_handler = True
        outcome = await commit.call(self._handle)
        self._is_in_handler = False
        if outcome is STOP:
            return STOP
        if not await self._caller.is_cancelled():
            await session.commit(commit.db, self._caller.borrower)
        if not session.is_committed:
            raise RollBack
        progress.note_commit(commit)
        return None
