"""`Listener.catch_up`: wait for the events that exist, so that a replica serves no half-built read model.

Rule 1: the number of passes is fixed, so the wait ends however fast events are written.
Rule 2: `reached` runs in the caller's task, because it must recognize a caller that would wait for itself.
Rule 3: a checkpoint of another log seems to have reached any end. It is checked before the wait, because the replica
that would end the wait may have stopped for the same reason.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.errors import CheckpointBeyondEnd, CheckpointError
from trio_extreme.listeners.failures.retry_logging import Outage
from trio_extreme.listeners.progress import is_before
from trio_extreme.listeners.runners.runner import DATABASE_DELAY, Runner
from trio_extreme.listeners.sources.other_logs import REMEDY, OtherLogCheck, furthest_of, needs_read
from trio_extreme.listeners.waiting.stalls import Waits
from trio_extreme.model.values import Position
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.reading.leaders_end import PastEnd

logger = logging.getLogger("trio_extreme.listeners")

_PASSES = 2
"""The first pass can take hours. The second covers the events that were appended meanwhile."""

_LOG_INTERVAL = 10.0


class CheckpointCheck:
    """Applies `on_ahead` to the stored checkpoints of one listener, whichever replica has stored them."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._who = f"catch_up() of {runner.waits.who}"
        # Callers take turns, because each load can open a connection.
        self._turn = trio.Lock()
        # The server that has accepted a read at the checkpoint.
        self._accepted_by: int | None = None
        self._has_warned = False

    async def apply(self, end: int | Position) -> None:
        """Raise `CheckpointError`, or warn, if a checkpoint belongs to another log than the one with this end."""
        runner = self._runner
        await runner.allow_time_to_start()
        async with self._turn:
            stored = runner.known_checkpoints() if runner.has_run else await self._load()
            error = await self._find_error(stored, end)
            # A rebuild may have reset the checkpoints, for example while the check waited for a leader.
            if error is not None and list(loaded := await self._load()) != list(stored):
                error = await self._find_error(loaded, end)
            if error is not None and runner.source.raises_if_ahead:
                raise error
            if error is not None and not self._has_warned:
                text = f"{error}. {REMEDY}" if isinstance(error, CheckpointBeyondEnd) else error
                logger.warning("%s. To let catch_up() fail instead, pass on_ahead='raise' to the listener", text)
            self._has_warned = error is not None

    async def _load(self) -> Sequence[Any]:
        outage = Outage(self._who, "its database")
        waits = Waits(self._who)
        async with waits.watched():
            while True:
                try:
                    with waits.of("its store to load the checkpoint"):
                        return await self._runner.load_checkpoints()
                except DatabaseUnavailable as error:
                    outage.note(error)
                await trio.sleep(DATABASE_DELAY)

    async def _find_error(self, stored: Sequence[Any], end: int | Position) -> CheckpointError | None:
        source = self._runner.source
        furthest = furthest_of(source, stored)
        if furthest is None:
            return None
        is_accepted = source.server == self._accepted_by or self._runner.restores.has_checked
        reads_log = needs_read(source, stored) and not is_accepted
        check = OtherLogCheck(source, self._who, furthest, compares_end=is_before(end, furthest), reads_log=reads_log)
        finding = await check.find()
        if reads_log and finding is None and check.is_complete:
            self._accepted_by = check.server
        return finding.error(self._who) if isinstance(finding, PastEnd) else finding


async def wait_for_existing_events(
    runner: Runner, check: CheckpointCheck, reached: Callable[[int | Position], Awaitable[None]]
) -> None:
    """Wait until the listener has reached the end of its source, and log its progress meanwhile."""
    began = trio.current_time()
    end: int | Position | None = None

    async def log_progress() -> None:
        while True:
            await trio.sleep(_LOG_INTERVAL)
            # Until the end is known, `find_end` logs that it waits for the server.
            if end is not None:
                waited = trio.current_time() - began
                logger.info("catch_up() has waited %.0f s for %s; the end is %s", waited, runner._describe_place(), end)

    async with open_plain_nursery() as nursery:
        nursery.start_soon(log_progress)
        server = None
        for _ in range(_PASSES):
            end = await runner.source.find_end(f"catch_up() of {runner.waits.who}")
            # A listener that has just started may load its checkpoint only during the first pass.
            if runner.has_run or server != runner.source.server:
                server = runner.source.server
                await check.apply(end)
            await reached(end)
        nursery.cancel_scope.cancel()
