"""Commits many events of a patch in one transaction, for a listener with `batch`. `Runner.patch` uses it.

The result must be that of one transaction for each event.

Rule 1: the handler is called once for each event, because it may keep state or have side effects.
Rule 2: a transaction continues after an event only if the handler has done nothing with its `db` but `defer`. Only such
work can be repeated without the handler.
Rule 3: after an error or STOP, the deferred statements of the earlier events are sent again, in one transaction for
each event. If one of them fails, its error is the one that is raised.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from typing import Any

from trio_extreme.checkpoints.drivers.callers import find_caller
from trio_extreme.checkpoints.sql.deferred import Deferred
from trio_extreme.checkpoints.sql.session import SqlTransaction, session_in
from trio_extreme.checkpoints.transactional import TransactionAborted
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.handlers import STOP, Handler, Handlers, call_handler
from trio_extreme.model.events import Event
from trio_extreme.model.values import Position

type Transact = Callable[[Handler, Any], Awaitable[object]]
"""Calls a handler with an event, or with a list of events, in one transaction that leaves the checkpoint as it is."""


class BatchedPatch:
    """Passes each event of its batches to the handler. A call returns STOP if the handler does."""

    def __init__(self, transact: Transact, handle: Handler) -> None:
        self._transact = transact
        self._handle = handle
        # A transaction locks the partitions of all events that it is offered, so the offer grows only while it is used.
        self._size = 1

    async def __call__(self, batch: list[Event]) -> object:
        left = deque(batch)
        while left:
            part = _Part(self._handle, list(islice(left, self._size)))
            if await part.commit(self._transact) is STOP:
                return STOP
            while left and left[0].checkpoint <= part.end:
                left.popleft()
            self._size = max(self._size, 2 * len(part.events)) if part.has_only_deferred else 1
        return None  # noqa: ASYNC910 - a batch is never empty


class _Part:
    """The events that are offered to one transaction."""

    def __init__(self, handle: Handler, events: list[Event]) -> None:
        self.events = events
        #: The checkpoint of the last event that the transaction takes.
        self.end: Any = events[-1].checkpoint
        self.has_only_deferred = True
        self._handle = handle
        self._current: Event | None = None
        self._statements: dict[int | Position, list[Deferred]] = {}

    async def commit(self, transact: Transact) -> object:
        try:
            if await transact(self._work, self.events if len(self.events) > 1 else self.events[0]) is not STOP:
                return None
        except Exception as error:  # A handler can raise anything.
            # After a failure of the store, the commit may have succeeded.
            if isinstance(error, TransactionAborted) or not isinstance(error, CheckpointError):
                await self._commit_earlier(transact)  # noqa: ASYNC120 - a cancelled patch has failed too
            raise
        await self._commit_earlier(transact)
        return STOP

    async def _commit_earlier(self, transact: Transact) -> None:
        for event in self.events:
            if event is not self._current and event.checkpoint in self._statements:
                await transact(self._defer_again, event)

    async def _defer_again(self, event: Event, db: SqlTransaction) -> None:  # noqa: ASYNC910 - the commit follows
        for statement in self._statements[event.checkpoint]:
            db._deferred.add(*statement)

    async def _work(self, given: Event | list[Event], *more: Any) -> object:
        if not (more and issubclass(type(more[0]), SqlTransaction)):
            self.has_only_deferred = False
            event = given[0] if isinstance(given, list) else given
            self.end = event.checkpoint
            return await call_handler(self._handle, event, *more)
        events = given if isinstance(given, list) else [given]
        call_each = partial(self._call_each, events, more[0])
        # An upcaster and an overridden `decode` run in Trio's thread.
        has_own_decoding = isinstance(self._handle, Handlers) and any(map(self._handle._has_own_decoding, events))
        if (caller := find_caller()) is None or has_own_decoding or len(events) == 1:
            return await call_each()
        return await caller.run_handlers(call_each, is_concurrent=session_in(more[0]).is_concurrent)

    async def _call_each(self, events: list[Event], db: SqlTransaction) -> object:
        session, deferred = session_in(db), db._deferred
        for event in events:
            self._current = event
            if event.checkpoint in self._statements:
                # The store repeats a transaction whose prepared statement was outdated.
                await self._defer_again(event, db)
                continue
            first = len(deferred.statements)
            if await call_handler(self._handle, event, db) is STOP:
                return STOP
            if session.has_run_for_handler:
                self.has_only_deferred = False
            else:
                self._statements[event.checkpoint] = deferred.statements[first:]
            if session.has_run_for_handler or deferred.is_due:
                self.end = event.checkpoint
                break
        return None
