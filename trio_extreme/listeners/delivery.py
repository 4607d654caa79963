"""Calling handlers for events: one by one, in batches, or several at a time."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from math import inf
from typing import Any, TypeAlias

import trio

from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.listeners.checkpoints import Checkpoints
from trio_extreme.listeners.handlers import STOP, Handler, Handlers, OnError, Park, Retry, Stop, check_handler
from trio_extreme.listeners.progress import InFlightEvent, InFlightEvents, Progress
from trio_extreme.listeners.sqlite_checkpoints import SqliteCheckpoints
from trio_extreme.model.events import Event
from trio_extreme.model.values import Position
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.reading.readers import ITEMS_PER_TURN, TURN

Call: TypeAlias = Callable[[Any], Awaitable[object]]

logger = logging.getLogger("trio_extreme.listeners")

MAX_CONCURRENCY = 10_000

QUEUED_PER_WORKER = 4
"""How many events may wait for each task that handles events."""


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

    def release(self) -> None:
        """Continue, unless the listener ends."""
        self.pulled = self.stopped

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


class HandlerRunner:
    """Calls a handler, and applies `on_error` if it fails."""

    def __init__(
        self,
        call: Call,
        on_error: OnError,
        brake: Brake,
        progress: Progress,
        park: Callable[[str, Event, Exception], Awaitable[bool]],
    ) -> None:
        self.brake = brake
        self.progress = progress
        self.last_error: Exception | None = None
        self._call = call
        self._retry = on_error if isinstance(on_error, Retry) else None
        self._then = on_error.then if isinstance(on_error, Retry) else on_error
        self._park = park

    async def handle(self, given: Any) -> bool:  # noqa: ASYNC910 - the delivery lets other tasks run
        """Call the handler. Return False if the event counts as not handled: then no later one may be handled."""
        retries = 0
        while True:
            try:
                outcome = await self._call(given)
            except CheckpointError:
                # The store failed, not the handler.
                raise
            except Exception as error:  # noqa: BLE001 - it is raised again unless `on_error` says otherwise
                self.last_error = error
                if self._retry is None or retries >= self._retry.times:
                    return await self._give_up(given, error)
            else:
                if outcome is STOP:
                    self.brake.stop()
                return outcome is not STOP  # noqa: ASYNC910 - as above
            with self.brake.waiting():
                await trio.sleep(self._retry.delay(retries))
            if self.brake.pulled:
                return False
            retries += 1

    async def _give_up(self, given: Any, error: Exception) -> bool:
        """Apply `on_error` after the last retry."""
        if self._then is None:
            raise error
        if isinstance(self._then, Stop):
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
        if isinstance(self._then, Park):
            if not await self._park(self._then.stream, event, error):
                return False
            self._log(f"parked in {self._then.stream!r}", event, error)
        else:
            await trio.lowlevel.checkpoint()
            self._log("skipped", event, error)
        return True

    def _log(self, action: str, given: Any, error: Exception) -> None:
        # The error's text may quote the event's data, so it is not logged. It is in the listener's `status`.
        events = f"{given[0]!r} and {len(given) - 1} more" if isinstance(given, list) else repr(given)
        name = type(error).__name__
        logger.error("listener %r %s %s, whose handler raised %s", self.progress.name, action, events, name)


class Delivery(ABC):
    """Gives events to the handler, and advances the checkpoint."""

    def __init__(self, runner: HandlerRunner) -> None:
        self._runner = runner
        self._brake = runner.brake
        self._progress = runner.progress
        self._turn_ends = 0.0

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Run the tasks that deliver events, if there are any."""
        yield

    @abstractmethod
    async def deliver(self, events: Sequence[Event]) -> None:
        """Handle these events. If the brake is pulled, the rest of them is dropped."""

    async def finish(self) -> None:
        """Wait until everything that was delivered is handled."""
        await trio.lowlevel.checkpoint()

    async def skip_to(self, position: Position) -> None:
        """Advance the checkpoint to a position: there is nothing to handle before it."""
        self._progress.advance(position, 0)
        await self._progress.store()

    @property
    def tasks(self) -> set[trio.lowlevel.Task]:
        """The tasks that handlers run in, apart from the listener's own."""
        return set()

    async def _let_others_run(self) -> None:
        """Be a checkpoint. Other tasks run if this one has not waited for a while."""
        if trio.current_time() > self._turn_ends:
            await trio.lowlevel.checkpoint()
            self._turn_ends = trio.current_time() + TURN
        else:
            await trio.lowlevel.checkpoint_if_cancelled()


class OneByOne(Delivery):
    """Handles one event after another, in order."""

    async def deliver(self, events: Sequence[Event]) -> None:  # noqa: ASYNC910 - there is at least one
        """Handle these events."""
        handle, advance = self._runner.handle, self._progress.advance
        for start in range(0, len(events), ITEMS_PER_TURN):
            for event in events[start : start + ITEMS_PER_TURN]:
                await trio.lowlevel.checkpoint_if_cancelled()
                if self._brake.pulled or not await handle(event):
                    return
                if advance(event.checkpoint):
                    await self._progress.store()
            await self._let_others_run()


class InBatches(Delivery):
    """Handles lists of up to `size` events that arrived together, in order."""

    def __init__(self, runner: HandlerRunner, size: int) -> None:
        super().__init__(runner)
        self._size = size

    async def deliver(self, events: Sequence[Event]) -> None:  # noqa: ASYNC910 - there is at least one
        """Handle these events."""
        for start in range(0, len(events), self._size):
            await self._let_others_run()
            batch = list(events[start : start + self._size])
            if self._brake.pulled or not await self._runner.handle(batch):
                return
            if self._progress.advance(batch[-1].checkpoint, len(batch)):
                await self._progress.store()


class ByKey(Delivery):
    """Handles several events at a time in as many tasks. Events with the same key are handled in order.

    The stored checkpoint is the last one before which everything is handled, so a crash can repeat later events that
    were handled too.
    """

    def __init__(self, runner: HandlerRunner, workers: int, key: Callable[[Any], Hashable] | None) -> None:
        super().__init__(runner)
        self._workers = workers
        self._key = key
        self._tasks: set[trio.lowlevel.Task] = set()
        self._clear()

    def _clear(self) -> None:
        self._in_flight = InFlightEvents()
        # For each key its events, the first of which is next or is being handled. A key is ready until a task takes it.
        self._queues: dict[Hashable, deque[tuple[Event, InFlightEvent]]] = {}
        self._ready: deque[Hashable] = deque()
        self._busy = 0
        self._key_ready = trio.lowlevel.ParkingLot()
        self._event_done = trio.lowlevel.ParkingLot()

    @property
    def tasks(self) -> set[trio.lowlevel.Task]:
        """The tasks that handlers run in."""
        return self._tasks

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Run the tasks."""
        self._clear()
        async with open_plain_nursery() as nursery:
            for _ in range(self._workers):
                nursery.start_soon(self._work)
            yield
            nursery.cancel_scope.cancel()

    async def deliver(self, events: Sequence[Event]) -> None:
        """Queue these events for the tasks, waiting while the queue is full."""
        await self._let_others_run()
        for event in events:
            while len(self._in_flight) >= self._workers * QUEUED_PER_WORKER and not self._brake.pulled:
                await self._event_done.park()
            if self._brake.pulled:
                return
            entry = self._in_flight.enter(event.checkpoint)
            # Without a key function each event has a key of its own.
            key = entry if self._key is None else self._key(event)
            queue = self._queues.setdefault(key, deque())
            queue.append((event, entry))
            if len(queue) == 1:
                self._set_ready(key)

    def _set_ready(self, key: Hashable) -> None:
        self._ready.append(key)
        self._key_ready.unpark()

    async def finish(self) -> None:
        """Wait until no task has anything left to do."""
        await trio.lowlevel.checkpoint()
        while self._busy or (self._ready and not self._brake.stopped):
            await self._event_done.park()

    async def skip_to(self, position: Position) -> None:
        """Advance the checkpoint to a position, once the events before it are handled."""
        if self._in_flight.finish(self._in_flight.enter(position, events=0)) is not None:
            await super().skip_to(position)
        else:
            await trio.lowlevel.checkpoint_if_cancelled()

    async def _work(self) -> None:
        self._tasks.add(trio.lowlevel.current_task())
        try:
            while True:
                while not self._ready or self._brake.stopped:
                    await self._key_ready.park()
                key = self._ready.popleft()
                self._busy += 1
                await self._let_others_run()
                await self._handle_next(key)
                self._busy -= 1
                self._event_done.unpark_all()
        finally:
            self._tasks.discard(trio.lowlevel.current_task())

    async def _handle_next(self, key: Hashable) -> None:
        """Handle the next event of a key. If it counts as not handled, no task handles events of this key any more."""
        queue = self._queues[key]
        event, entry = queue[0]
        if not await self._runner.handle(event):
            return  # noqa: ASYNC910 - the caller lets other tasks run
        queue.popleft()
        if queue:
            self._set_ready(key)
        else:
            del self._queues[key]
        checkpoint = self._in_flight.finish(entry)
        if checkpoint is not None and self._progress.advance(*checkpoint):
            await self._progress.store()
        else:
            await trio.lowlevel.checkpoint_if_cancelled()


def delivery_of(
    runner: HandlerRunner, batch: int | None, concurrency: int, key: Callable[[Any], Hashable] | None
) -> Delivery:
    """Return the delivery that these options of a listener ask for."""
    if concurrency > 1:
        return ByKey(runner, concurrency, key)
    return OneByOne(runner) if batch is None else InBatches(runner, batch)


def check_options(
    checkpoints: Checkpoints,
    handle: Handler,
    *,
    batch: int | None,
    concurrency: int,
    key: Callable[[Any], Hashable] | None,
    events: int,
    seconds: float,
) -> None:
    """Raise `InvalidArgument` for options of a listener that are wrong, or exclude each other."""
    for argument, value in (("batch", batch), ("concurrency", concurrency), ("checkpoint_events", events)):
        if value is not None and (not isinstance(value, int) or isinstance(value, bool) or value < 1):
            raise InvalidArgument(f"{argument} must be a number of events, 1 or more, not {value!r}")
    if not seconds > 0:
        raise InvalidArgument(f"checkpoint_seconds must be more than 0, not {seconds!r}")
    check_handler(handle)
    problem = None
    if isinstance(checkpoints, SqliteCheckpoints) and (concurrency, events, seconds) != (1, 1, inf):
        problem = (
            "SqliteCheckpoints commits each event with its checkpoint, in order: leave out concurrency=, "
            "checkpoint_events= and checkpoint_seconds=; batch= is faster"
        )
    elif concurrency > MAX_CONCURRENCY:
        problem = f"concurrency must be at most {MAX_CONCURRENCY:,}, not {concurrency:,}"
    elif concurrency > 1 and batch is not None:
        problem = f"batch={batch} handles events in order, and concurrency={concurrency} does not: choose one of them"
    elif concurrency == 1 and key is not None:
        problem = "key= needs concurrency=: one event at a time is always handled in order"
    elif batch is not None and isinstance(handle, Handlers):
        problem = "batch= gives the handler lists, and Handlers takes single events: pass a coroutine function"
    if problem is not None:
        raise InvalidArgument(problem)
