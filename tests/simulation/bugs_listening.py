"""Planted bugs of listeners: each would lose an event, or count it twice, where a process dies at the wrong moment."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, contextmanager
from unittest.mock import patch

from trio_extreme.listeners.delivery import OneByOne
from trio_extreme.listeners.progress import InFlightEvents
from trio_extreme.listeners.sqlite_checkpoints import SqliteCheckpoints


@contextmanager
def stored_before_it_was_handled():
    """The checkpoint moves first, and then the handler is called."""

    async def deliver(self, events):
        for event in events:
            self._progress.advance(event.checkpoint)
            await self._progress.store()
            if self._brake.pulled or not await self._runner.handle(event):
                return
            await self._let_others_run()

    with patch.object(OneByOne, "deliver", deliver):
        yield


@contextmanager
def behind_the_furthest_that_is_done():
    """With concurrency, the checkpoint is that of the event that finished last."""

    def finish(self, event):
        event.done = True
        self._queue.remove(event)
        return event.checkpoint, event.events

    with patch.object(InFlightEvents, "finish", finish):
        yield


@contextmanager
def committed_without_the_checkpoint():
    """The handler's changes are in a transaction, and the checkpoint is not."""
    transact = SqliteCheckpoints.transact

    async def leave_out(self, name, checkpoint, work):
        return await transact(self, name, None, work)

    with patch.object(SqliteCheckpoints, "transact", leave_out):
        yield


LISTENING_BUGS: dict[str, Callable[[], AbstractContextManager[None]]] = {
    bug.__name__: bug
    for bug in (stored_before_it_was_handled, behind_the_furthest_that_is_done, committed_without_the_checkpoint)
}
