"""Planted bugs of listeners: each would lose an event, or count it twice, if a process dies at the wrong moment."""

from unittest.mock import patch

from trio_extreme.checkpoints.sqlite import _SqliteSession
from trio_extreme.listeners.delivery import ConcurrentDelivery, Delivery


def stored_before_it_was_handled():
    """The checkpoint moves first, and then the handler is called."""

    async def deliver(self, events):
        for event in events:
            self._progress.advance(event.checkpoint)
            await self._progress.store()
            if self._brake.pulled or not await self._runner.handle(event):
                return
            await self._let_others_run()

    return patch.object(Delivery, "deliver", deliver)


def stored_past_unfinished_events():
    """With concurrency, the checkpoint is that of the event that finished last."""

    def advance(self):
        entry = next(entry for entry in self._in_flight if entry.done)
        self._in_flight.remove(entry)
        return self._progress.advance(entry.checkpoint)

    return patch.object(ConcurrentDelivery, "_advance_checkpoint", advance)


def committed_without_the_checkpoint():
    """The handler's changes are in a transaction, and the checkpoint is not."""
    return patch.object(_SqliteSession, "_update", return_value=True)


LISTENING_BUGS = {
    bug.__name__: bug
    for bug in (stored_before_it_was_handled, stored_past_unfinished_events, committed_without_the_checkpoint)
}
