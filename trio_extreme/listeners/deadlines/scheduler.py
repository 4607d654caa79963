"""Keeps the index of deadlines current, and starts a command for each stream that the index points to.

Rule 1: a row changes only after its stream was read. So the table shows all unfinished work, whenever the process dies.
Rule 2: a row never accounts for an event that the checkpoint has not passed, because a restore of the server could
remove that event unnoticed. The result of a command waits in memory until the listener has received its events.
Rule 3: each write is in a transaction that compares the checkpoint. So no other replica has noted an event in between.
Rule 4: each write also stores the head, with the fingerprint of the code and the last noted event.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

import trio

from trio_extreme.checkpoints.sql.deadlines import DeadlineTable, Head, Queue, Row, State, key_of
from trio_extreme.errors import TemporaryError
from trio_extreme.listeners.deadlines import sweep
from trio_extreme.listeners.deadlines.report import Report, logger
from trio_extreme.listeners.deadlines.rule import Rule
from trio_extreme.listeners.run_state import Run
from trio_extreme.listeners.sources.source import has_server
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.values import Position
from trio_extreme.net.nursery import open_plain_nursery

EVENTS_PER_TRANSACTION = 500

_COMMANDS = 64
"""How many streams are read at a time."""

_SHARES = {State.WAITING: 512, State.CHANGED: 256, State.FAILING: 64, State.UNREAD: 128}
"""How many rows each queue contributes at a time, so that no queue starves another."""

_MAX_LOOKS = 2000

_POLL_INTERVAL = 1.0
"""Seconds after which a jump of the clock, or a change by an operator, is noticed."""

_GATHERING = 0.05
"""Seconds for which changes are collected, so that they share their statements."""

_SHORTEST_DELAY = 0.001
_EVENT_TIMEOUT = 30.0
"""Seconds for which a result waits for its events. The stream is then read again."""

_LONGEST_RETRY = 300.0


class IndexLost(Exception):
    """The head is gone, as after `rebuild`."""


def mark_of(position: Position, id_bytes: bytes) -> str:
    """Return the value of `Head.last` for an event."""
    return f"{position.commit}:{id_bytes.hex()}"


def queues_with_work(now: float, counts: dict[State, int]) -> list[Queue]:
    timed = (State.WAITING, State.FAILING)
    return [
        Queue(state, counts[state], "AND due <= %s", (now,)) if state in timed else Queue(state, counts[state])
        for state in _SHARES
    ]


@dataclass(slots=True, eq=False)
class _Look:
    """One reading of a stream, from the query that chooses its row until the new row is stored."""

    row: Row
    #: A deadline before this time is held.
    hold_before: float
    #: The number of the last event that the listener has received for the stream.
    noted: int
    #: None for a deleted stream, and until the look has ended.
    result: Row | None = None
    ended_at: float = inf
    #: True if the server may have changed since the look began.
    is_void: bool = False

    def is_in_doubt(self, time: float) -> bool:
        """Return whether the result rests on events that the server may have lost."""
        if self.result is None or self.result.number == self.row.number:
            return False
        return self.is_void or (self.result.number > self.noted and time > self.ended_at + _EVENT_TIMEOUT)


class Scheduler:
    """The work of the active replica, during one subscription."""

    def __init__(
        self, rule: Rule, report: Report, table: DeadlineTable, progress: TransactionalProgress, run: Run
    ) -> None:
        #: For the listener's connection to its store, which has one transaction at a time.
        self.lock = trio.Lock()
        self._rule = rule
        self._report = report
        self._table = table
        self._progress = progress
        self._run = run
        self._looks: dict[str, _Look] = {}
        self._queue: deque[_Look] = deque()
        self._workers = 0
        # Whether the last query has left rows behind.
        self._has_backlog = False
        # The cursor, the rows and the looks of the sweep's current page.
        self._page: tuple[object, list[Row], list[_Look]] | None = None
        self._page_at = -inf
        self._timer = trio.CancelScope()
        self._gathered = trio.Event()
        self._is_caught_up = False
        self._is_stopping = False

    # --- for the listener's task

    async def note(self, events: Sequence[Any]) -> None:
        """Mark the streams of some events as changed, in the transaction that moves the checkpoint past them."""
        if (head := await self._table.head()) is None:
            # The next step ends this subscription, and the new index gets these events again.
            self.wake(0)
            return
        rows = []
        for stream, event in {event.stream: event for event in events}.items():
            look = self._looks.get(stream)
            if look is not None:
                look.noted = event.number
                if look.result is not None and look.result.number == event.number and not look.is_void:
                    rows.append(look.result)
                    self._forget(look)
                    continue
            if stream.startswith(self._rule.prefix):
                is_new = event.checkpoint.commit >= head.first_new
                written = event.created.timestamp()
                state, due = (State.CHANGED, written) if is_new else (State.UNREAD, -written)
                rows.append(Row(key_of(stream), stream, event.number, state, due))
        last = mark_of(events[-1].checkpoint, events[-1].id_bytes)
        await self._table.write(self._adopt(head)._replace(last=last), rows)
        if not self._queue:
            self.wake(_GATHERING)

    async def gather(self) -> None:
        """During a burst, let the events of many commands arrive, so that they share a transaction."""
        self._gathered = trio.Event()
        with self._run.stop_signal.waiting(trio.current_time() + _POLL_INTERVAL):
            if self._queue and not self._has_enough_results():
                await self._gathered.wait()

    def _has_enough_results(self) -> bool:
        return not self._queue or len(self._looks) - len(self._queue) >= EVENTS_PER_TRANSACTION

    def note_caught_up(self) -> None:
        """Begin to read streams. Before, a stream would be read again for each of its old events."""
        self._is_caught_up = True
        self.wake(0)

    def note_reconnected(self) -> None:
        for look in self._looks.values():
            look.is_void = True

    def stop(self) -> None:
        """Let `run` return when the running commands have ended."""
        self._is_stopping = True
        self.wake(0)

    def wake(self, delay: float) -> None:
        self._timer.deadline = min(self._timer.deadline, trio.current_time() + delay)

    # --- the scheduler's own task

    async def run(self) -> None:
        """Work until `stop`. Raises `IndexLost` and the errors of the store."""
        async with open_plain_nursery() as nursery:
            while not self._is_stopping:
                self._timer = trio.CancelScope(deadline=trio.current_time() + _POLL_INTERVAL)
                if self._is_caught_up:
                    async with self.lock:
                        with self._progress.waits.of("its store to read or to write its deadlines"):
                            await self._step()
                for _ in range(min(_COMMANDS - self._workers, len(self._queue))):
                    self._workers += 1
                    nursery.start_soon(self._work)
                with self._timer:
                    await trio.sleep_forever()
        async with self.lock:
            await self._store_results()

    async def _step(self) -> None:
        report = self._report
        settled = report.settled
        await self._store_results()
        now = self._rule.time()
        is_hungry = not self._queue and len(self._looks) < _MAX_LOOKS
        # The rows that are being looked at come first in their queues.
        counts = {state: share + len(self._looks) if is_hungry else 1 for state, share in _SHARES.items()}
        upcoming = Queue(State.WAITING, 1, "AND due > %s", (now,))
        head, rows = await self._table.read(*queues_with_work(now, counts), upcoming)
        if head is None:
            raise IndexLost
        if head.code != self._rule.code:
            head = await self._write([], [], None)
        times = [row.due for row in rows if row.state == State.WAITING]
        report.lateness = max(0.0, now - min(times, default=now))
        if (next_due := max(times, default=now)) > now:
            self.wake(max(next_due - self._rule.time(), _SHORTEST_DELAY))
            rows = [row for row in rows if row.state != State.WAITING or row.due <= now]
        if is_hungry:
            self._take(rows, head, now)
            if not self._has_backlog:
                await self._sweep(head, now, is_urgent=settled is not None)
        is_idle = not rows and not self._looks and head.sweep is None
        if trio.current_time() >= report.count_at or (is_idle and settled is not None):
            await report.count(self._table)
        if is_idle and settled is not None:
            settled.set()

    def _take(self, rows: list[Row], head: Head, now: float) -> None:
        self._has_backlog = False
        for state, share in _SHARES.items():
            free = [row for row in rows if row.state == state and row.stream not in self._looks]
            self._has_backlog |= len(free) >= share
            for row in free[:share]:
                self._begin_look(row, head, now)

    async def _sweep(self, head: Head, now: float, *, is_urgent: bool) -> None:
        if head.sweep is None or self._page is not None:
            return
        if not is_urgent and trio.current_time() < self._page_at:
            self.wake(self._page_at - trio.current_time())
            return
        rows = await sweep.read_page(self._table, head.sweep)
        self._page = head.sweep, rows, [self._looks.get(row.stream) or self._begin_look(row, head, now) for row in rows]
        self._page_at = trio.current_time() + len(rows) / sweep.STREAMS_PER_SECOND
        if not rows:
            self.wake(0)

    def _begin_look(self, row: Row, head: Head, now: float) -> _Look:
        if row.state == State.FAILING:
            is_old = row.is_old
        else:
            # A deadline that has passed during an outage was known before.
            is_old = not (row.state == State.CHANGED or (row.state == State.WAITING and row.due <= now))
        look = self._looks[row.stream] = _Look(row, head.began - self._rule.look_back if is_old else -inf, row.number)
        self._queue.append(look)
        return look

    def _forget(self, look: _Look) -> None:
        del self._looks[look.row.stream]
        states = {look.row.state, look.result and look.result.state}
        if look.result != look.row and not states.isdisjoint((State.FAILING, State.HELD)):
            self._report.count_at = -inf

    async def _store_results(self) -> None:
        rows: list[Row] = []
        deleted: list[Row] = []
        time = trio.current_time()
        for look in [look for look in self._looks.values() if look.ended_at <= time]:
            row, result = look.row, look.result
            if look.noted > (result or row).number:
                # The look has missed an event, and `note` has marked the stream.
                pass
            elif result is None:
                deleted.append(row)
            elif look.is_in_doubt(time):
                is_old = look.hold_before > -inf and look.noted == row.number
                rows.append(Row(row.key, row.stream, look.noted, State.UNREAD if is_old else State.CHANGED))
            elif result.number > look.noted:
                continue
            elif result != row:
                rows.append(result)
            self._forget(look)
        page = self._page
        if page is not None and any(self._looks.get(look.row.stream) is look for look in page[2]):
            page = None
        if rows or deleted or page is not None:
            await self._write(rows, deleted, page)
        if page is not None:
            self._page = None

    async def _write(
        self, rows: list[Row], deleted: list[Row], page: tuple[object, list[Row], list[_Look]] | None
    ) -> Head:
        async def write(*_: object) -> Head:
            if (head := await self._table.head()) is None:
                raise IndexLost
            head = self._adopt(head)
            if page is not None and page[0] == head.sweep:
                head = sweep.advance(head, page[1], self._rule.time())
            for row in deleted:
                await self._table.remove(row.key)
            await self._table.write(head, rows)
            return head

        # `handle_again` returns the result of `write`, but is typed for any handler.
        return await self._progress.handle_again(write, None)  # type: ignore[return-value]

    def _adopt(self, head: Head) -> Head:
        is_first = self._run.is_first_report(Head)
        if is_first and head.code != self._rule.code:
            logger.info("%s reads all its streams again, because its code may have changed", self._progress.waits.who)
        return sweep.adopt(head, self._rule.code, self._rule.time(), is_first=is_first)

    # --- the tasks of the commands

    async def _work(self) -> None:
        while self._queue and not self._run.stop_signal.is_set:
            look = self._queue.popleft()
            if self._has_backlog and not self._queue:
                self.wake(0)
            try:
                look.result = await self._rule.look(look.row, look.hold_before)
            except Exception as error:  # noqa: BLE001 - one stream must not stop the others
                if isinstance(error, TemporaryError) and not has_server(self._rule.aggregates._conn):
                    # The stream is not at fault.
                    self._queue.appendleft(look)
                    await self._run.stop_signal.sleep(_POLL_INTERVAL)  # noqa: ASYNC120 - the error is not needed
                    continue
                look.result = self._fail(look, error)
            look.ended_at = trio.current_time()
            if not self._queue:
                self.wake(_GATHERING)
            if self._has_enough_results():
                self._gathered.set()
        self._workers -= 1

    def _fail(self, look: _Look, error: Exception) -> Row:
        row = look.row
        self._run.note_failed_call(error)
        self._report.log_failure(row.stream, error)
        failures = row.failures + 1
        retry_at = self._rule.time() + min(2.0 ** min(failures, 10), _LONGEST_RETRY)
        is_old = look.hold_before > -inf
        return Row(row.key, row.stream, row.number, State.FAILING, retry_at, is_old, failures, type(error).__name__)
