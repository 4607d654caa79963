"""The task that lets all projections of users handle their events, a page each in turn.

Rule: commands and restarts do not wait for the engine. They replace a projection's run, and what the engine computes
for a run that has ended is dropped.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from trio_extreme.embedded.projections.own.definition import Fault, Mode, Plan
from trio_extreme.embedded.projections.own.engine import Engine
from trio_extreme.embedded.projections.own.projection import Projection, Status
from trio_extreme.embedded.projections.standard import DELAY
from trio_extreme.embedded.storage.storage import StorageError

logger = logging.getLogger("trio_extreme.embedded")


async def compile_query(engine: Engine, query: str) -> Plan | Fault:
    """Return the plan of a query, or why it has none."""
    program = engine.load(query)
    try:
        results, error, _ = await engine.ask(program, "describe")
    finally:
        engine.unload(program)
    try:
        return Plan(**results[0]) if error is None else Fault(error)
    except Fault as fault:
        return fault
    except TypeError, LookupError:
        return Fault("the query has changed how JSON is written")


class Runner:
    """Runs the projections in `projections`. `wait_unpaused` waits while the node may not write."""

    def __init__(
        self,
        engine: Engine,
        projections: dict[str, Projection],
        wait_unpaused: Callable[[], Awaitable[None]],
        on_idle: Callable[[], None],
    ) -> None:
        self._engine = engine
        self._projections = projections
        self._wait_unpaused = wait_unpaused
        self._on_idle = on_idle
        self._is_due = False
        self._sleeping = trio.lowlevel.ParkingLot()
        #: True if no projection has anything to do.
        self.is_idle = True

    def wake(self) -> None:
        """Look for work soon."""
        if self._projections:
            self._is_due = True
            self.is_idle = False
            self._sleeping.unpark_all()

    async def run(self) -> None:
        """Work until cancelled. Raises `StorageError`."""
        while True:
            if not self._is_due:
                self.is_idle = True
                self._on_idle()
                await self._sleeping.park()
            await trio.sleep(DELAY)
            self._is_due = False
            for projection in list(self._projections.values()):
                if projection.is_active:
                    await self._wait_unpaused()
                    await self._try_step(projection)

    async def _try_step(self, projection: Projection) -> None:
        try:
            await (self._start if projection.status is Status.STARTING else self._step)(projection)
        except Fault as fault:
            projection.fault(str(fault))
        except StorageError:
            raise
        except Exception as error:
            # One projection must not end the node.
            logger.exception("the embedded node failed to run projection %r", projection.name)
            projection.abandon(f"the node failed: {type(error).__name__}; the logger {logger.name} has the traceback")

    def _exists(self, projection: Projection) -> bool:
        return self._projections.get(projection.name) is projection

    async def _start(self, projection: Projection) -> None:
        compiled = await compile_query(self._engine, projection.definition.query)
        if self._exists(projection) and projection.status is Status.STARTING:
            projection.start(compiled)
            self._is_due = True

    async def _step(self, projection: Projection) -> None:
        run = projection.run
        if run is None or projection.status is not Status.RUNNING or not self._exists(projection):
            return
        if not run.read():
            if projection.definition.mode is not Mode.CONTINUOUS:
                projection.complete()
            return
        self._is_due = True
        if run.has_inputs:
            step = await run.compute()
            await self._wait_unpaused()
            if self._exists(projection) and projection.run is run and projection.status is Status.RUNNING:
                run.apply(step)
                projection.save(only_if_due=True)
