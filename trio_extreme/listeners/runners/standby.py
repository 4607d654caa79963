"""Keeps the checkpoint of a standby up to date, until it gets the lock.

Rule 1: the standby makes one call of its store at a time, because a user's store may have a single connection.
Rule 2: the attempt that takes the lock ends the other tasks, so no old checkpoint arrives after the takeover.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from trio_extreme.listeners.failures.retry_logging import log_further_error
from trio_extreme.listeners.progress import Progress
from trio_extreme.listeners.waiting.store_polls import Change, StorePolls
from trio_extreme.net.nursery import open_first_error_nursery
from trio_extreme.net.polls import TICK

_FIRST_DELAY = 0.002
_LONGEST_DELAY = 0.05
"""The least and the most seconds between two loads of the checkpoint, while a task waits in `reached`."""


class Standby:
    """Follows the active replica. `default` stands for a missing checkpoint, and `on_load` checks each new one."""

    def __init__(
        self, progress: Progress, polls: StorePolls, default: Any, on_load: Callable[[], Awaitable[None]]
    ) -> None:
        self._progress = progress
        self._polls = polls
        self._default = default
        self._on_load = on_load
        self._turn = trio.Lock()

    async def until_held(
        self,
        try_hold: Callable[[], Awaitable[bool]],
        has_other_work: Callable[[], bool],
        do_other_work: Callable[[], Awaitable[None]],
    ) -> None:
        """Return when `try_hold` has succeeded. It and `do_other_work` run in the caller's task."""
        async with open_first_error_nursery(partial(log_further_error, self._progress.waits.who)) as nursery:
            nursery.start_soon(self._follow)
            nursery.start_soon(self._serve_waiters)
            while True:
                may_be_free = await self._polls.until_lock_may_be_free(has_other_work)
                async with self._turn:
                    if may_be_free and await try_hold():
                        nursery.cancel_scope.cancel()
                        break
                    await do_other_work()

    async def _follow(self) -> None:
        while True:
            await self._update(await self._polls.until_checkpoint_may_differ(TICK, lambda: self._progress.stored_text))

    async def _serve_waiters(self) -> None:
        waiters = self._progress.waiters
        while True:
            while not waiters.heap:
                await waiters.until_news()
            # A long wait needs no quick answer.
            await trio.sleep(min(max(_FIRST_DELAY, waiters.longest_wait / 4), _LONGEST_DELAY))
            if waiters.heap:
                await self._update(None)

    async def _update(self, change: Change | None) -> None:
        progress = self._progress
        if change is None:
            # The count of this tick's lag has to begin first, or its requests become irregular.
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
        try:
            # `acquire` would always let other tasks run first, which costs each listener a second wake-up.
            self._turn.acquire_nowait()
        except trio.WouldBlock:
            await self._turn.acquire()
        try:
            known, found = change or await self._polls.load(progress.stored_text)
            # After a rebuild by another task, or a newer load, the text may be out of date.
            if found != known == progress.stored_text:
                progress.set_stored(found, self._default)
                await self._on_load()
        finally:
            self._turn.release()
