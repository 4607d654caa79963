"""The task of a listener.

Three loops, one inside the other, each of which starts again from the stored checkpoint:

1. hold the name, or wait for it; again after the database was lost
2. load the checkpoint; again after a rebuild or another replica has moved it
3. subscribe and deliver events; again after a pause
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from trio_extreme.checkpoints.base import CheckpointMoved, Checkpoints, DatabaseUnavailable
from trio_extreme.listeners.calling import call_handler
from trio_extreme.listeners.control import Control
from trio_extreme.listeners.delivery import Delivery, HandlerRunner
from trio_extreme.listeners.failures import Outage
from trio_extreme.listeners.lag import Lag
from trio_extreme.listeners.progress import Progress
from trio_extreme.listeners.source import Source
from trio_extreme.listeners.status import ListenerState, Rate
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.notices import CaughtUp, Checkpoint, FellBehind, Notice, Reconnected, StreamMissing
from trio_extreme.model.values import END
from trio_extreme.net.nursery import open_first_error_nursery
from trio_extreme.reading.catch_up import CatchUpSubscription

logger = logging.getLogger("trio_extreme.listeners")

_CLEANUP_TIME = 5.0
"""Seconds for storing the last checkpoint when a listener ends."""

_DATABASE_DELAY = 0.5
"""Seconds between two attempts to reach a database."""

_STANDBY_DELAY, _AWAITED_DELAY = 0.2, 0.05
"""Seconds between two looks of a waiting replica at the lock and the checkpoint, and the same during `reached`."""

_RIVAL_DELAY = 1.0
"""Seconds for which a replica leaves the events to another that has committed first."""

_TAKING_NAME = "its store to connect and to reserve the name"
_LEAVING_NAME = "its store to release the name"


@dataclass(eq=False)
class Follower:
    """Runs a listener."""

    source: Source
    checkpoints: Checkpoints
    progress: Progress
    runner: HandlerRunner
    delivery: Delivery
    control: Control
    standby: bool
    caught_up: Callable[[], Awaitable[object]] | None
    state: ListenerState = ListenerState.STOPPED
    has_run: bool = False
    #: The subscription has handed out all stored events. The state is LIVE once they are handled too.
    has_all_stored: bool = False
    rate: Rate = field(default_factory=Rate)
    _task_status: trio.TaskStatus[None] | None = None

    def __post_init__(self) -> None:
        self.lag = Lag(self.source, self.progress, self.delivery)
        self.waits = self.progress.waits

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        self._task_status, self.has_run = task_status, True
        self.control.brake.stopped = self.progress.ended = False
        self.control.set_busy()
        try:
            async with self.waits.watched(), self._in_background(self.lag.watch):
                await self._hold_and_work()
        finally:
            self.state = ListenerState.STOPPED
            self.progress.end()
            self.control.set_idle()

    # --- the name

    async def _hold_and_work(self) -> None:
        stands_by = self.standby
        outage, stored = Outage(self.waits.who, "its database"), self.progress.stored
        while True:
            try:
                async with self._hold_when_free() if stands_by else self._hold():
                    # After a loss, the database may still keep the lock of our own old connection.
                    stands_by = self.standby or isinstance(self.progress, TransactionalProgress)
                    await self._work()
            except DatabaseUnavailable as error:
                # A database that accepts connections and fails at the next event has not come back.
                is_in_doubt = self.state in (ListenerState.OFFLINE, ListenerState.CATCHING_UP)
                if not is_in_doubt or self.progress.stored != stored:
                    outage.end()
                outage.note(error)
                stored = self.progress.stored
                self.state = ListenerState.OFFLINE
                self.runner.last_error = error
                self.control.set_idle()
            else:
                return
            await trio.sleep(_DATABASE_DELAY)

    def _hold(self) -> AbstractAsyncContextManager[None]:
        return self.waits.around(self.checkpoints.hold(self.progress.name), _TAKING_NAME, _LEAVING_NAME)

    @asynccontextmanager
    async def _hold_when_free(self) -> AsyncIterator[None]:
        standing_by = self.checkpoints.stand_by(self.progress.name)
        async with self.waits.around(standing_by, _TAKING_NAME, _LEAVING_NAME) as try_hold:
            with self.waits.probing(self._stalled_replica):
                while not await self._try_hold(try_hold):
                    await self.progress.load(self.source.before_start)
                    self._wait_for_other_replica()
                    with trio.move_on_after(_STANDBY_DELAY):
                        await self.progress.until_awaited()
                    await trio.sleep(_AWAITED_DELAY)
            if self.state in (ListenerState.WAITING, ListenerState.OFFLINE):
                logger.info("listener %r continues from the stored checkpoint", self.progress.name)
            yield

    async def _try_hold(self, try_hold: Callable[[], Awaitable[bool]]) -> bool:
        with self.waits.of(_TAKING_NAME):
            return await try_hold()

    def _stalled_replica(self) -> str | None:
        """Describe the wait for the working replica, if a checkpoint is overdue: a frozen one cannot log."""
        left = self.lag.measure(is_live=False).events or 0
        if self.state is not ListenerState.WAITING or left < self.progress.max_unstored:
            return None
        return f"the replica that has the name to get past checkpoint {self.progress.last_handled}"

    def _wait_for_other_replica(self) -> None:
        if self.state is not ListenerState.WAITING:
            logger.info("listener %r waits while another replica works", self.progress.name)
        self.state = ListenerState.WAITING
        self.control.set_idle()
        self._report_started()

    # --- the checkpoint

    async def _work(self) -> None:
        progress = self.progress
        if not isinstance(progress, TransactionalProgress):
            await self._find_start()
            await self._run_until_stopped()
            return
        while True:
            try:
                await self._find_start()
                async with self._in_background(partial(progress.watch, standby=self.standby)):
                    await self._run_until_stopped()
            except CheckpointMoved:
                before = progress.stored
                await progress.load(self.source.before_start)  # noqa: ASYNC120 - the next run finds it too
                is_explained = progress.stored != before and not progress.is_rivals(before, progress.stored)
                if is_explained or progress.stored == self.source.rebuilt:
                    logger.info("listener %r continues from the stored checkpoint, which has changed", progress.name)
                    continue
                if not self.standby:
                    raise
            else:
                return
            self._wait_for_other_replica()
            await trio.sleep(_RIVAL_DELAY)

    async def _find_start(self) -> None:
        """Load the checkpoint, or set the one that `start` asks for."""
        await self.progress.load(self.source.before_start)
        self.progress.warn_of_other_filter()
        if self.progress.checkpoint is None and self.source.start is END:
            # Stored at once: the next process would find another end.
            self.progress.start_after(await self.source.find_end(Outage(self.waits.who, "the server")))
            await self.progress.store()

    async def _store_last_checkpoint(self) -> None:
        # Raising would hide the exception that ends the listener.
        with trio.move_on_after(_CLEANUP_TIME, shield=True) as scope:  # noqa: ASYNC912 - storing is a cancel point
            try:
                await self.progress.store()
            except CheckpointMoved:
                # Another replica has stored its own, or a cancelled commit of ours went through.
                pass
            except Exception:
                logger.exception("listener %r could not store its last checkpoint", self.progress.name)
        if scope.cancelled_caught:
            msg = "listener %r could not store its last checkpoint within %g seconds"
            logger.error(msg, self.progress.name, _CLEANUP_TIME)

    # --- the events

    async def _run_until_stopped(self) -> None:
        """Handle events, and wait in between while the listener is paused, patched or rebuilt."""
        control = self.control
        has_database = True
        try:
            while not control.brake.stopped:
                await self.progress.store()
                control.is_working = True
                control.set_idle()
                while control.is_paused or control.intervention is not None:
                    self.state = ListenerState.PAUSED if control.intervention is None else ListenerState.PATCHING
                    self._report_started()
                    with self.waits.probing(self._stalled_pause):
                        await control.until_changed()
                control.set_busy()
                await self._follow()
            await self.progress.store()
        except DatabaseUnavailable:
            has_database = False
            raise
        finally:
            if has_database:
                await self._store_last_checkpoint()  # noqa: ASYNC102 - it is shielded
            await control.stop_working()  # noqa: ASYNC102 - it is shielded

    def _stalled_pause(self) -> str | None:
        if self.control.is_paused and self.lag.measure(is_live=False).events:
            return "resume(): it is paused, and events are left"
        return None

    async def _follow(self) -> None:
        """Handle events until the brake is pulled."""
        brake, progress, lag = self.control.brake, self.progress, self.lag
        self.state = ListenerState.CATCHING_UP
        async with self.delivery.opened(), self.source.subscribe(after=progress.checkpoint) as events:
            lag.follow(events)
            try:
                while not brake.pulled:
                    if self.has_all_stored and self.state is not ListenerState.LIVE:
                        if self.delivery.is_past_mark:
                            await self._go_live()
                            continue
                        if self.caught_up is not None:
                            # It runs between the stored events and the new ones.
                            with brake.waiting() as progress.waiting:
                                await trio.sleep_forever()
                            continue
                    items: Sequence[Any] = ()
                    lag.is_receiving = True
                    with brake.waiting(progress.deadline) as progress.waiting:
                        items = await (events.next_list_with_notices() if self.has_all_stored else self._read(events))
                    lag.stop_receiving()
                    if items:
                        # `CaughtUp` follows a missing stream, and must come before what is appended after the start.
                        if not isinstance(items[0], StreamMissing):
                            self._report_started()
                        await self._receive(items)
                    elif not brake.pulled and trio.current_time() >= progress.deadline:
                        await progress.store()
                await self.delivery.finish()
            finally:
                self.has_all_stored = False
                lag.follow(None)

    async def _read(self, events: CatchUpSubscription[Any]) -> Sequence[Any]:
        """Return the next stored events or notice. Unlike for new events, the server owes an answer."""
        with self.waits.of("the server to send the stored events"):
            return await events.next_list_with_notices()

    async def _go_live(self) -> None:
        self.state = ListenerState.LIVE
        if self.caught_up is None:
            await trio.lowlevel.checkpoint()
            return
        with self.waits.of("its function caught_up"):
            await call_handler(self.caught_up, argument="caught_up")

    async def _receive(self, items: Sequence[Any]) -> None:
        """Deliver some events, or act on a notice."""
        notice = items[0]
        if not isinstance(notice, Notice):
            self.lag.receive(items, is_live=self.has_all_stored)
            await self.delivery.deliver(items)
            self.rate.sample(self.progress.handled)
            return
        if isinstance(notice, Checkpoint):
            await self.delivery.skip_to(notice.position)
        elif isinstance(notice, FellBehind | Reconnected):
            self.state, self.has_all_stored = ListenerState.CATCHING_UP, False
        elif isinstance(notice, CaughtUp):
            # Without `caught_up`, a slow event need not hold up the new events of other keys.
            self.has_all_stored = True
            self.delivery.mark()
            self.lag.catch_up()
        await trio.lowlevel.checkpoint_if_cancelled()

    def _report_started(self) -> None:
        if self._task_status is not None:
            self._task_status.started()
            self._task_status = None

    @asynccontextmanager
    async def _in_background(self, watch: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
        async with open_first_error_nursery(self.runner.log_further_error) as nursery:
            nursery.start_soon(watch)
            yield
            nursery.cancel_scope.cancel()
