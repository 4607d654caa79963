"""The interface to which `Listener` delegates, and what listeners with and without partitions do alike."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, TypeAlias

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.errors import DropReason, SubscriptionDropped
from trio_extreme.listeners.control import Control
from trio_extreme.listeners.handlers import Handler
from trio_extreme.listeners.retry_logging import Outage, log_further_error
from trio_extreme.listeners.source import Source
from trio_extreme.listeners.stalls import Waits
from trio_extreme.listeners.status import ListenerState, ListenerStatus
from trio_extreme.model.events import Event
from trio_extreme.model.values import Position
from trio_extreme.net.nursery import open_first_error_nursery

DATABASE_DELAY = 0.5
"""Seconds between two attempts to reach a database."""

SEARCH_DELAY = 0.25
"""Seconds after which `reached` asks the server whether any event is left to wait for, and asks again."""

Replay: TypeAlias = tuple[Callable[[Event], Awaitable[object]], int | Position | None]
"""The function that handles an event of a patch, and the checkpoint of the last such event."""


class Runner(ABC):
    """Does the work of a `Listener`, after that has checked the arguments and the caller."""

    #: Keeps the lag in `status` up to date, for ever.
    _watch_lag: Callable[[], Awaitable[None]]

    def __init__(self, source: Source, control: Control, waits: Waits) -> None:
        self.source = source
        self.control = control
        self.waits = waits
        self.has_run = False

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Work until the listener ends. After the database was lost, start again from the stored checkpoint."""
        self.control.task_status, self.has_run = task_status, True
        outage, log_further = Outage(self.waits.who, "its database"), partial(log_further_error, self.waits.who)
        self._begin()
        try:
            async with self.waits.watched(), open_first_error_nursery(log_further) as nursery:
                nursery.start_soon(self._watch_lag)
                while True:
                    try:
                        await self._connect_and_work()
                        break
                    except DatabaseUnavailable as error:
                        outage.note(error, is_new=self._go_offline(error))
                    await trio.sleep(DATABASE_DELAY)
                nursery.cancel_scope.cancel()
        finally:
            self._end()

    async def pause(self) -> int | Position | None:
        self.control.pause()
        await self._until_halted(lambda: self.control.is_paused and self.control.state is not ListenerState.STOPPED)
        return self.status.place

    async def patch(self, handle: Handler, first: int | Position) -> int | Position | None:
        if self.control.state is ListenerState.WAITING and not self.control.is_working:
            raise trio.BusyResourceError(f"{self.waits.who} is waiting; patch the replica that works")
        with self.control.patching():
            await self._until_halted(lambda: self.control.is_working)
            if self.control.is_working and (replay := self._prepare_patch(handle)) is not None:
                await self._replay(*replay, first)
                return self.status.place
        # If one scope has cancelled both the listener and this task, that is no error.
        await trio.lowlevel.checkpoint_if_cancelled()
        raise SubscriptionDropped(f"{self.waits.who} ended before its patch was done", DropReason.LEFT)

    async def _replay(self, handle: Callable[[Event], Awaitable[object]], last: Any, first: int | Position) -> None:
        awaited = "the server to send the first events of its patch"

        async def handle_again(event: Event) -> object:
            nonlocal awaited
            awaited = f"the handler of its patch, at {event!r}"
            outcome = await handle(event)
            awaited = f"the server to send the events of its patch after {event!r}"
            return outcome

        if last is not None:
            with self.waits.probing(lambda: awaited):
                await self.source.replay(handle_again, first, last)

    async def rebuild(self, clear: Callable[[Any], Awaitable[object]]) -> None:
        with self.control.intervening("rebuilt"):
            await self.control.until_idle()
            async with self.waits.watched():
                with self.waits.of("rebuild(): its function clear, or a lock that its transaction needs"):
                    await self._reset(clear)

    async def reached(self, checkpoint: int | Position) -> None:
        """Wait until everything up to a checkpoint is handled. A listener that was never started asks its store."""
        # Not the listener's own waits: it may not run, and it is the caller that is stalled.
        waits, outage = Waits(f"reached({checkpoint})"), Outage(f"reached() of {self.waits.who}", "its database")
        async with waits.watched():
            with waits.probing(self._describe_place):
                while not self.has_run:
                    try:
                        async with self._watching_store() as is_reached:
                            if await poll(partial(is_reached, checkpoint), lambda: self.has_run):
                                return
                    except DatabaseUnavailable as error:
                        outage.note(error)
                        await trio.sleep(DATABASE_DELAY)
                await self._until_reached(checkpoint)

    # --- the differences

    @abstractmethod
    def _describe_place(self) -> str:
        """Return what `reached` waits for."""

    @abstractmethod
    def _watching_store(self) -> AbstractAsyncContextManager[Callable[..., Awaitable[bool]]]:
        """Connect, and yield `is_reached(checkpoint, asks_server=…)`, which goes by the stored checkpoint."""

    @abstractmethod
    async def is_reached(self, checkpoint: int | Position) -> bool:
        """Return whether nothing is left to handle up to a checkpoint, as far as can be known."""

    @abstractmethod
    async def _until_reached(self, checkpoint: int | Position) -> None:
        """Wait for a checkpoint, once it has been started. Raises `SubscriptionDropped` if it ends before."""

    @property
    @abstractmethod
    def status(self) -> ListenerStatus: ...

    @abstractmethod
    def runs_handlers(self, task: trio.lowlevel.Task) -> bool:
        """Return whether a task calls the handler."""

    def holds_up(self, task: trio.lowlevel.Task, checkpoint: int | Position) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether the listener cannot get to a checkpoint while this task waits."""
        return self.runs_handlers(task) or task is self.control.intervener

    @abstractmethod
    def _begin(self) -> None: ...

    @abstractmethod
    async def _connect_and_work(self) -> None:
        """Work until the listener ends. Raises `DatabaseUnavailable`."""

    @abstractmethod
    def _go_offline(self, error: DatabaseUnavailable) -> bool:
        """Note that the database is lost. Return whether it had worked since the last time."""

    @abstractmethod
    def _end(self) -> None: ...

    async def _until_halted(self, is_needed: Callable[[], bool]) -> None:  # noqa: ARG002 - for subclasses
        """Wait until no handler runs, or the pause or the patch that needs this is over."""
        await self.control.until_idle()

    @abstractmethod
    def _prepare_patch(self, handle: Handler) -> Replay | None: ...

    @abstractmethod
    async def _reset(self, clear: Callable[[Any], Awaitable[object]]) -> None:
        """Call `clear(db)`, and store the checkpoint before `start`, in one transaction."""


async def poll(is_reached: Callable[..., Awaitable[bool]], is_over: Callable[[], bool]) -> bool:
    """Return True once `is_reached(asks_server=…)` does, or False once `is_over()` is true."""
    began = trio.current_time()
    search_at = began + SEARCH_DELAY
    while not is_over():
        now = trio.current_time()
        if await is_reached(asks_server=now >= search_at):
            return True
        if now >= search_at:
            search_at = trio.current_time() + SEARCH_DELAY
        # A long wait needs no quick answer.
        await trio.sleep(min(max(0.01, (now - began) / 10), SEARCH_DELAY))
    return False
