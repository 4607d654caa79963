"""Calling handlers for events: one by one, in batches, or several at a time."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from math import inf
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.errors import CheckpointError, InvalidArgument, NotMaster
from trio_extreme.listeners.handlers import STOP, InTurn, UnusableHandler, check_awaitable
from trio_extreme.listeners.on_error import OnError, Park, Retry, Stop, decide
from trio_extreme.listeners.parking import parked_link
from trio_extreme.listeners.progress import Progress
from trio_extreme.listeners.setbacks import Setbacks
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.groups import NakAction
from trio_extreme.model.values import ALL, Position, check_integer
from trio_extreme.net.nursery import open_first_error_nursery
from trio_extreme.operations.base import NO_ANSWER
from trio_extreme.reading.readers import ITEMS_PER_TURN, TURN

logger = logging.getLogger("trio_extreme.listeners")

RETRY_DELAY = 1.0
"""Seconds until a server that did not answer is asked again."""

MAX_CONCURRENCY = 10_000

QUEUED_PER_WORKER = 4
"""How many events may wait for each task that handles events."""

_NOT_CALLED = object()


class Brake:
    """Interrupts a listener between two events, or while it only waits. It never interrupts a handler."""

    def __init__(self) -> None:
        self.pulled = False
        #: The listener ends: it handles nothing more, not even events that it has received.
        self.stopped = False
        self._scopes: set[trio.CancelScope] = set()

    def pull(self) -> None:
        """Finish the current event, then pause."""
        self.pulled = True
        for scope in self._scopes:
            scope.cancel()

    def stop(self) -> None:
        """Finish the current event, then end."""
        self.stopped = True
        self.pull()

    @contextmanager
    def waiting(self, deadline: float = inf) -> Iterator[trio.CancelScope]:
        """Cancel the body of this block if the brake is, or was, pulled."""
        with trio.CancelScope(deadline=deadline) as scope:
            self._scopes.add(scope)
            try:
                if self.pulled:
                    scope.cancel()
                yield scope
            finally:
                self._scopes.discard(scope)


@dataclass
class HandlerRunner:
    """Calls a handler, and applies `on_error` if it fails."""

    call: Callable[[Any], Awaitable[object]]
    on_error: OnError
    brake: Brake
    progress: Progress
    append: Callable[[str, NewEvent], Awaitable[object]]
    last_error: Exception | None = None
    errors: int = 0

    def __post_init__(self) -> None:
        self.setbacks = Setbacks(self.progress.name)

    async def handle(self, given: Any) -> bool:  # noqa: ASYNC910 - the delivery lets other tasks run
        """Call the handler. Return False if the event counts as not handled: then no later one may be handled."""
        retries = 0
        while True:
            result: Any = _NOT_CALLED
            try:
                # Not `call_handler`, which would be one more call for each event.
                result = self.call(given)
                outcome = await result
            except DatabaseUnavailable as error:
                self.setbacks.note(given, error)
                raise
            except (CheckpointError, UnusableHandler):
                # The event is not at fault.
                raise
            except Exception as error:  # noqa: BLE001 - it is raised again unless `on_error` says otherwise
                if result is not _NOT_CALLED:
                    check_awaitable(result, self.call)
                self.last_error = error
                self.errors += 1
                event = given[0] if isinstance(given, list) else given
                policy = decide(self.on_error, retries, event, is_of_log=self.progress.stream == ALL)
                if not isinstance(policy, Retry):
                    return await self._give_up(policy, given, error)
            else:
                if outcome is STOP:
                    self.brake.stop()
                return outcome is not STOP  # noqa: ASYNC910 - as above
            await self._wait(policy.delay(retries))
            if self.brake.pulled:
                return False
            retries += 1

    async def try_once(self, batch: list[Event]) -> bool:
        """Call the handler without applying `on_error` or STOP. Return whether the batch was handled."""
        try:
            return await self.call(batch) is not STOP
        except DatabaseUnavailable as error:
            self.setbacks.note(batch, error)
            raise
        except (CheckpointError, UnusableHandler):
            raise
        except Exception as error:  # noqa: BLE001 - the caller handles the event again
            self.last_error = error
            self.errors += 1
            return False  # noqa: ASYNC910 - the delivery lets other tasks run

    def log_further_error(self, error: Exception) -> None:
        """Log an error that came while another one was ending the listener."""
        logger.error("listener %r also failed with %s", self.progress.name, type(error).__name__)

    async def _wait(self, seconds: float) -> None:
        """Wait, unless the brake is pulled, and store the checkpoint if its deadline passes meanwhile."""
        end = trio.current_time() + seconds
        if self.progress.deadline < end:
            with self.brake.waiting():
                await trio.sleep_until(self.progress.deadline)
            await self.progress.store()
        with self.brake.waiting():
            await trio.sleep_until(end)

    async def _give_up(self, policy: OnError | NakAction, given: Any, error: Exception) -> bool:
        """Apply the policy that follows the last retry."""
        if policy is None:
            raise error
        if isinstance(policy, Stop):
            self._log("ends at", given, error)
            self.brake.stop()
            await trio.lowlevel.checkpoint()
            return False
        if isinstance(given, list) and len(given) > 1:
            # One event makes the whole batch fail: find it.
            for event in given:
                if not await self.handle([event]):
                    return False
                if self.progress.advance(event.checkpoint, 0):
                    await self.progress.store()
            return True  # noqa: ASYNC910 - the list is not empty
        event = given[0] if isinstance(given, list) else given
        if isinstance(policy, Park):
            assert policy.stream is not None
            return await self._park(policy.stream, event, error)
        await trio.lowlevel.checkpoint()
        self._log("skipped", event, error)
        return True

    async def _park(self, stream: str, event: Event, error: Exception) -> bool:
        """Append a link to the event. Return False if the brake is pulled while the server cannot be reached."""
        # A link cannot be rolled back, and the handler may have failed because another replica has taken over.
        await self.progress.confirm()
        link = parked_link(self.progress.name, event, error)
        while True:
            try:
                await self.append(stream, link)
            except NotMaster:
                # A connection that stays with a replica would wait for ever.
                raise
            except NO_ANSWER:
                await self._wait(RETRY_DELAY)
            else:
                self._log(f"parked in {stream!r}", event, error)
                return True
            if self.brake.pulled:
                return False

    def _log(self, action: str, given: Any, error: Exception) -> None:
        # The error's text may quote the event's data, so it is not logged. It is in the listener's `status`.
        events = f"{given[0]!r} and {len(given) - 1} more" if isinstance(given, list) else repr(given)
        name = type(error).__name__
        logger.error("listener %r %s %s, whose handler raised %s", self.progress.name, action, events, name)


class Delivery:
    """Gives events to the handler one by one, in order, and advances the checkpoint."""

    def __init__(self, runner: HandlerRunner) -> None:
        #: The nursery of the tasks that call the handler, unless the listener's own task does.
        self.workers: trio.Nursery | None = None
        self._runner = runner
        self._brake = runner.brake
        self._progress = runner.progress
        self._turn_ends = 0.0

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Run the workers, if there are any."""
        yield

    async def deliver(self, events: Sequence[Event]) -> None:  # noqa: ASYNC910 - there is at least one
        """Handle these events. If the brake is pulled, the rest of them is dropped."""
        handle, advance = self._runner.handle, self._progress.advance
        for start in range(0, len(events), ITEMS_PER_TURN):
            for event in events[start : start + ITEMS_PER_TURN]:
                await trio.lowlevel.checkpoint_if_cancelled()
                if self._brake.pulled or not await handle(event):
                    return
                if advance(event.checkpoint):
                    await self._progress.store()
            await self._let_others_run()

    async def finish(self) -> None:
        """Wait until everything that was delivered is handled."""
        await trio.lowlevel.checkpoint()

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

    def __init__(self, runner: HandlerRunner, size: int) -> None:
        super().__init__(runner)
        self._size = size

    async def deliver(self, events: Sequence[Event]) -> None:  # noqa: ASYNC910 - there is at least one
        for start in range(0, len(events), self._size):
            batch = list(events[start : start + self._size])
            for part in [[event] for event in batch] if self._runner.setbacks.is_suspect(batch[0]) else [batch]:
                await self._let_others_run()
                if not await self._handle(part):
                    return

    async def _handle(self, batch: list[Event]) -> bool:
        """Handle a batch, and advance the checkpoint. Return False if no later event may be handled."""
        if self._brake.pulled or not await self._runner.handle(batch):
            return False  # noqa: ASYNC910 - `deliver` lets other tasks run
        if self._progress.advance(batch[-1].checkpoint, len(batch)):
            await self._progress.store()
        return True  # noqa: ASYNC910 - as above


class SharedTransactionDelivery(BatchDelivery):
    """Gives `Handlers` one event after another, with one transaction for each batch.

    An event that fails or returns STOP rolls back those before it. They are handled again, and then that event alone.
    """

    def __init__(self, runner: HandlerRunner, size: int, in_turn: InTurn) -> None:
        super().__init__(runner, size)
        self._in_turn = in_turn

    async def _handle(self, batch: list[Event]) -> bool:
        parts = [batch]
        while parts and not self._brake.pulled:
            part = parts.pop()
            if len(part) == 1:
                if not await super()._handle(part):
                    return False
            elif await self._runner.try_once(part):
                self._progress.advance(part[-1].checkpoint, len(part))
            else:
                failed = self._in_turn.index
                parts += filter(None, [part[failed + 1 :], part[failed : failed + 1], part[:failed]])
        return not parts  # noqa: ASYNC910 - `deliver` lets other tasks run


class SharedCheckpointDelivery(BatchDelivery):
    """Gives `Handlers` one event after another, and stores the checkpoint at most once for each batch."""

    async def _handle(self, batch: list[Event]) -> bool:
        is_due = False
        for event in batch:
            await self._let_others_run()
            if self._brake.pulled or not await self._runner.handle(event):
                return False
            is_due = self._progress.advance(event.checkpoint)
        if is_due:
            await self._progress.store()
        return True  # noqa: ASYNC910 - the batch is not empty


@dataclass(slots=True, eq=False)
class _InFlight:
    """An event that the checkpoint has not passed yet, or, without `event`, a position between events."""

    checkpoint: int | Position
    event: Event | None
    done: bool = False


class ConcurrentDelivery(Delivery):
    """Handles several events at a time in as many tasks. Events with the same key are handled in order.

    The stored checkpoint is the last one before which everything is handled, so a crash can repeat later events that
    were handled too.
    """

    def __init__(self, runner: HandlerRunner, concurrency: int, key: Callable[[Any], Hashable] | None) -> None:
        super().__init__(runner)
        self._concurrency = concurrency
        self._key = key
        self._key_ready = trio.lowlevel.ParkingLot()
        self._event_done = trio.lowlevel.ParkingLot()

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        self._in_flight: deque[_InFlight] = deque()
        # For each key its events, the first of which is next or is being handled. A key is ready until a task takes it.
        self._queues: dict[Hashable, deque[_InFlight]] = {}
        self._ready: deque[Hashable] = deque()
        self._busy = 0
        async with open_first_error_nursery(self._runner.log_further_error) as self.workers:
            self.workers.start_soon(self._progress.store_on_time)
            for _ in range(self._concurrency):
                self.workers.start_soon(self._work)
            yield
            self.workers.cancel_scope.cancel()

    async def deliver(self, events: Sequence[Event]) -> None:
        """Queue these events for the tasks, waiting while the queue is full."""
        await self._let_others_run()
        for event in events:
            while len(self._in_flight) >= self._concurrency * QUEUED_PER_WORKER and not self._brake.pulled:
                await self._event_done.park()
            if self._brake.pulled:
                return
            entry = _InFlight(event.checkpoint, event)
            self._in_flight.append(entry)
            # Without a key function each event has a key of its own.
            key = entry if self._key is None else self._key(event)
            queue = self._queues.setdefault(key, deque())
            queue.append(entry)
            if len(queue) == 1:
                self._set_ready(key)

    def _set_ready(self, key: Hashable) -> None:
        self._ready.append(key)
        self._key_ready.unpark()

    async def finish(self) -> None:
        await trio.lowlevel.checkpoint()
        while self._busy or (self._ready and not self._brake.stopped):
            await self._event_done.park()

    async def skip_to(self, position: Position) -> None:
        """Advance the checkpoint to a position, once the events before it are handled."""
        if self._in_flight:
            # Positions would pile up behind a handler that hangs, and only the last one counts.
            if self._in_flight[-1].event is None:
                self._in_flight.pop()
            self._in_flight.append(_InFlight(position, None, done=True))
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await super().skip_to(position)

    async def _work(self) -> None:
        while True:
            while not self._ready or self._brake.stopped:
                await self._key_ready.park()
            key = self._ready.popleft()
            queue = self._queues[key]
            self._busy += 1
            await self._let_others_run()
            # If the event counts as not handled, its key never becomes ready again.
            if await self._runner.handle(queue[0].event):
                queue.popleft().done = True
                if queue:
                    self._set_ready(key)
                else:
                    del self._queues[key]
                if self._advance_checkpoint():
                    await self._progress.store()
            self._busy -= 1
            self._event_done.unpark_all()

    def _advance_checkpoint(self) -> bool:
        """Move the checkpoint up to the first unfinished event. Return whether it has to be stored."""
        last, events, has_skipped = None, 0, False
        while self._in_flight and self._in_flight[0].done:
            last = self._in_flight.popleft()
            if last.event is None:
                has_skipped = True
            else:
                events += 1
        return last is not None and (self._progress.advance(last.checkpoint, events) or has_skipped)


def make_delivery(
    runner: HandlerRunner,
    batch: int | None,
    concurrency: int,
    key: Callable[[Any], Hashable] | None,
    batches: Callable[[HandlerRunner, int], Delivery],
) -> Delivery:
    """Return the delivery for these options. Raises `InvalidArgument` if they are wrong or exclude each other."""
    if check_event_count("concurrency", concurrency) == 1:
        if key is not None:
            raise InvalidArgument("key= needs concurrency=: one event at a time is always handled in order")
        return Delivery(runner) if batch is None else batches(runner, check_event_count("batch", batch))
    if concurrency > MAX_CONCURRENCY:
        raise InvalidArgument(f"concurrency must be at most {MAX_CONCURRENCY:,}, not {concurrency:,}")
    if batch is not None:
        msg = f"batch={batch} handles events in order, and concurrency={concurrency} does not: choose one of them"
        raise InvalidArgument(msg)
    return ConcurrentDelivery(runner, concurrency, key)


def check_event_count(argument: str, value: int) -> int:
    return check_integer(argument, value, 1, wanted="a number of events, 1 or more")
