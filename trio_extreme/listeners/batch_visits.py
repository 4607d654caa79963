"""Calls the functions of `Handlers` for a batch in one transaction, with one visit to the caller's thread."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from trio_extreme.checkpoints.drivers.callers import find_caller
from trio_extreme.checkpoints.sql.session import SqlTransaction, send_deferred, session_in
from trio_extreme.listeners.handlers import STOP, Handlers, InTurn
from trio_extreme.model.events import Event


class InVisits(InTurn):
    """An `InTurn` for a listener's own `handlers`, to which `handle` passes each event.

    A visit ends before an event that needs an upcaster or an overridden `decode`, because these run in Trio's thread.
    They cannot run before the visit, because they may depend on what earlier handlers have done.
    """

    def __init__(self, handle: Callable[..., Awaitable[object]], handlers: Handlers) -> None:
        super().__init__(handle)
        self._handlers = handlers

    async def __call__(self, events: list[Event], *more: Any) -> object:
        (db,) = more
        caller = find_caller()
        if caller is None or len(events) == 1 or not issubclass(type(db), SqlTransaction):
            return await super().__call__(events, db)
        left = deque(events)
        visit = partial(self._call_each_there, left, db)
        while left:
            if self._handlers._has_function_for(left[0]) and not self._handlers._has_own_decoding(left[0]):
                outcome = await caller.visit_handlers(visit, is_concurrent=session_in(db).is_concurrent)
            else:
                outcome = await super().__call__([left.popleft()], db)
            if outcome is STOP:
                return STOP
            self.current = None
            if db._deferred.is_due:
                await send_deferred(db)
        return None

    async def _call_each_there(self, left: deque[Event], db: SqlTransaction) -> object:
        """Handle events where the caller is, until the next step has to run in Trio's thread."""
        deferred = db._deferred
        has_own_decoding = self._handlers._has_own_decoding
        while left and not deferred.is_due and not has_own_decoding(left[0]):
            self.current = left.popleft()
            if await self._handle(self.current, db) is STOP:
                return STOP
        return None
