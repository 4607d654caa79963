"""Calling handlers for events: one by one, or in batches."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from math import inf
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.errors import CheckpointError, NotMaster
from trio_extreme.listeners.failures import Outage, Retries
from trio_extreme.listeners.handlers import STOP, InTurn, UnusableHandler, check_awaitable
from trio_extreme.listeners.on_error import OnError, Park, Retry, Stop, decide
from trio_extreme.listeners.parking import parked_link
from trio_extreme.listeners.progress import Progress
from trio_extreme.listeners.setbacks import Setbacks
from trio_extreme.listeners.stalls import describe
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.groups import NakAction
from trio_extreme.model.values import ALL, Position, check_integer
from trio_extreme.operations.base import NO_ANSWER
from trio_extreme.reading.readers import ITEMS_PER_TURN, TURN

logger = logging.getLogger("trio_extreme.listeners")

RETRY_DELAY = 1.0
"""Seconds until a server that did not answer is asked again."""

MAX_CONCURRENCY = 10_000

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
        #: The `id` of each event or list whose handler has failed and is being retried.
        self.retried: set[int] = set()
        self._retries = Retries(self.progress.waits)

    async def handle(self, given: Any) -> bool:  # noqa: ASYNC910, C901 - the delivery lets other tasks run; calls cost
        """Call the handler. Return False if the event counts as not handled: then no later one may be handled."""
        # Not `waits.of` or `call_handler`, which would be more calls for each event.
        waits, wait = self.progress.waits, object()
        waits.open[wait] = self.progress.handling, given
        if waits.is_asleep:
            waits.wake()
        retries = 0
        try:
            while True:
                result: Any = _NOT_CALLED
                try:
                    result = self.call(given)
                    outcome = await result
                except DatabaseUnavailable as error:
                    self.setbacks.note(given, error)
                    raise
                except (CheckpointError, UnusableHandler):
                    # The event is not at fault.
                    raise
                except Exception as error:  # noqa: BLE001 - it is raised again unless `on_error` says otherwise
                    failure, policy = error, self._note_failure(given, result, error, retries)
                    if not isinstance(policy, Retry):
                        break
                    self._retries.note(wait, error, retries)
                    self.retried.add(id(given))
                else:
                    if outcome is STOP:
                        self.brake.stop()
                    return outcome is not STOP  # noqa: ASYNC910 - as above
                await self._wait(policy.delay(retries))
                if self.brake.pulled:
                    return False
                retries += 1
        finally:
            del waits.open[wait]
            if self.retried:
                self.retried.discard(id(given))
        return await self._give_up(policy, given, failure)

    async def try_once(self, batch: list[Event]) -> bool:
        """Call the handler without applying `on_error` or STOP. Return whether the batch was handled."""
        try:
            with self.progress.waits.of(self.progress.handling, batch):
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

    def _note_failure(self, given: Any, result: object, error: Exception, retries: int) -> OnError | NakAction:
        """Count a failure of the handler, and return the policy for it. `result` is what the call returned."""
        if result is not _NOT_CALLED:
            check_awaitable(result, self.call)
        self.last_error = error
        self.errors += 1
        event = given[0] if isinstance(given, list) else given
        return decide(self.on_error, retries, event, is_of_log=self.progress.stream == ALL)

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
        outage = Outage(self.progress.waits.who, f"the server to park {event!r}")
        while True:
            try:
                await self.append(stream, link)
            except NotMaster:
                # A connection that stays with a replica would wait for ever.
                raise
            except NO_ANSWER as cause:
                outage.note(cause)
                await self._wait(RETRY_DELAY)
            else:
                self._log(f"parked in {stream!r}", event, error)
                return True
            if self.brake.pulled:
                return False

    def _log(self, action: str, given: Any, error: Exception) -> None:
        # The error's text may quote the event's data, so it is not logged. It is in the listener's `status`.
        events = describe(given)
        name = type(error).__name__
        logger.error("listener %r %s %s, whose handler raised %s", self.progress.name, action, events, name)


class Delivery:
    """Gives events to the handler one by one, in order, and advances the checkpoint."""

    def __init__(self, runner: HandlerRunner) -> None:
        #: The nursery of the tasks that call the handler, unless the listener's own task does.
        self.workers: trio.Nursery | None = None
        #: The first event that is not handled, if events of earlier lists can be left. Any thread may read it.
        self.oldest: Event | None = None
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
        """Wait for the handlers, after the brake was pulled."""
        await trio.lowlevel.checkpoint()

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


def check_event_count(argument: str, value: int) -> int:
    return check_integer(argument, value, 1, wanted="a number of events, 1 or more")
