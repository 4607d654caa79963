"""Gives a listener's events to a handler of the asyncio or blocking API, with one change of threads for many events.

It serves listeners without `batch` whose store need not be called from Trio's thread after each event:
`MemoryCheckpoints`, and `SqliteCheckpoints` with the chains of `chained_transactions.py`.
"""

from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Protocol

from trio_extreme.checkpoints.drivers.callers import Caller
from trio_extreme.listeners.caller_thread import Visit
from trio_extreme.listeners.delivery import CheckpointedHandler, Delivery
from trio_extreme.listeners.failures.retry_skip_park import Attempt
from trio_extreme.listeners.handlers import Handlers
from trio_extreme.model.events import Event

_MAX_EVENTS = 128
"""Events in one visit. A visit can end at its first event, so it must be cheap to prepare."""


class Visiting(Protocol):
    """One visit to the caller's thread."""

    #: The number of events that it has finished.
    handled: int

    @property
    def attempt(self) -> Attempt | None:
        """Returns or raises the outcome of the next event. None if the handler was not called for that event."""

    async def run(self, caller: Caller) -> None: ...

    def count(self) -> None:
        """Advance the checkpoint past the finished events."""


class MemoryVisit(Visit[Event]):
    """A visit for a listener with `MemoryProgress`, which needs no call of `store`."""

    def __init__(self, handler: CheckpointedHandler, events: Sequence[Event]) -> None:
        super().__init__(handler, events, self._advance)
        self._progress = handler.progress

    @property
    def attempt(self) -> Attempt | None:
        return None if self.outcome is None else self.repeat_outcome

    def _advance(self, events: Sequence[Event]) -> None:
        self._progress.advance(events[-1].checkpoint, len(events), events[-1])


class VisitingDelivery(Delivery):
    """Handles events one by one, in visits. `handle` is the listener's handler, which may be `Handlers`."""

    def __init__(
        self,
        handler: CheckpointedHandler,
        caller: Caller,
        handle: object,
        make_visit: Callable[[Sequence[Event]], Visiting],
    ) -> None:
        super().__init__(handler)
        self._caller = caller
        self._handlers = handle if isinstance(handle, Handlers) else None
        self._make_visit = make_visit
        self._visit: Visiting | None = None

    async def deliver(self, events: Sequence[Event]) -> None:
        index = 0
        while index < len(events):
            await self._let_others_run()
            attempt = None
            event = events[index]
            if not self._stop_signal.is_set and len(taken := self._take(events[index : index + _MAX_EVENTS])) > 1:
                self._visit = visit = self._make_visit(taken)
                try:
                    await visit.run(self._caller)
                finally:
                    self._visit = None
                index += visit.handled
                if visit.handled == len(taken):
                    continue
                event, attempt = taken[visit.handled], visit.attempt
            if (attempt is None and self._stop_signal.is_set) or not await self.handler.handle(event, attempt):
                return
            if self._progress.advance(event.checkpoint, 1, event):
                await self._progress.store()
            index += 1

    def count_unfinished(self) -> int:
        return super().count_unfinished() + (self._visit is not None)

    def count_handled(self) -> None:
        if self._visit is not None:
            self._visit.count()

    def _take(self, events: Sequence[Event]) -> Sequence[Event]:
        """Return the events before the first that needs Trio's thread.

        That is one with an upcaster or an overridden `decode`, or one whose type the checkpoint may have to record.
        """
        if (handlers := self._handlers) is None:
            return list(events)
        taken = takewhile(lambda event: not handlers._has_own_decoding(event), events)
        if (recorded := self._progress.recorded_types) is not None:
            taken = takewhile(lambda event: event.type in recorded, taken)
        return list(taken)
