"""The methods of a listener with partitions. Each acts on all partitions, whichever replica owns them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.texts import BEFORE_FIRST
from trio_extreme.errors import DropReason, SubscriptionDropped
from trio_extreme.listeners.calling import call_handler
from trio_extreme.listeners.control import Control
from trio_extreme.listeners.failures import Outage
from trio_extreme.listeners.handlers import Handler
from trio_extreme.listeners.partitions.layouts import Stored
from trio_extreme.listeners.partitions.options import Options
from trio_extreme.listeners.partitions.replica import Replica
from trio_extreme.listeners.partitions.rows import load_rows, replace_rows
from trio_extreme.listeners.partitions.worker import PartitionRow
from trio_extreme.listeners.stalls import Waits
from trio_extreme.listeners.status import ListenerState, ListenerStatus
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.events import Event
from trio_extreme.model.values import Position

_Look = Callable[[], Awaitable[Stored | None]]

_SEARCH_DELAY = 0.25
"""Seconds after which `reached` asks the server whether any event is left to wait for, and asks again."""

_DATABASE_DELAY = 0.5

_HALT = "the partitions of all replicas to finish their transactions"


class PartitionedListener:
    """Does the work of a `Listener` that has partitions, after that has checked the arguments and the caller."""

    def __init__(self, options: Options, control: Control) -> None:
        self._options = options
        self._control = control
        self._replica = Replica(options, control)
        self._view = self._replica.view

    @property
    def status(self) -> ListenerStatus:
        return self._view.status

    def runs_handlers(self, task: trio.lowlevel.Task) -> bool:
        return any(worker.task is task for worker in self._view.workers.values())

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        await self._replica.run(task_status)

    async def pause(self) -> int | Position | None:
        self._control.pause()
        await self._until_quiet(lambda: self._control.is_paused and self._view.state is not ListenerState.STOPPED)
        place: int | Position | None = self._view.place
        return place

    def resume(self) -> None:
        self._control.resume()
        self._replica.wake()

    async def _until_quiet(self, is_needed: Callable[[], bool]) -> None:
        replica = self._replica
        replica.wake()
        await trio.lowlevel.checkpoint()
        with replica.waits.of(_HALT):
            while is_needed() and not replica.is_quiet:
                await replica.changed.park()
            if replica.is_quiet:
                # The last load may be older than another replica's last commit.
                await self._view.watch.look()

    async def patch(self, handle: Handler, first: int | Position) -> int | Position | None:
        control, name = self._control, self._options.name
        if self._view.state is ListenerState.WAITING and not control.is_working:
            raise trio.BusyResourceError(f"listener {name!r} is waiting; patch the replica that works")
        try:
            with control.patching():
                await self._until_quiet(lambda: control.is_working)
                if control.is_working and (stored := self._view.watch.latest) is not None:
                    await self._handle_again(handle, first, stored)
                    place: int | Position | None = self._view.place
                    return place
        finally:
            self._replica.wake()
        # If one scope has cancelled both the listener and this task, that is no error.
        await trio.lowlevel.checkpoint_if_cancelled()
        raise SubscriptionDropped(f"listener {name!r} ended before its patch was done", DropReason.LEFT)

    async def _handle_again(self, handle: Handler, first: int | Position, stored: Stored) -> None:
        options, replica = self._options, self._replica
        if not stored.layout.suits(options.key_version):
            raise trio.BusyResourceError(f"listener {options.name!r} is waiting; patch a replica with the former key")
        partition_of = options.router(stored.layout)
        progresses: dict[int, TransactionalProgress] = {}
        awaited = "the server to send the first events of its patch"

        async def handle_again(event: Event) -> object:
            nonlocal awaited
            number, outcome = partition_of(event), None
            awaited = f"the handler of its patch, at {event!r}"
            if number not in progresses:
                row = PartitionRow(options, stored.layout, number, self._view.watch, replica.pool)
                progresses[number] = row.new_progress()
                await progresses[number].load(None)
            # A partition that is behind has not handled it for the first time.
            if event.checkpoint <= stored.checkpoints[number]:
                outcome = await progresses[number].handle_again(handle, event)
            awaited = f"the server to send the events of its patch after {event!r}"
            return outcome

        with replica.waits.probing(lambda: awaited):
            await options.source.replay(handle_again, first, max(stored.checkpoints))

    async def rebuild(self, clear: Callable[[Any], Awaitable[object]]) -> None:
        options, waits = self._options, self._replica.waits
        with self._control.intervening("rebuilt"):
            async with waits.watched():
                with waits.of("rebuild(): its function clear, or a lock that its transaction needs"):
                    async with options.open_session() as session, session.open_transaction(None) as db:
                        # First, so that each partition's transaction either has ended or has to wait.
                        await replace_rows(session, options.rows_at(options.source.rebuilt))
                        await call_handler(clear, db, argument="clear")
        self._replica.wake()

    async def is_reached(self, checkpoint: int | Position) -> bool:
        async with self._looking() as look:
            return await self._is_reached(await look(), checkpoint, asks_server=True)

    async def wait_until_reached(self, checkpoint: int | Position) -> None:
        # Not the listener's own waits: it may not run, and it is the caller that stands still.
        waits, who = Waits(f"reached({checkpoint})"), self._replica.waits.who
        outage = Outage(f"reached() of {who}", "its database")
        async with waits.watched():
            with waits.probing(lambda: f"{who}, whose slowest partition is at {self._view.place}"):
                while True:
                    try:
                        async with self._looking() as look:
                            if await self._poll(look, checkpoint):
                                return
                    except DatabaseUnavailable as error:
                        outage.note(error)
                    await trio.sleep(0 if self._replica.has_run else _DATABASE_DELAY)

    async def _poll(self, look: _Look, checkpoint: int | Position) -> bool:
        """Return True once a checkpoint is reached, or False if the listener is started before."""
        began, had_run = trio.current_time(), self._replica.has_run
        search_at = began + _SEARCH_DELAY
        while self._replica.has_run == had_run:
            stored = await look()
            has_ended, now = self._view.watch.has_ended, trio.current_time()
            if has_ended:
                if await self._is_reached(self._view.last_known, checkpoint, asks_server=False):
                    return True
                msg = f"listener {self._options.name!r} ended before it had handled {checkpoint}"
                raise SubscriptionDropped(msg, DropReason.LEFT)
            if await self._is_reached(stored, checkpoint, asks_server=now >= search_at):
                return True
            if now >= search_at:
                search_at = trio.current_time() + _SEARCH_DELAY
            # A long wait needs no quick answer.
            await trio.sleep(min((now - began) / 10, _SEARCH_DELAY))
        return False

    async def _is_reached(self, stored: Stored | None, checkpoint: int | Position, *, asks_server: bool) -> bool:
        if stored is None:
            return checkpoint == BEFORE_FIRST
        return await self._view.has_reached(stored, checkpoint, asks_server=asks_server)

    @asynccontextmanager
    async def _looking(self) -> AsyncIterator[_Look]:
        """Yield a function that loads the rows: on a connection of its own, if the listener was never started."""
        options = self._options
        if self._replica.has_run:
            yield self._view.watch.look
            return
        async with options.open_session() as session:
            yield partial(load_rows, session, options.source.stream, options.where)
