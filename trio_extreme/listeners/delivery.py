"""Calling handlers for events: one by one, or in batches."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from typing import Any

import trio

from trio_extreme.checkpoints.drivers.callers import find_caller
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.control import StopSignal
from trio_extreme.listeners.error_handling import Append, GuardedHandler
from trio_extreme.listeners.handlers import STOP, InTurn, UnusableHandler
from trio_extreme.listeners.hook_failures import HookFailures
from trio_extreme.listeners.on_error import DeadLetter, OnError, Retry, Stop
from trio_extreme.listeners.progress import Progress
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.listeners.visits import Visit
from trio_extreme.model.events import Event
from trio_extreme.model.groups import NakAction
from trio_extreme.model.values import ALL, Position, check_integer
from trio_extreme.reading.readers import ITEMS_PER_TURN, TURN

MAX_CONCURRENCY = 10_000


class CheckpointedHandler(GuardedHandler):
    """The handler of a listener with a checkpoint. After an event that counts as not handled, no other may follow."""

    _not_of_event = (CheckpointError, UnusableHandler)
    # A connection that stays with a replica would wait for ever.
    _waits_for_leader = False
    #: Commits an entry for an event, with its checkpoint. It is set if the policy is `DeadLetter`.
    add_dead_letter: Callable[[Event, Exception], Awaitable[None]]

    def __init__(
        self,
        call: Callable[[Any], Awaitable[object]],
        on_error: OnError,
        append: Append,
        progress: Progress,
        stop_signal: StopSignal,
    ) -> None:
        name, is_of_log = progress.name, progress.stream == ALL
        super().__init__(
            call, on_error, append, name=name, waits=progress.waits, stop_signal=stop_signal, is_of_log=is_of_log
        )
        self.progress = progress
        self._handling = progress.handling
        progress.on_retry = self.note_error
        if isinstance(on_error, Retry) and isinstance(progress, TransactionalProgress):
            progress.hook_failures = HookFailures(on_error, self.note_error)

    def attempt_of_dead_letter(self, retries: int, *, has_failed: bool) -> AbstractContextManager[None]:
        """Like `attempt`. An event that has failed, unlike one that only waited for its key, is retried for ever."""
        return self._decode_retries.attempt(is_last=not has_failed and retries >= self.max_retries)

    async def try_once(self, batch: list[Event]) -> bool:
        """Call the handler without applying `on_error` or STOP. Return whether the batch was handled."""
        try:
            with self._waits.of(self._handling, batch):
                return await self.call(batch) is not STOP
        except self._not_of_event as error:
            self._note_if_transient(batch, error)
            raise
        except Exception as error:  # noqa: BLE001 - the caller handles the event again
            self.last_error = error
            self.errors += 1
            return False  # noqa: ASYNC910 - the delivery lets other tasks run

    async def _wait(self, seconds: float) -> None:
        """Wait, unless the stop signal is set, and store the checkpoint if its deadline passes meanwhile."""
        end = trio.current_time() + seconds
        if self.progress.deadline < end:
            with self.stop_signal.waiting():
                await trio.sleep_until(self.progress.deadline)
            await self.progress.store()
        with self.stop_signal.waiting():
            await trio.sleep_until(end)

    async def _give_up(self, policy: OnError | NakAction, given: Any, error: Exception) -> bool:
        events = given if isinstance(given, list) else [given]
        if isinstance(policy, DeadLetter) and len(events) == 1:
            await self.add_dead_letter(events[0], error)
            self._log("made a dead letter of", events[0], error)
            return True
        if isinstance(policy, Stop | None) or len(events) == 1:
            return await super()._give_up(policy, given, error)
        # One event makes the whole batch fail: find it.
        for event in given:
            if not await self.handle([event]):
                return False
            if self.progress.advance(event.checkpoint, 0):
                await self.progress.store()
        return True  # noqa: ASYNC910 - the list is not empty

    async def _park(self, stream: str, event: Event, error: Exception) -> bool:
        # A link cannot be rolled back, and the handler may have failed because another replica has taken over.
        await self.progress.confirm()
        return await super()._park(stream, event, error)


class Delivery:
    """Gives events to the handler one by one, in order, and advances the checkpoint."""

    def __init__(self, handler: CheckpointedHandler) -> None:
        #: The nursery of the tasks that call the handler, unless the listener's own task does.
        self.workers: trio.Nursery | None = None
        #: The first event that is not handled, if events of earlier lists can be left. Any thread may read it.
        self.oldest: Event | None = None
        self.handler = handler
        self._stop_signal = handler.stop_signal
        self._progress = handler.progress
        self._turn_ends = 0.0

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Run the workers, if there are any."""
        yield

    async def deliver(self, events: Sequence[Event]) -> None:  # noqa: ASYNC910 - there is at least one
        """Handle these events. If the stop signal is set, the rest of them is dropped."""
        handle, advance = self.handler.handle, self._progress.advance
        for start in range(0, len(events), ITEMS_PER_TURN):
            for event in events[start : start + ITEMS_PER_TURN]:
                await trio.lowlevel.checkpoint_if_cancelled()
                if self._stop_signal.is_set or not await handle(event):
                    return
                if advance(event.checkpoint):
                    await self._progress.store()
            await self._let_others_run()

    async def finish(self) -> None:
        """Wait for the handlers, after the stop signal was set."""
        await trio.lowlevel.checkpoint()

    def count_unfinished(self) -> int:
        """Return how many events after the checkpoint the handler has been given."""
        return self._progress.waits.count_events()

    def count_handled(self) -> None:
        """Advance the checkpoint past the events that another thread has just handled."""

    def mark(self) -> None:
        """Remember the events delivered so far. Once they are handled, `Progress.waiting` is cancelled."""

    @property
    def is_past_mark(self) -> bool:
        """Whether the events before the last `mark` are handled."""
        return True

    def handles_later_event(self, task: trio.lowlevel.Task, checkpoint: int | Position) -> bool:  # noqa: ARG002
        """Return whether this task's event is after a checkpoint, which other tasks can then reach meanwhile."""
        return False

    async def skip_to(self, position: Position) -> None:
        """Advance the checkpoint to a position: there is nothing to handle before it."""
        self._progress.advance(position, 0)
        await self._progress.store()

    async def _let_others_run(self) -> None:
        """Be a checkpoint. Other tasks run if this one has not waited for a while."""
        if trio.current_time() > self._turn_ends:
            await trio.lowlevel.checkpoint()
            self._turn_ends = trio.current_time() + TURN
        else:
            await trio.lowlevel.checkpoint_if_cancelled()


class BatchDelivery(Delivery):
    """Handles lists of up to `size` events that arrived together, in order."""

    def __init__(self, handler: CheckpointedHandler, size: int) -> None:
        super().__init__(handler)
        self._size = size

    async def deliver(self, events: Sequence[Event]) -> None:  # noqa: ASYNC910 - there is at least one
        for start in range(0, len(events), self._size):
            batch = list(events[start : start + self._size])
            for part in (
                [[event] for event in batch] if self.handler.transient_failures.is_suspect(batch[0]) else [batch]
            ):
                await self._let_others_run()
                if not await self._handle(part):
                    return

    async def _handle(self, batch: list[Event]) -> bool:
        """Handle a batch, and advance the checkpoint. Return False if no later event may be handled."""
        if self._stop_signal.is_set or not await self.handler.handle(batch):
            return False  # noqa: ASYNC910 - `deliver` lets other tasks run
        if self._progress.advance(batch[-1].checkpoint, len(batch)):
            await self._progress.store()
        return True  # noqa: ASYNC910 - as above


class SharedTransactionDelivery(BatchDelivery):
    """Gives `Handlers` one event after another, with one transaction for each batch.

    An event that fails or returns STOP rolls back those before it. They are handled again, and then that event alone.
    """

    def __init__(self, handler: CheckpointedHandler, size: int, in_turn: InTurn) -> None:
        super().__init__(handler, size)
        self._in_turn = in_turn

    async def _handle(self, batch: list[Event]) -> bool:
        parts = [batch]
        while parts and not self._stop_signal.is_set:
            part = parts.pop()
            if len(part) == 1:
                if not await super()._handle(part):
                    return False
            elif await self.handler.try_once(part):
                self._progress.advance(part[-1].checkpoint, len(part))
            elif (failed := self._in_turn.index) is None:
                # The commit has failed, and does not say for which event.
                parts += [[event] for event in reversed(part)]
            else:
                parts += filter(None, [part[failed + 1 :], part[failed : failed + 1], part[:failed]])
        return not parts  # noqa: ASYNC910 - `deliver` lets other tasks run


class SharedCheckpointDelivery(BatchDelivery):
    """Gives `Handlers` one event after another, and stores the checkpoint at most once for each batch."""

    _visit: Visit | None = None

    def count_handled(self) -> None:
        if self._visit is not None:
            self._visit.count()

    async def _handle(self, batch: list[Event]) -> bool:
        caller, is_due, index = find_caller(), False, 0
        while index < len(batch):
            await self._let_others_run()
            first_attempt = None
            if caller is not None and len(batch) - index > 1:
                self._visit = visit = Visit(self.handler, self._progress, batch[index:])
                try:
                    await visit.run(caller)
                finally:
                    self._visit = None
                is_due, index = is_due or visit.is_due, index + visit.handled
                if index == len(batch):
                    break
                first_attempt = None if visit.outcome is None else visit.repeat_outcome
            if first_attempt is None and self._stop_signal.is_set:
                return False
            if not await self.handler.handle(batch[index], first_attempt):
                return False
            is_due, index = self._progress.advance(batch[index].checkpoint), index + 1
        if is_due:
            await self._progress.store()
        return True  # noqa: ASYNC910 - the batch is not empty


def check_event_count(argument: str, value: int) -> int:
    return check_integer(argument, value, 1, wanted="a number of events, 1 or more")
