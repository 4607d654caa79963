"""The runner of a listener with partitions. Its methods act on all partitions, whichever replica owns them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.errors import DropReason, SubscriptionDropped
from trio_extreme.listeners.control import Control
from trio_extreme.listeners.handlers import Handler, call_handler
from trio_extreme.listeners.partitions.options import Options
from trio_extreme.listeners.partitions.replica import Replica
from trio_extreme.listeners.partitions.rows import load_rows, replace_rows
from trio_extreme.listeners.partitions.worker import PartitionRow
from trio_extreme.listeners.runner import Replay, Runner, poll
from trio_extreme.listeners.stalls import Waits
from trio_extreme.listeners.status import ListenerState, ListenerStatus
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.events import Event
from trio_extreme.model.values import Position

_HALT = "the partitions of all replicas to finish their transactions"


class PartitionedRunner(Runner):
    """Runs a listener with partitions."""

    def __init__(self, options: Options, control: Control) -> None:
        super().__init__(options.source, control, Waits(f"listener {options.name!r}"))
        self._options = options
        self._replica = Replica(options, control, self.waits)
        self._view = self._replica.view
        self._watch_lag = self._view.watch_lag

    @property
    def status(self) -> ListenerStatus:
        return self._view.status

    def runs_handlers(self, task: trio.lowlevel.Task) -> bool:
        return any(worker.task is task for worker in self._view.workers.values())

    def _begin(self) -> None:
        self._view.watch.has_ended, self.control.state, self._replica.is_stopping = False, ListenerState.WAITING, False

    async def _connect_and_work(self) -> None:
        opening = self._options.open_session()
        async with self.waits.around(opening, "its store to connect", "its store to disconnect") as session:
            await self._replica.work(session)

    def _go_offline(self, error: DatabaseUnavailable) -> bool:
        had_worked, self._view.last_error = self.control.state is not ListenerState.OFFLINE, error
        self._replica.set_state(ListenerState.OFFLINE)
        return had_worked

    def _end(self) -> None:
        self._view.watch.end()
        self._replica.set_state(ListenerState.STOPPED)

    # --- pause, patch and rebuild

    async def _until_halted(self, is_needed: Callable[[], bool]) -> None:
        replica = self._replica
        replica.wake()
        await trio.lowlevel.checkpoint()
        with self.waits.of(_HALT):
            while is_needed() and not replica.is_quiet:
                await replica.changed.park()
            if replica.is_quiet:
                # The last load may be older than another replica's last commit.
                await self._view.watch.look()

    def _prepare_patch(self, handle: Handler) -> Replay | None:
        options, stored = self._options, self._view.watch.latest
        if stored is None:
            return None
        if not stored.layout.suits(options.key_version):
            raise trio.BusyResourceError(f"{self.waits.who} is waiting; patch a replica with the former key")
        partition_of = options.router(stored.layout)
        progresses: dict[int, TransactionalProgress] = {}

        async def handle_again(event: Event) -> object:
            number = partition_of(event)
            if number not in progresses:
                row = PartitionRow(options, stored.layout, number, self._view.watch, self._replica.pool)
                progresses[number] = row.new_progress()
                await progresses[number].load(None)
            # A partition that is behind has not handled it for the first time.
            is_handled = event.checkpoint <= stored.checkpoints[number]
            return await progresses[number].handle_again(handle, event) if is_handled else None

        return handle_again, max(stored.checkpoints)

    async def _reset(self, clear: Callable[[Any], Awaitable[object]]) -> None:
        options = self._options
        async with options.open_session() as session, session.open_transaction(None) as db:
            # First, so that each partition's transaction either has ended or has to wait.
            await replace_rows(session, options.rows_at(self.source.rebuilt))
            await call_handler(clear, db, argument="clear")

    # --- reached

    def _describe_place(self) -> str:
        return f"{self.waits.who}, whose slowest partition is at {self.status.place}"

    @asynccontextmanager
    async def _watching_store(self) -> AsyncIterator[Callable[..., Awaitable[bool]]]:
        async def is_reached(checkpoint: int | Position, *, asks_server: bool) -> bool:
            stored = await load_rows(session, self.source.stream, self._options.where)
            return await self._view.has_reached(stored, checkpoint, asks_server=asks_server)

        async with self._options.open_session() as session:
            yield is_reached

    async def is_reached(self, checkpoint: int | Position) -> bool:
        if self.has_run:
            return await self._view.has_reached(await self._view.watch.look(), checkpoint, asks_server=True)
        async with self._watching_store() as is_reached:
            return await is_reached(checkpoint, asks_server=True)

    async def _until_reached(self, checkpoint: int | Position) -> None:
        view = self._view

        async def is_reached(*, asks_server: bool) -> bool:
            stored = await view.watch.look()
            return not view.watch.has_ended and await view.has_reached(stored, checkpoint, asks_server=asks_server)

        has_ended = not await poll(is_reached, lambda: view.watch.has_ended)
        if has_ended and not await view.has_reached(view.last_known, checkpoint, asks_server=False):
            raise SubscriptionDropped(f"{self.waits.who} ended before it had handled {checkpoint}", DropReason.LEFT)
