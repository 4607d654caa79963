"""The queues of the keys of one partition, or of a listener without partitions. All of it runs in that one's task.

Rule 1: an entry is added in the transaction that moves the checkpoint past its event.
Rule 2: every key with a head is in `_blocked`, and its events are added behind that head. Whoever else adds an entry
moves the checkpoint, so the keys are loaded after each load of the checkpoint. A key too many only delays an event.
Rule 3: a retry locks the checkpoint, deletes the head, and calls the handler in one transaction. It rolls back unless
it has deleted the very row whose event it has read.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from time import time
from typing import Any, NamedTuple

import trio

from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable, Row
from trio_extreme.checkpoints.sql.session import Session, session_in
from trio_extreme.errors import CheckpointError, TrioExtremeError
from trio_extreme.listeners.dead_letters.monitor import LOOKING, Monitor, QueueFull
from trio_extreme.listeners.dead_letters.reading import read_again
from trio_extreme.listeners.handlers import STOP, UnusableHandler, call_handler
from trio_extreme.listeners.partitions.layouts import hash_of
from trio_extreme.listeners.progress import is_before
from trio_extreme.listeners.run import CheckpointedRun
from trio_extreme.listeners.source import Source
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.listeners.undeclared import DecodeRetries, is_of_undeclared_type
from trio_extreme.model.backoff import backoff
from trio_extreme.model.events import Event
from trio_extreme.operations.base import UNAVAILABLE

logger = logging.getLogger("trio_extreme.listeners")

_Handle = Callable[..., Awaitable[object]]
_Deliver = Callable[[Sequence[Event]], Awaitable[None]]

_FIRST_DELAY = 1.0
"""Seconds until the first retry of a key. The delay doubles with each failure."""

_LONGEST_DELAY = 300.0
"""The most seconds between two retries of a key."""

_ROUND = 0.25
"""Seconds after which no further key is retried, so that new events are handled in between."""

_LONGEST_BREAK = 1.0
"""New events get as much time as the last round has taken, up to this many seconds."""

_FULL_INTERVAL = 0.25
"""Seconds between two checks of whether a full queue has room again."""

_LONGEST_FULL_DELAY = 30.0
"""The most seconds between two attempts at an event that does not fit into the queue. Its handler may succeed now."""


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
        self.failures = self.failures + 1
        self.tried = (head.checkpoint, head.requests)


class KeyRange(NamedTuple):
    """The keys that one `KeyQueues` is responsible for, and the connection on which it looks at their entries."""

    key_of: Callable[[Event], object]
    get_session: Callable[[], Session]
    partition: int = 0
    partitions: int = 1


class KeyQueues:
    """Adds and retries the entries of one range of keys. `handle` gets the events that are retried."""

    def __init__(
        self,
        run: CheckpointedRun[TransactionalProgress],
        monitor: Monitor,
        source: Source,
        keys: KeyRange,
        *,
        handle: _Handle,
        takes_lists: bool,
        decode_retries: DecodeRetries,
    ) -> None:
        #: The time at which `work` has a key to retry.
        self.due = inf
        self._run = run
        self._progress = run.progress
        self._monitor = monitor
        self._source = source
        self._keys = keys
        self._handle = handle
        self._takes_lists = takes_lists
        self._decode_retries = decode_retries
        self._blocked: dict[int, _Schedule] = {}
        # The event whose entry is being added or retried.
        self._unfinished: Event | None = None

    def count_unfinished(self) -> int:
        return 0 if self._unfinished is None else 1

    @contextmanager
    def _working_on(self, event: Event, what: str) -> Iterator[None]:
        self._unfinished = event
        try:
            with self._run.waits.of(what, event):
                yield
        finally:
            self._unfinished = None

    # --- the blocked keys

    async def load(self) -> None:
        """Find the blocked keys, after the checkpoint was loaded. Keys that were not known are retried at once."""
        checkpoint = self._progress.checkpoint
        rows = await DeadLetterTable(self._keys.get_session()).rows(self._keys.partition, self._keys.partitions)
        if ahead := [row for row in rows if is_before(checkpoint, row.checkpoint)]:
            await self._remove_ahead(ahead)
        keys = (row.key for row in rows[: len(rows) - len(ahead)] if not row.is_gone)
        # Known keys keep their schedules, because a retry that times out causes a reload and must not come first again.
        self._blocked = {key: self._blocked.get(key) or _Schedule() for key in keys}
        self.due = self._earliest()
        self._monitor.observers.add(self._note_heads)

    def release(self) -> None:
        """Forget the keys, because another replica owns them."""
        self.note_cleared()
        self._monitor.observers.discard(self._note_heads)

    def note_cleared(self) -> None:
        self._blocked = {}
        self.due = inf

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
                self._run.wakeup.set()

    def _earliest(self) -> float:
        return min((schedule.due for schedule in self._blocked.values()), default=inf)

    # --- new events

    async def deliver(self, deliver: _Deliver, events: Sequence[Event]) -> None:
        """Pass events to `deliver`. While the queue is full, retry its entries and the event that does not fit."""
        progress = self._progress
        stop_signal = self._run.stop_signal
        full = await self._try_deliver(deliver, events)
        while full is not None and not stop_signal.is_set:
            checkpoint = progress.checkpoint
            delays = backoff(_FIRST_DELAY, _LONGEST_FULL_DELAY)
            events = [event for event in events if is_before(checkpoint, event.checkpoint)]
            with progress.waits.of("room in its dead-letter queue, at {}", events[0]):
                while full is not None and not stop_signal.is_set and progress.checkpoint == checkpoint:
                    await self._wait_for_room(full, trio.current_time() + next(delays))
                    full = await self._try_deliver(deliver, events)

    async def _try_deliver(self, deliver: _Deliver, events: Sequence[Event]) -> QueueFull | None:
        try:
            await deliver(events)
        except QueueFull as error:
            self._run.note_error(error)
            self._monitor.report_full(error)
            return error
        return None

    async def _wait_for_room(self, full: QueueFull, deadline: float) -> None:
        stop_signal = self._run.stop_signal
        while self._monitor.is_full and trio.current_time() < deadline and not stop_signal.is_set:
            await stop_signal.sleep(_FULL_INTERVAL)
            await self.work()
            # The status must show the full queue, and not the error of a retry.
            self._run.note_error(full)

    def handle_or_add(self, handle: _Handle, given: Any, db: object) -> Awaitable[object]:
        """Add the events of blocked keys to their queues, and pass the other events to `handle`."""
        return self._divide(handle, given, db) if self._blocked else handle(given, db)

    async def _divide(self, handle: _Handle, given: Any, db: object) -> object:
        rows = []
        free = []
        for event in given if self._takes_lists else [given]:
            if (key := hash_of(self._keys.key_of(event))) in self._blocked:
                rows.append(self._row_of(event, key))
            else:
                free.append(event)
        if not rows:
            return await call_handler(handle, given, db)
        await self._monitor.add(session_in(db), rows)
        return await call_handler(handle, free, db) if free else None

    async def add_failed(self, event: Event, error: Exception) -> None:
        """Commit an entry for an event whose handler has failed, together with the event's checkpoint."""
        row = self._row_of(event, hash_of(self._keys.key_of(event)))._replace(error=type(error).__name__)
        with self._working_on(event, "its store to add {} to the dead-letter queue"):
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
            await self._monitor.poll(self._keys.get_session())
        began = trio.current_time()
        if began < self.due:
            return
        has_server = self._source.conn.is_connected
        for _, key in sorted((each.due, key) for key, each in self._blocked.items() if each.due <= began):
            if not has_server or self._run.stop_signal.is_set or trio.current_time() > began + _ROUND:
                break
            has_server = await self._drain(key)
        now = trio.current_time()
        self.due = max(self._earliest(), now + (min(now - began, _LONGEST_BREAK) if has_server else _FIRST_DELAY))

    async def _drain(self, key: int) -> bool:
        """Retry the entries of a key until one fails. Return False if the server did not answer."""
        schedule = self._blocked[key]
        stop_signal = self._run.stop_signal
        waits = self._run.waits
        missing: set[str] = set()
        while not stop_signal.is_set:
            with waits.of(LOOKING):
                head = await DeadLetterTable(self._keys.get_session()).head(key)
            if head is None:
                del self._blocked[key]
                break
            before = schedule.due, schedule.failures
            # First, because a timeout of the database ends this call.
            schedule.postpone(head)
            try:
                with stop_signal.waiting() as scope, waits.of("the server to send a dead letter's event"):
                    event = await read_again(self._source, head, missing)
            except UNAVAILABLE:
                schedule.due, schedule.failures = before
                return False
            except TrioExtremeError as error:
                self._run.note_error(error)
                failure: Exception | None = error
            else:
                if scope.cancelled_caught:
                    schedule.due, schedule.failures = before
                    break
                with self._decode_retries.attempt_of_dead_letter(
                    schedule.failures - 1, has_failed=head.error is not None
                ):
                    failure = await (self._mark_gone(head) if event is None else self._retry(head, event))
            if failure is not None:
                await self._note_failure(head, failure)
                break
            schedule.due = -inf
            schedule.failures = 0
        return True

    async def _retry(self, head: Row, event: Event) -> Exception | None:
        """Handle the event of a head, and return the handler's error if it fails."""
        progress = self._progress
        reads_before = self._monitor.reads
        try:
            with self._working_on(event, progress.handling):
                outcome = await progress.handle_again(
                    lambda given, db: self._remove_and_handle(head, given, db), [event] if self._takes_lists else event
                )
        except _HeadChanged:
            return None
        except (CheckpointError, UnusableHandler):
            raise
        except Exception as error:  # noqa: BLE001 - the entry stays
            self._run.note_failed_call(error)
            return error
        if outcome is STOP:
            self._run.stop_signal.set_final()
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
        if (name := type(error).__name__) != head.error and not is_of_undeclared_type(error):
            await self._update(head._replace(error=name))
            msg = "%s keeps its dead letter %s/%d, whose retry raised %s"
            logger.error(msg, self._progress.waits.who, head.stream, head.number, name)

    async def _update(self, row: Row) -> None:
        with self._progress.waits.of("its store to update a dead letter"):
            await self._progress.handle_again(lambda _, db: DeadLetterTable(session_in(db)).update(row), None)
