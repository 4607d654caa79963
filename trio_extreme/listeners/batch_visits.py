"""Calls the functions of `Handlers` for a batch in one transaction, with one visit to the caller's thread."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeAlias

from trio_extreme.checkpoints.drivers.callers import find_caller
from trio_extreme.checkpoints.sql.session import SqlTransaction, send_deferred, session_in
from trio_extreme.listeners.handlers import STOP, Handlers, InTurn, ignore
from trio_extreme.listeners.parking import WithoutOwnLinks
from trio_extreme.model.events import Event

_Call: TypeAlias = tuple[Event, Callable[..., Awaitable[object]], Event]
"""An event, its function, and the event as that function gets it."""


class InVisits(InTurn):
    """An `InTurn` for a listener's own `Handlers`. It decodes the events in Trio's thread, before the visit."""

    async def __call__(self, events: list[Event], *more: Any) -> object:
        (db,) = more
        caller = find_caller()
        if caller is None or len(events) == 1 or not issubclass(type(db), SqlTransaction):
            return await super().__call__(events, db)
        calls, decoded = self._decode_ahead(events)
        is_concurrent = session_in(db).is_concurrent
        while calls:
            visit = partial(self._call_until_due, calls, db)
            if await caller.visit_handlers(visit, is_concurrent=is_concurrent) is STOP:
                return STOP
            if db._deferred.is_due:
                self.current = None
                await send_deferred(db)
        return await super().__call__(events[decoded:], db)

    def _decode_ahead(self, events: list[Event]) -> tuple[deque[_Call], int]:
        """Return the calls for the events before the first that cannot be decoded yet, and the index of that one."""
        links = self._handle if isinstance(self._handle, WithoutOwnLinks) else None
        handlers = self._handle if links is None else links.handle
        calls: deque[_Call] = deque()
        if not isinstance(handlers, Handlers) or not handlers._can_decode_ahead():
            return calls, 0
        for index, event in enumerate(events):
            if links is not None and links.is_own(event):
                continue
            try:
                function, given = handlers._find(event)
            except Exception:  # noqa: BLE001 - it is raised again when it is the event's turn
                return calls, index
            if function is not ignore:
                calls.append((event, function, given))
        return calls, len(events)

    async def _call_until_due(self, calls: deque[_Call], db: SqlTransaction) -> object:
        """Make calls where the caller is, until none is left or the deferred statements have to be sent."""
        deferred = db._deferred
        while calls and not deferred.is_due:
            self.current, function, given = calls.popleft()
            if await function(given, db) is STOP:
                return STOP
        return None
