"""The runner of a listener without partitions.

Three loops, one inside the other, each of which starts again from the stored checkpoint:

1. take the lock, or wait for it; again after the database was lost
2. load the checkpoint; again after a rebuild or another replica has moved it
3. subscribe and deliver events; again after a pause
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from math import inf
from typing import Any

import trio

from trio_extreme.checkpoints.base import CheckpointMoved, Checkpoints, DatabaseUnavailable
from trio_extreme.checkpoints.sql.driver_store import lock_timeout_of
from trio_extreme.checkpoints.sql.store import own_session
from trio_extreme.listeners.control import Control
from trio_extreme.listeners.dead_letters.monitor import LOOKING, Monitor
from trio_extreme.listeners.dead_letters.queues import KeyQueues
from trio_extreme.listeners.delivery import Delivery
from trio_extreme.listeners.handlers import Handler, call_handler
from trio_extreme.listeners.lag import HALTED, Lag
from trio_extreme.listeners.progress import is_before
from trio_extreme.listeners.reaching import Waiter
from trio_extreme.listeners.resets import ResetWatch
from trio_extreme.listeners.runner import DATABASE_DELAY, SEARCH_DELAY, Look, Replay, Runner
from trio_extreme.listeners.source import Frontier, ServerLoss, Source
from trio_extreme.listeners.status import Activity, ListenerState, ListenerStatus, Rate
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.notices import CaughtUp, Checkpoint, FellBehind, Notice, Reconnected, StreamMissing
from trio_extreme.model.values import END, Position
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.reading.catch_up import CatchUpSubscription

logger = logging.getLogger("trio_extreme.listeners")

_CLEANUP_TIME = 5.0
"""Seconds for storing the last checkpoint when a listener ends."""

_STANDBY_DELAY, _AWAITED_DELAY = 0.2, 0.05
"""Seconds between two looks of a waiting replica at the lock and the checkpoint, and the same during `reached`."""

_QUIET_DELAY, _QUIET_LOAD_DELAY = 1.25, 5.0
"""Seconds between two looks at the lock, and at the checkpoint, while no events come."""

_RIVAL_DELAY = 1.0
"""Seconds for which a replica leaves the events to another that has committed first."""

_TAKING_NAME = "its store to connect and to reserve the name"
_LEAVING_NAME = "its store to release the name"


class PlainRunner(Runner):
    """Runs a listener without partitions."""

    def __init__(
        self,
        source: Source,
        control: Control,
        checkpoints: Checkpoints,
        delivery: Delivery,
        *,
        monitor: Monitor,
        queues: KeyQueues | None,
        standby: bool,
        caught_up: Callable[[], Awaitable[object]] | None,
    ) -> None:
        self.handler, self.progress, self.delivery = delivery.handler, delivery.handler.progress, delivery
        super().__init__(source, control, monitor, self.progress.waits, self.progress.waiters)
        self.checkpoints, self.standby, self.caught_up = checkpoints, standby, caught_up
        #: The subscription has handed out all stored events. The state is LIVE once they are handled too.
        self.has_all_stored = False
        self.rate = Rate()
        self._queues = queues
        self._resets = ResetWatch(source, self.waits.who, self.handler.note_error)
        self.lag = Lag(source, self.progress, delivery, self._is_held_up)
        self.backlog, self._watch_lag = self.lag.backlog, self.lag.watch
        # `reached` has waited in vain for it to be started.
        self._is_observer = False
        # It gives up its lock, because it has lost the server.
        self._is_cut_off = False
        # It stops gracefully.
        self._is_finishing = False
        self._task: trio.lowlevel.Task | None = None
        # The last finding of `reached` in the store, for the log.
        self._finding = "its store has not answered"

    @property
    def status(self) -> ListenerStatus:
        handled = self.progress.handled
        end, lag_events, lag_seconds = self.lag.measure(is_live=self.has_all_stored)
        return ListenerStatus(
            state=self.source.unless_offline(self.control.state),
            place=self.progress.last_handled,
            end=end,
            lag_events=lag_events,
            lag_seconds=lag_seconds,
            last_error=self.handler.last_error,
            handled=handled,
            per_second=self.rate.per_second(handled),
            errors=self.handler.errors,
            stalled_since=self.waits.stalled_since,
            dead_letters=self.monitor.entries,
            dead_letter_seconds=self.monitor.oldest_seconds,
        )

    def _is_held_up(self) -> bool:
        return self.control.state in HALTED or self.waits.stalled_since is not None

    def activities(self) -> dict[int, Activity]:
        handler = self.handler
        return {0: Activity(self.progress.checkpoint, self.lag.oldest, handler.last_error, bool(handler.retried))}

    async def finish(self) -> None:
        # As for a pause. A final signal would leave gaps between the events that have begun.
        self._is_finishing = True
        self.control.stop_signal.set()
        await trio.lowlevel.checkpoint()
        if self.control.is_working:
            await self.control.until_idle()

    def count_unfinished(self) -> int:
        return self.delivery.count_unfinished()

    def runs_handlers(self, task: trio.lowlevel.Task) -> bool:
        return task is self._task or task.parent_nursery is self.delivery.workers

    def holds_up(self, task: trio.lowlevel.Task, checkpoint: int | Position) -> bool:
        return super().holds_up(task, checkpoint) and not self.delivery.handles_later_event(task, checkpoint)

    def _prepare_patch(self, handle: Handler) -> Replay:
        call = self.progress.handle_patch if isinstance(self.progress, TransactionalProgress) else call_handler
        return partial(call, handle), self.progress.last_handled

    async def _reset(self, clear: Callable[[Any], Awaitable[object]]) -> None:
        assert isinstance(self.progress, TransactionalProgress)
        await self.progress.reset(self.source.rebuilt, clear)
        if self._queues is not None:
            self._queues.note_cleared()

    # --- reached

    async def reached(self, checkpoint: int | Position) -> None:
        progress = self.progress
        await trio.lowlevel.checkpoint()
        while True:
            before, rollbacks = progress.stored, progress.rollbacks
            is_left = is_before(progress.checkpoint, checkpoint)
            if is_left and (progress.ended or not await self.waiters.wait(checkpoint, self._search)):
                raise self._ended_before(checkpoint)
            if progress.rollbacks != rollbacks:
                continue
            stored = progress.stored
            is_news = is_before(before, checkpoint) and not is_before(stored, checkpoint)
            if is_news or not self.has_run or not isinstance(progress, TransactionalProgress):
                return
            # The listener learns of a rebuild by another process only a moment later.
            if not await progress.went_back(stored, checkpoint):
                return
            await trio.sleep(SEARCH_DELAY)

    def _describe_place(self) -> str:
        if self.has_run:
            return f"{self.waits.who}, which is at {self.progress.last_handled}"
        return f"a replica of {self.waits.who}, which does not run here; {self._finding}"

    @asynccontextmanager
    async def _looking(self, own: Waiter) -> AsyncIterator[Look]:
        if not self.has_run and not self._is_observer:
            # It may be about to start, and the store then need not be asked.
            with own.until_done(SEARCH_DELAY):
                await trio.sleep_forever()
            self._is_observer = True
        # Otherwise each look would connect, and run `setup`. The lock is never asked for.
        connects = not (self.has_run or own.is_done) and isinstance(self.progress, TransactionalProgress)
        async with self.checkpoints.stand_by(self.progress.name) if connects else nullcontext():
            yield self._look if self.has_run else self._look_in_store

    async def _look(self, own: Waiter) -> None:
        if (oldest := self.lag.oldest) is not None:
            self.waiters.release(Frontier(oldest, oldest.checkpoint).covers)
        elif self.control.state in (ListenerState.LIVE, ListenerState.WAITING):
            await self._look_past(self.progress.checkpoint, own, self.waiters.ticket)

    async def _look_in_store(self, own: Waiter) -> None:
        ticket = self.waiters.ticket
        stored = await self.progress.peek()
        self._finding = f"the stored checkpoint is {stored}"
        self.waiters.release(lambda checkpoint: not is_before(stored, checkpoint), ticket)
        if stored is not None:
            await self._look_past(stored, own, ticket)

    async def _look_past(self, handled: int | Position | None, own: Waiter, ticket: int) -> None:
        await self._ask_server(
            own, ticket, partial(self.source.find_next, handled), lambda event: is_before(handled, event.checkpoint)
        )

    async def is_reached(self, checkpoint: int | Position) -> bool:
        await trio.lowlevel.checkpoint()
        self.delivery.count_handled()
        handled = self.progress.checkpoint
        return not is_before(handled, checkpoint) or (await self.source.find_next(handled)).covers(checkpoint)

    # --- the lock

    def _begin(self) -> None:
        self._task, self._stands_by = trio.lowlevel.current_task(), self.standby
        self._stored_at_loss = self.progress.stored
        self.control.stop_signal.is_final = self.progress.ended = self._is_cut_off = self._is_finishing = False
        self.control.set_busy()

    async def _connect_and_work(self) -> None:
        while not self.control.stop_signal.is_final and not self._is_finishing:
            while self._is_cut_off:
                self.control.state = ListenerState.OFFLINE
                if await self.source.ping():
                    self._is_cut_off = False
                else:
                    await trio.sleep(DATABASE_DELAY)
            async with self._hold_when_free() if self._stands_by else self._hold(), self._leaving_if_cut_off():
                # After a loss, the database may still keep the lock of our own old connection.
                self._stands_by = self.standby or isinstance(self.progress, TransactionalProgress)
                with self.handler.attempt():
                    await self._work()

    @asynccontextmanager
    async def _leaving_if_cut_off(self) -> AsyncIterator[None]:
        """Stop after the current event if the server is lost for long, so that a replica that has it takes over."""

        async def watch(seconds: float) -> None:
            loss, control = ServerLoss(self.source, seconds), self.control
            while not loss.has_lasted() or control.is_paused or control.intervention:  # noqa: ASYNC110 - no event
                await trio.sleep(seconds / 4)
            loss.report(self.waits.who, "its lock")
            self._is_cut_off = True
            control.stop_signal.set()

        if not self.standby or (seconds := lock_timeout_of(self.checkpoints)) is None:
            yield
            return
        async with open_plain_nursery() as nursery:
            nursery.start_soon(watch, seconds)
            yield
            nursery.cancel_scope.cancel()

    def _go_offline(self, error: DatabaseUnavailable) -> bool:
        # A database that accepts connections and fails at the next event has not come back.
        is_in_doubt = self.control.state in (ListenerState.OFFLINE, ListenerState.CATCHING_UP)
        had_worked = not is_in_doubt or self.progress.stored != self._stored_at_loss
        self.control.state, self.handler.last_error = ListenerState.OFFLINE, error
        self._stored_at_loss = self.progress.stored
        self.control.set_idle()
        return had_worked

    def _end(self) -> None:
        self.control.state, self._task = ListenerState.STOPPED, None
        self._release_queues()
        self.progress.end()
        self.control.set_idle()

    def _hold(self) -> AbstractAsyncContextManager[None]:
        return self.waits.around(self.checkpoints.hold(self.progress.name), _TAKING_NAME, _LEAVING_NAME)

    @asynccontextmanager
    async def _hold_when_free(self) -> AsyncIterator[None]:
        standing_by = self.checkpoints.stand_by(self.progress.name)
        async with self.waits.around(standing_by, _TAKING_NAME, _LEAVING_NAME) as try_hold:
            with self.waits.probing(self._stalled_replica):
                await self._until_held(try_hold)
            if self.control.state in (ListenerState.WAITING, ListenerState.OFFLINE):
                logger.info("listener %r continues from the stored checkpoint", self.progress.name)
            yield

    async def _until_held(self, try_hold: Callable[[], Awaitable[bool]]) -> None:
        lag, load_at = self.lag, -inf
        try:
            while not await self._try_hold(try_hold):
                if not lag.is_quiet or self.waiters.heap or trio.current_time() >= load_at:
                    await self.progress.load(self.source.before_start)
                    load_at = trio.current_time() + _QUIET_LOAD_DELAY
                await self._count_dead_letters()
                self._wait_for_other_replica()
                lag.is_standby = True
                if not self.waiters.heap:
                    with trio.move_on_after(_QUIET_DELAY if lag.is_quiet else _STANDBY_DELAY) as scope:
                        await self.waiters.until_news()
                    if scope.cancelled_caught and lag.is_quiet:
                        continue
                await trio.sleep(_AWAITED_DELAY)
        finally:
            lag.is_standby = False

    async def _try_hold(self, try_hold: Callable[[], Awaitable[bool]]) -> bool:
        with self.waits.of(_TAKING_NAME):
            return await try_hold()

    def _stalled_replica(self) -> str | None:
        """Describe the wait for the working replica, if a checkpoint is overdue: a frozen one cannot log."""
        left = self.lag.measure(is_live=False).events or 0
        if self.control.state is not ListenerState.WAITING or left < self.progress.max_unstored:
            return None
        return f"the active replica to get past checkpoint {self.progress.last_handled}"

    def _wait_for_other_replica(self) -> None:
        if self.control.state is not ListenerState.WAITING:
            logger.info("listener %r waits while another replica works", self.progress.name)
        self._release_queues()
        self.control.state = ListenerState.WAITING
        self.control.set_idle()
        self.control.report_started()

    # --- the dead letters

    async def _load_dead_letters(self) -> None:
        store = self.monitor.store
        if store is None or (session := own_session(store, self.progress.name)) is None:
            return
        with self.waits.of(LOOKING):
            if self._queues is not None:
                await self.monitor.prepare(session)
            await self.monitor.check(session)
            if self._queues is not None:
                await self._queues.load(session)

    async def _count_dead_letters(self) -> None:
        monitor = self.monitor
        if monitor.has_policy and monitor.store and (session := own_session(monitor.store, self.progress.name)):
            with self.waits.of(LOOKING):
                is_known = monitor.summary is not None and self.control.state is ListenerState.WAITING
                await (monitor.poll(session) if is_known else monitor.prepare(session))

    def _release_queues(self) -> None:
        if self._queues is not None:
            self._queues.release()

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
                async with progress.watched(standby=self.standby):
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
            self.progress.start_after(await self.source.find_end(self.waits.who))
            await self.progress.store()
        await self._load_dead_letters()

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
            while not (control.stop_signal.is_final or self._is_cut_off or self._is_finishing):
                await self.progress.store()
                control.is_working = True
                control.set_idle()
                while control.is_paused or control.intervention is not None:
                    self.control.state = (
                        ListenerState.PAUSED if control.intervention is None else ListenerState.PATCHING
                    )
                    self.control.report_started()
                    with self.waits.probing(self._stalled_pause):
                        await control.until_changed()
                control.set_busy()
                if not self._is_cut_off and not self._is_finishing:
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
        """Handle events until the stop signal is set."""
        stop_signal, progress, lag = self.control.stop_signal, self.progress, self.lag
        self.control.state = ListenerState.CATCHING_UP
        async with self.delivery.opened(), self.source.subscribe(after=progress.checkpoint) as events:
            lag.follow(events)
            try:
                while not stop_signal.is_set:
                    if self.has_all_stored and self.control.state is not ListenerState.LIVE:
                        if self.delivery.is_past_mark:
                            await self._go_live()
                            continue
                        if self.caught_up is not None:
                            # It runs between the stored events and the new ones.
                            with stop_signal.waiting() as progress.waiting:
                                await trio.sleep_forever()
                            continue
                    deadline = progress.deadline
                    if self._queues is not None:
                        await self._queues.work()
                        if self.has_all_stored:
                            deadline = min(self._queues.due, self.monitor.poll_at)
                    items: Sequence[Any] = ()
                    lag.is_receiving = True
                    with stop_signal.waiting(deadline) as progress.waiting:
                        items = await (events.next_list_with_notices() if self.has_all_stored else self._read(events))
                    lag.stop_receiving()
                    if items:
                        # `CaughtUp` follows a missing stream, and must come before what is appended after the start.
                        if not isinstance(items[0], StreamMissing):
                            self.control.report_started()
                        await self._receive(items)
                    elif not stop_signal.is_set and trio.current_time() >= progress.deadline:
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
        self.control.state = ListenerState.LIVE
        self.waiters.note_news()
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
            if self._resets.is_needed:
                await self._resets.check(items, self.progress.checkpoint)
            await (self.delivery.deliver(items) if self._queues is None else self._queues.deliver(self.delivery, items))
            self.rate.sample(self.progress.handled)
            return
        if isinstance(notice, Checkpoint):
            await self.delivery.skip_to(notice.position)
        elif isinstance(notice, FellBehind | Reconnected):
            self.control.state, self.has_all_stored = ListenerState.CATCHING_UP, False
        elif isinstance(notice, CaughtUp):
            # Without `caught_up`, a slow event need not hold up the new events of other keys.
            self.has_all_stored = True
            self.delivery.mark()
            self.lag.catch_up()
        await trio.lowlevel.checkpoint_if_cancelled()
