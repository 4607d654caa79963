"""The runner of a `Deadlines`: a listener whose read model is the index, with a `Scheduler` beside its subscription.

The events can always fill the index again. So where a read model would stop, this runner builds a new index: after a
restore of the server, after the checkpoint was moved or removed, after the table was lost, and for another prefix.
"""

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

import trio

from trio_extreme.checkpoints.base import CheckpointMoved, DatabaseUnavailable
from trio_extreme.checkpoints.event_refs import Known
from trio_extreme.checkpoints.sql.deadlines import DEADLINES, DeadlineTable, Head, State
from trio_extreme.checkpoints.sql.session import session_in
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.deadlines.report import Report
from trio_extreme.listeners.deadlines.rule import Rule
from trio_extreme.listeners.deadlines.scheduler import (
    EVENTS_PER_TRANSACTION,
    IndexLost,
    Scheduler,
    mark_of,
    queues_with_work,
)
from trio_extreme.listeners.dispatch.options import PlainOptions
from trio_extreme.listeners.failures.retry_logging import log_further_error
from trio_extreme.listeners.runners.main_loop import PlainRunner
from trio_extreme.listeners.runners.pause_requests import Control
from trio_extreme.listeners.status import ListenerStatus
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.listeners.waiting.stalls import Waits
from trio_extreme.model.notices import CaughtUp, Notice, Reconnected
from trio_extreme.net.nursery import open_first_error_nursery
from trio_extreme.reading.same_log import CheckpointMismatch

logger = logging.getLogger("trio_extreme.listeners")

OWN_PREFIX = DEADLINES
"""A second prefix of the filter. The checkpoint records it, and so cannot be mistaken for that of a read model."""

_INDEXING = "its store to prepare the index of its deadlines"
_SETTLE_INTERVAL = 0.1
_PAUSED_INTERVAL = 1.0


class DeadlineRunner(PlainRunner):
    """Sends commands only while it holds the lock and is not paused."""

    progress: TransactionalProgress

    def __init__(self, rule: Rule, options: PlainOptions, control: Control, progress: TransactionalProgress) -> None:
        # Another prefix leaves no gap, because it gets a new index.
        options.gaps.is_on = False
        super().__init__(options, control, progress)
        self.scheduler: Scheduler | None = None
        self._rule = rule
        self._report = Report(options.name, self.waits.who)
        # The checkpoint that has turned out to belong to another log.
        self._refuted: Known | None = None
        self._has_table = False
        self._settling = trio.Lock()

    @property
    def problem(self) -> str | None:
        return super().problem or self._report.problem

    @property
    def status(self) -> ListenerStatus:
        status = super().status
        if status.lag_seconds is None:
            return status
        return replace(status, lag_seconds=max(status.lag_seconds, self._report.lateness))

    async def settle(self) -> None:
        """Wait until the table has no work. Raises `SubscriptionDropped` if the listener ends before."""
        report = self._report
        # An earlier caller's event could be set by a reading that has already begun.
        async with self._settling:
            settled = report.settled = trio.Event()
            waits = Waits("settle()")
            try:
                async with waits.watched():
                    with waits.of("the deadlines of {} that have passed, or its sweep", self.waits.who):
                        await self._until_set(settled)
            finally:
                report.settled = None

    async def _until_set(self, settled: trio.Event) -> None:
        while True:
            if self.current.has_ended:
                raise self._ended_before(self.progress.checkpoint or self.source.beginning)
            if self.scheduler is not None:
                self.scheduler.wake(0)
            with trio.move_on_after(_SETTLE_INTERVAL):
                await settled.wait()
                return

    def _get_table(self) -> DeadlineTable:
        session = self._find_sql_session()
        assert session is not None
        return DeadlineTable(session)

    # --- a replica that sends no commands

    def _is_count_due(self) -> bool:
        return self._report.settled is not None or trio.current_time() >= self._report.count_at

    async def _count_dead_letters(self) -> None:
        await self._observe(self._get_table())

    async def _wait_while_halted(self) -> None:
        async def observe(table: DeadlineTable) -> None:
            while not is_over.is_set():
                await self._observe(table)
                with trio.move_on_after(_PAUSED_INTERVAL):
                    await is_over.wait()

        # A statement is not cancelled, because that can cost the connection, and with it the lock.
        while self.control.is_halting:
            is_over = trio.Event()
            async with open_first_error_nursery(partial(log_further_error, self.waits.who)) as nursery:
                nursery.start_soon(observe, self._get_table())
                await super()._wait_while_halted()
                is_over.set()

    async def _observe(self, table: DeadlineTable) -> None:
        report = self._report
        settled = report.settled
        if not self._is_count_due():
            return
        with self.waits.of("its store to count its deadlines"):
            if not await table.exists():
                return
            now = self._rule.time()
            head, rows = await table.read(*queues_with_work(now, dict.fromkeys(State, 1)))
            await report.count(table)
        report.lateness = max((now - row.due for row in rows if row.state == State.WAITING), default=0.0)
        if settled is not None and not rows and head is not None and head.sweep is None:
            settled.set()

    # --- the index

    async def _handle_mismatch(self, error: CheckpointMismatch) -> None:  # noqa: ARG002 - its remedies do not apply
        self._refuted = self.known_checkpoints()
        self.fitting_server = None
        self._forget_checkpoints()
        await trio.lowlevel.checkpoint()

    async def _work(self) -> None:
        while True:
            try:
                return await super()._work()
            except IndexLost:
                pass
            except CheckpointMoved, DatabaseUnavailable:
                raise
            except CheckpointError as error:
                may_be_dropped = self._has_table and not isinstance(error, CheckpointMismatch)
                if not may_be_dropped or await self._get_table().exists():  # noqa: ASYNC120 - the next run finds it too
                    raise
                # The next connection waits if a restore is running, and otherwise creates the table.
                raise DatabaseUnavailable(f"the table {DEADLINES} was dropped") from error

    async def _find_start(self) -> None:
        progress = self.progress
        table = self._get_table()
        await progress.load(None)
        stored_filter = progress.tracker.coverage.filter
        if progress.stored is not None and (stored_filter is None or OWN_PREFIX not in stored_filter.prefixes):
            raise CheckpointError(
                f"checkpoint {progress.name!r} of {self._options.checkpoints} belongs to another kind of listener: "
                "give the Deadlines a name= of its own"
            )
        with self.waits.of(_INDEXING):
            self._has_table = False
            try:
                await table.create()
                head = await table.head()
            except CheckpointError as error:
                error.add_note(f"Deadlines needs the table {DEADLINES}: see docs/reference/stored-formats.md")
                raise
            self._has_table = True
        # Another replica may have committed between the two queries.
        await progress.confirm()
        if head is None or progress.stored is None:
            await self._begin_index(logging.INFO, "it has none")
        elif self._refuted == progress.known:
            await self._begin_index(logging.WARNING, "the server has another log, as after a restore")
        elif stored_filter != self.source.filter:
            await self._begin_index(logging.WARNING, "its prefix has changed")
        elif head.last != ("" if (last := progress.event_ref) is None else mark_of(last.checkpoint, last.id_bytes)):
            await self._begin_index(logging.WARNING, "its checkpoint has moved without the index")
        self._refuted = None
        await progress.check_gaps()
        with self.waits.of(_INDEXING):
            await self._report.count(table)

    async def _begin_index(self, level: int, reason: str) -> None:
        async def clear(db: object) -> None:
            table = DeadlineTable(session_in(db))
            await table.clear()
            await table.write(head)

        logger.log(level, "%s builds a new index of its deadlines, because %s", self.waits.who, reason)
        end: Any = await self.source.find_end(self.waits.who)
        # Over TCP, the next event is exactly at the end.
        is_exact = end.inclusive and end.prepare == end.commit
        head = Head(end.commit + (not is_exact), self._rule.code, self._rule.time())
        with self.waits.of(_INDEXING):
            await self._reset(self.source.rebuilt, clear, must_exist=False)

    # --- the events

    async def _follow(self) -> None:
        scheduler = Scheduler(self._rule, self._report, self._get_table(), self.progress, self.current)
        self.scheduler = scheduler
        self._report.count_at = -inf
        try:
            async with open_first_error_nursery(partial(log_further_error, self.waits.who)) as nursery:
                nursery.start_soon(scheduler.run)
                await super()._follow()
                scheduler.stop()
        finally:
            self.scheduler = None

    async def _receive(self, items: Sequence[Any]) -> None:
        scheduler = self.scheduler
        assert scheduler is not None
        if isinstance(items[0], Reconnected):
            scheduler.note_reconnected()
        async with scheduler.lock:
            await super()._receive(items)
        if isinstance(items[0], CaughtUp):
            scheduler.note_caught_up()
        elif not isinstance(items[0], Notice) and self.current.has_all_stored and len(items) < EVENTS_PER_TRANSACTION:
            await scheduler.gather()
