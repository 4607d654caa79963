"""The queues of the keys of one partition, or of a listener without partitions. All of it runs in that one's task.

Rule 1: an entry is added in the transaction that moves the checkpoint past its event.
Rule 2: every key with a head is in `_blocked`, and its events are added behind that head. Whoever else adds an entry
moves the checkpoint, so the keys are loaded after each load of the checkpoint. A key too many only delays an event.
Rule 3: a retry locks the checkpoint, deletes the head, and calls the handler in one transaction. It rolls back unless
it has deleted the very row whose event it has read.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from time import time
from typing import Any

import trio

from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable, Row
from trio_extreme.checkpoints.sql.session import Session, session_in
from trio_extreme.errors import CheckpointError, TrioExtremeError
from trio_extreme.listeners.dead_letters.monitor import LOOKING, Monitor, QueueFull
from trio_extreme.listeners.dead_letters.reading import read_again
from trio_extreme.listeners.delivery import CheckpointedHandler, Delivery
from trio_extreme.listeners.handlers import STOP, InTurn, UnusableHandler, call_handler
from trio_extreme.listeners.partitions.layouts import hash_of
from trio_extreme.listeners.progress import is_before
from trio_extreme.listeners.source import Source
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.listeners.undeclared import is_of_undeclared_type
from trio_extreme.model.backoff import backoff
from trio_extreme.model.events import Event
from trio_extreme.operations.base import UNAVAILABLE

logger = logging.getLogger("trio_extreme.listeners")

_FIRST_DELAY, _LONGEST_DELAY = 1.0, 300.0
"""Seconds between the retries of one key."""

_ROUND = 0.25
"""Seconds after which no further key is retried, so that new events are handled in between."""

_LONGEST_BREAK = 1.0
"""New events get as much time as the last round has taken, up to this many seconds."""

_FULL_INTERVAL, _LONGEST_FULL_DELAY = 0.25, 30.0
"""Seconds between two looks at a full queue, and at most between two attempts at the event that does not fit."""


class _HeadChanged(CheckpointError):
    """Another transaction has removed the entry that was to be retried."""


@dataclass(slots=True)
class _Schedule:
    """When the queue of a key is retried."""

    due: float = -inf
    failures: int = 0
    #: The checkpoint and the number of requests of the head that was tried last.
    tried: tuple[Any, int] | None = None

    def postpone(self, head: Row) -> None:
        self.due = trio.current_time() + next(backoff(_FIRST_DELAY, _LONGEST_DELAY, skip=self.failures))
        self.failures, self.tried = self.failures + 1, (head.checkpoint, head.requests)


class KeyQueues:
    """Adds and retries the entries of the keys that `key` puts into one partition."""

    _session: Session
    _full: QueueFull
    _handler: CheckpointedHandler
    _handle: Callable[..., Awaitable[object]]

    def __init__(
        self, monitor: Monitor, source: Source, progress: TransactionalProgress, key: Callable[[Event], object]
    ) -> None:
        #: When `work` has a key to retry.
        self.due = inf
        self._monitor, self._source, self._progress, self._key = monitor, source, progress, key
        self._blocked: dict[int, _Schedule] = {}
        self._takes_lists = False

    def guard(self, handle: Callable[..., Awaitable[object]], *, takes_lists: bool) -> Callable[..., Awaitable[object]]:
        """Return a handler that adds the events of blocked keys to their queues, and passes the others on."""
        self._handle, self._takes_lists = handle, takes_lists

        def handle_or_add(given: Any, db: object) -> Awaitable[object]:
            return self._divide(given, db) if self._blocked else handle(given, db)

        return handle_or_add

    def attach(self, handler: CheckpointedHandler) -> None:
        """Take the events that this handler gives up on, and report errors to it."""
        self._handler, handler.add_dead_letter = handler, self._add_failed

    # --- the blocked keys

    async def load(self, session: Session, partition: int = 0, partitions: int = 1) -> None:
        """Find the blocked keys, after the checkpoint was loaded. Those that are new here are retried at once."""
        self._session, checkpoint = session, self._progress.checkpoint
        rows = await DeadLetterTable(session).rows(partition, partitions)
        if ahead := [row for row in rows if is_before(checkpoint, row.checkpoint)]:
            await self._remove_ahead(ahead)
        keys = (row.key for row in rows[: len(rows) - len(ahead)] if not row.is_gone)
        # A retry that times out causes a reload, and must not come first again.
        self._blocked = {key: self._blocked.get(key) or _Schedule() for key in keys}
        self.due = self._earliest()
        self._monitor.observers.add(self._note_heads)

    def release(self) -> None:
        """Forget the keys, because another replica owns them."""
        self._blocked, self.due = {}, inf
        self._monitor.observers.discard(self._note_heads)

    def note_cleared(self) -> None:
        self._blocked, self.due = {}, inf

    async def _remove_ahead(self, rows: list[Row]) -> None:
        """Remove the entries of events that will come again, because the checkpoint was deleted or moved back."""

        async def remove(_: None, db: object) -> None:
            for row in rows:
                await DeadLetterTable(session_in(db)).remove(row.key, row.checkpoint)

        progress = self._progress
        if progress.stored is None:
            progress.start_after(self._source.rebuilt)
            await progress.store()
        await progress.handle_again(remove, None)
        msg = "%s has removed the dead letters after its checkpoint (%d), because it handles their events again"
        logger.warning(msg, progress.waits.who, len(rows))

    def _note_heads(self, heads: Mapping[int, Row]) -> None:
        """Retry the keys for which that was requested, or whose head was discarded."""
        for key, schedule in self._blocked.items():
            head = heads.get(key)
            if head is None or (head.checkpoint, head.requests) != schedule.tried:
                schedule.due = -inf
                self.due = min(self.due, trio.current_time())
                self._progress.waiting.cancel()

    def _earliest(self) -> float:
        return min((schedule.due for schedule in self._blocked.values()), default=inf)

    # --- new events

    async def deliver(self, delivery: Delivery, events: Sequence[Event]) -> None:
        """Deliver events. While the queue is full, retry its entries, and now and then the event that does not fit."""
        progress, stop_signal = self._progress, self._handler.stop_signal
        fits = await self._try_deliver(delivery, events)
        while not fits and not stop_signal.is_set:
            checkpoint, delays = progress.checkpoint, backoff(_FIRST_DELAY, _LONGEST_FULL_DELAY)
            events = [event for event in events if is_before(checkpoint, event.checkpoint)]
            with progress.waits.of("room in its dead-letter queue, at {}", events[0]):
                while not fits and not stop_signal.is_set and progress.checkpoint == checkpoint:
                    await self._wait_for_room(trio.current_time() + next(delays))
                    fits = await self._try_deliver(delivery, events)

    async def _try_deliver(self, delivery: Delivery, events: Sequence[Event]) -> bool:
        try:
            await delivery.deliver(events)
        except QueueFull as error:
            self._handler.last_error = self._full = error
            self._monitor.report_full(error)
            return False
        return True

    async def _wait_for_room(self, deadline: float) -> None:
        handler = self._handler
        while self._monitor.is_full and trio.current_time() < deadline and not handler.stop_signal.is_set:
            await handler.stop_signal.sleep(_FULL_INTERVAL)
            await self.work()
            # It matters more than the errors of the retries.
            handler.last_error = self._full

    async def _divide(self, given: Any, db: object) -> object:
        events, rows, free = given if self._takes_lists else [given], [], []
        for index, event in enumerate(events):
            if (key := hash_of(self._key(event))) in self._blocked:
                rows.append(self._row_of(event, key))
            else:
                free.append(index)
        if not rows:
            return await call_handler(self._handle, given, db)
        await self._monitor.add(session_in(db), rows)
        try:
            return await call_handler(self._handle, [events[index] for index in free], db) if free else None
        finally:
            if free and isinstance(self._handle, InTurn) and self._handle.index is not None:
                # The delivery looks for the failed event in its own list.
                self._handle.index = free[self._handle.index]

    async def _add_failed(self, event: Event, error: Exception) -> None:
        row = self._row_of(event, hash_of(self._key(event)))._replace(error=type(error).__name__)
        with self._progress.waits.of("its store to add {} to the dead-letter queue", event):
            await self._progress.handle(lambda _, db: self._monitor.add(session_in(db), [row]), event)
        schedule = self._blocked.setdefault(row.key, _Schedule())
        schedule.postpone(row)
        self.due = min(self.due, schedule.due)

    def _row_of(self, event: Event, key: int) -> Row:
        # PostgreSQL cannot store that character.
        stream = event.stream.replace("\0", "\ufffd")
        return Row(key, event.checkpoint, self._monitor.key_version, stream, event.number, str(event.id), time())

    # --- retries

    async def work(self) -> None:
        """Poll the table and retry keys, as far as either is due. Call it between two transactions."""
        with self._progress.waits.of(LOOKING):
            await self._monitor.poll(self._session)
        began = trio.current_time()
        if began < self.due:
            return
        has_server = self._source.conn.is_connected
        for _, key in sorted((each.due, key) for key, each in self._blocked.items() if each.due <= began):
            if not has_server or self._handler.stop_signal.is_set or trio.current_time() > began + _ROUND:
                break
            has_server = await self._drain(key)
        now = trio.current_time()
        self.due = max(self._earliest(), now + (min(now - began, _LONGEST_BREAK) if has_server else _FIRST_DELAY))

    async def _drain(self, key: int) -> bool:
        """Retry the entries of a key until one fails. Return False if the server did not answer."""
        schedule, handler, waits = self._blocked[key], self._handler, self._progress.waits
        missing: set[str] = set()
        while not handler.stop_signal.is_set:
            with waits.of(LOOKING):
                head = await DeadLetterTable(self._session).head(key)
            if head is None:
                del self._blocked[key]
                break
            before = schedule.due, schedule.failures
            # First, because a timeout of the database ends this call.
            schedule.postpone(head)
            try:
                with handler.stop_signal.waiting() as scope, waits.of("the server to send a dead letter's event"):
                    event = await read_again(self._source, head, missing)
            except UNAVAILABLE:
                schedule.due, schedule.failures = before
                return False
            except TrioExtremeError as error:
                failure: Exception | None = error
            else:
                if scope.cancelled_caught:
                    schedule.due, schedule.failures = before
                    break
                with handler.attempt_of_dead_letter(schedule.failures - 1, has_failed=head.error is not None):
                    failure = await (self._mark_gone(head) if event is None else self._retry(head, event))
            if failure is not None:
                await self._note_failure(head, failure)
                break
            schedule.due, schedule.failures = -inf, 0
        return True

    async def _retry(self, head: Row, event: Event) -> Exception | None:
        """Handle the event of a head, and return the handler's error if it fails."""
        progress, reads_before = self._progress, self._monitor.reads
        try:
            with progress.waits.of(progress.handling, event):
                outcome = await progress.handle_again(
                    lambda given, db: self._remove_and_handle(head, given, db), [event] if self._takes_lists else event
                )
        except _HeadChanged:
            return None
        except (CheckpointError, UnusableHandler):
            raise
        except Exception as error:  # noqa: BLE001 - the entry stays
            self._handler.errors += 1
            return error
        if outcome is STOP:
            self._handler.stop()
        else:
            self._monitor.note_removed(reads_before)
            if head.error is not None:
                logger.info("%s has handled its dead letter %r", progress.waits.who, event)
        return None

    async def _remove_and_handle(self, head: Row, given: Any, db: object) -> object:
        if not await DeadLetterTable(session_in(db)).remove_head(head):
            raise _HeadChanged
        return await call_handler(self._handle, given, db)

    async def _mark_gone(self, head: Row) -> None:
        await self._update(head._replace(is_gone=True))
        msg = "%s cannot retry its dead letter %s/%d, because the server no longer has it. Later events are not blocked"
        logger.error(msg, self._progress.waits.who, head.stream, head.number)

    async def _note_failure(self, head: Row, error: Exception) -> None:
        self._handler.last_error = error
        if (name := type(error).__name__) != head.error and not is_of_undeclared_type(error):
            await self._update(head._replace(error=name))
            msg = "%s keeps its dead letter %s/%d, whose retry raised %s"
            logger.error(msg, self._progress.waits.who, head.stream, head.number, name)

    async def _update(self, row: Row) -> None:
        with self._progress.waits.of("its store to update a dead letter"):
            await self._progress.handle_again(lambda _, db: DeadLetterTable(session_in(db)).update(row), None)
