"""Checks the stored checkpoints for `catch_up` and `reached`. One of another log seems to have reached anything.

The listener's own `Guard` is not enough: it may be paused or on standby, or only another process may run it.
"""

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.event_refs import Known
from trio_extreme.errors import CheckpointBeyondEnd
from trio_extreme.listeners.failures.retry_logging import Outage
from trio_extreme.listeners.progress import is_before
from trio_extreme.listeners.runners.runner import DATABASE_DELAY, Runner
from trio_extreme.listeners.sources.restores import raise_or_wait
from trio_extreme.listeners.waiting.stalls import Waits
from trio_extreme.model.values import Position
from trio_extreme.reading.same_log import CheckpointMismatch, CheckpointOfOtherLog


class CheckpointCheck:
    """Applies `on_ahead` to the stored checkpoints of one listener, whichever replica has stored them."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._who = runner.waits.who
        # Callers take turns, because each load can open a connection.
        self._turn = trio.Lock()

    @property
    def is_due(self) -> bool:
        """True if the connection has a server that the checkpoints have not been compared with."""
        source = self._runner.source
        return self._runner.fitting_server != source.server and source.has_server

    async def passes_as_observed(self) -> bool:
        """Like `apply`, for the checkpoints that `reached` has just loaded. That saves a second login to the store."""
        stored = None if self._runner.has_run else self._runner.observed
        async with self._turn:
            return stored is not None and (not self.is_due or await self._find_fitting(stored, None) == stored)

    async def apply(self, end: int | Position | None = None) -> bool:
        """Return True if the checkpoints fit. Otherwise raise `CheckpointMismatch`, or wait and return False.

        The wait ends when they fit.
        With the server's `end`, they are compared with it even if the server has passed before.
        """
        runner = self._runner
        await runner.allow_time_to_start()
        async with self._turn:
            if end is None and not self.is_due:
                return True
            is_running = runner.has_run and not runner.current.has_ended
            stored = runner.known_checkpoints() if is_running else await self._load()
            return await self._find_fitting(stored, end) is not None

    async def _find_fitting(self, stored: Known, end: int | Position | None) -> Known | None:
        """Return these or newer checkpoints if they fit. Else raise `CheckpointMismatch`, or wait and return None."""
        while True:
            try:
                await self._check(stored, end)
            except (CheckpointBeyondEnd, CheckpointOfOtherLog) as error:
                # A rebuild may have reset the checkpoints, for example while the check waited for a leader.
                checked, stored = stored, await self._load()  # noqa: ASYNC120 - the next call finds it too
                if stored == checked:
                    await self._handle_mismatch(error, stored)  # noqa: ASYNC120 - as above
                    return None
            else:
                return stored

    async def _handle_mismatch(self, error: CheckpointMismatch, stored: Known) -> None:
        waits = Waits(self._who)
        async with waits.watched():
            await raise_or_wait(self._runner.source, waits, error, stored, self._runner.load_checkpoints)

    async def _load(self) -> Known:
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

    async def _check(self, stored: Known, end: int | Position | None) -> None:
        runner = self._runner
        server = runner.source.server
        check = runner.source.new_check(self._who, stored)
        if server != runner.fitting_server or (check.furthest is not None and is_before(end, check.furthest)):
            await check.wait()
        # A listener that has just started may have yet to load its checkpoint.
        if stored.checkpoints:
            runner.fitting_server = server
