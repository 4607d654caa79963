"""Waiting until a checkpoint is reached, by this listener or by another replica.

What a listener knows can be out of date: it learns of a rebuild by another process only a moment later, and one that
was never started knows nothing. In both cases the store is asked.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.listeners.failures import Outage
from trio_extreme.listeners.follower import Follower
from trio_extreme.listeners.progress import is_before
from trio_extreme.listeners.stalls import Waits
from trio_extreme.listeners.status import ListenerState
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.values import Position

_SEARCH_DELAY = 0.25
"""Seconds after which the server is asked whether any event is left to wait for, and between two looks at the store."""


async def wait_until_reached(follower: Follower, checkpoint: int | Position) -> None:
    """Wait until everything up to a checkpoint is handled. Raises `SubscriptionDropped` if the listener ends before."""
    # Not the listener's own waits: it may not run, and it is the caller that stands still.
    waits, store = Waits(f"reached({checkpoint})"), _StoreWatch(follower)

    def obstacle() -> str:
        if follower.has_run:
            return f"{follower.waits.who}, which is at {follower.progress.last_handled}"
        return f"a replica of {follower.waits.who}, which does not run here; {store.finding}"

    async with waits.watched():
        with waits.probing(obstacle):
            while not await _wait_a_while(follower, checkpoint):
                if not follower.has_run and await store.until_reached(checkpoint):
                    return


async def is_reached(follower: Follower, checkpoint: int | Position) -> bool:
    """Return whether the listener has nothing left to handle up to a checkpoint, as far as can be known."""
    handled, source = follower.progress.checkpoint, follower.source
    await trio.lowlevel.checkpoint()
    if not is_before(handled, checkpoint):
        return True
    return source.conn.is_connected and await source.has_none_between(handled, checkpoint)


async def _wait_a_while(follower: Follower, checkpoint: int | Position) -> bool:
    """Return whether the listener has reached a checkpoint, or does within a moment."""
    progress, before = follower.progress, follower.progress.stored
    with trio.move_on_after(_SEARCH_DELAY) as scope:
        await progress.reached(checkpoint)
    stored = progress.stored
    if scope.cancelled_caught and not await _has_none_left(follower, checkpoint):
        return False
    is_news = is_before(before, checkpoint) and not is_before(stored, checkpoint)
    if is_news or not await _was_rebuilt(follower, stored, checkpoint):
        return True
    await trio.sleep(_SEARCH_DELAY)
    return False


async def _has_none_left(follower: Follower, checkpoint: int | Position) -> bool:
    """Return whether the server has no event for the listener between its own checkpoint and this one."""
    if follower.state not in (ListenerState.LIVE, ListenerState.WAITING) or not follower.source.conn.is_connected:
        return False
    return await follower.source.has_none_between(follower.progress.checkpoint, checkpoint)


async def _was_rebuilt(follower: Follower, known: int | Position | None, checkpoint: int | Position) -> bool:
    """Return whether the stored checkpoint has gone back from the known one, to before this one."""
    progress = follower.progress
    if known is None or progress.ended or not isinstance(progress, TransactionalProgress):
        return False
    try:
        stored = await progress.peek()
    except DatabaseUnavailable:
        return False
    if isinstance(known, Position):
        # A stored text does not say that a position is just past its event.
        known = Position(known.commit, known.prepare, known.inclusive)
    return is_before(stored, known) and is_before(stored, checkpoint)


class _StoreWatch:
    """Follows the stored checkpoint of a listener that was never started."""

    def __init__(self, follower: Follower) -> None:
        #: The result of the last look, for the log.
        self.finding = "its store has not answered"
        self._follower = follower
        self._outage = Outage(f"reached() of {follower.waits.who}", "its database")

    async def until_reached(self, checkpoint: int | Position) -> bool:
        """Return True once a checkpoint is reached, or False if the listener is started or the database lost before."""
        follower = self._follower
        progress, source = follower.progress, follower.source
        connection: AbstractAsyncContextManager[object] = nullcontext()
        if isinstance(progress, TransactionalProgress):
            # Otherwise each look would connect, and run `setup`. The name is never asked for.
            connection = follower.checkpoints.stand_by(progress.name)
        try:
            async with connection:
                while not follower.has_run:
                    stored = await progress.peek()
                    self.finding = f"the stored checkpoint is {stored}"
                    if not is_before(stored, checkpoint):
                        return True
                    if stored is not None and await source.has_none_between(stored, checkpoint):
                        return True
                    await trio.sleep(_SEARCH_DELAY)
        except DatabaseUnavailable as error:
            self._outage.note(error)
        return False
