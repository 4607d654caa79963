"""Stops a listener before it handles events that do not continue its checkpoint.

Each subscription of a listener has a `Guard`, which sees what it delivers before any handler does. The subscription has
checked for another log by then. The guard checks for the reset of a projection, and then for a gap.
"""

from collections.abc import Callable, Sequence
from typing import Any

from trio_extreme.checkpoints.event_refs import Known
from trio_extreme.listeners.diagnostics.hidden_events import refuse_gap
from trio_extreme.listeners.diagnostics.projection_resets import ResetWatch
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.notices import Notice
from trio_extreme.reading.catch_up import CatchUpSubscription
from trio_extreme.reading.event_refs import EventRef


class Guard:
    """Checks a subscription that begins after the checkpoint `after`. `on_fit` gets each server that has passed."""

    def __init__(self, source: Source, who: str, stored: Known, after: Any, on_fit: Callable[[int], None]) -> None:
        #: The furthest event that was handled or received.
        self.event_ref = stored.event_ref
        self._source = source
        self._who = who
        # The checkpoint of the last received event.
        self._received = after
        self._resets = ResetWatch(source, who, after, stored.event_ref)
        self._log = source.new_check(who, stored)
        self._log.on_fit = on_fit

    @property
    def origin(self) -> str:
        """The origin of the admitted events, or an empty text."""
        return self._resets.origin or ""

    def expect(self, event_ref: EventRef) -> None:
        """Require the log to have an event that an earlier subscription has received. Call this before `receive`."""
        if self.event_ref is None or self.event_ref.checkpoint < event_ref.checkpoint:
            self.event_ref = self._log.event_ref = event_ref

    async def receive(self, events: CatchUpSubscription[Any]) -> Sequence[Any]:
        """Return the next events or notice. Pass them to `admit`."""
        events._use_check(self._log)
        items = await events.next_list_with_notices()
        # New events mostly come alone, and `Events` would make the object again for each step of the delivery.
        return (items[0],) if len(items) == 1 else items

    def admit(self, items: Sequence[Any]) -> bool:
        """Return True if some items may be handled, or False if they need `check`. Raises what `check` raises."""
        if isinstance(items[0], Notice):
            return True
        if passes := self._resets.passes(items):
            self._accept(items)
        return passes

    async def check(self, items: Sequence[Any]) -> None:
        """Raise `CheckpointError` or `HistoryIncomplete`, unless some items may be handled. It waits for the server."""
        await self._resets.check(items, self._received)
        self._accept(items)

    def _accept(self, items: Sequence[Any]) -> None:
        last = items[-1]
        checkpoint = last.checkpoint
        if self._source.needs_all:
            refuse_gap(self._source, self._who, items, self._received)
        self._received = checkpoint
        # Another partition can be ahead of this subscription.
        if self.event_ref is None or self.event_ref.checkpoint < checkpoint:
            self.event_ref = EventRef(checkpoint, last.id_bytes, self.origin)
