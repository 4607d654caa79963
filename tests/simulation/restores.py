"""Days of listeners whose server is restored from an older backup, while their processes die and connections break.

An operator rebuilds each listener that reports the restore. At the end, no event of the restored log was skipped, and
the read model in SQLite has exactly those events. No listener reports a restore before it, or twice.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import trio

from tests.simulation.day import Day, wall_clock
from tests.simulation.listening import (
    EVENTS,
    KEYS,
    PATIENCE,
    STORM,
    DyingStore,
    ListenerRun,
    SqliteListenerRun,
    append_job,
    make_runs,
)
from tests.soak.consumers import until
from tests.support.service_user import USERS
from trio_extreme import CheckpointError, Connection, Listener, NewEvent, SqliteTransaction, TemporaryError
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import VERSIONS, Node, open_node
from trio_extreme.engine.engine import Engine

_SURVIVING = set(range(EVENTS))
"""The numbers in the events of the restored log. Lost events have higher ones."""


def simulate_restores(seed: int) -> Day:
    """Run the day of this seed. It counts the rebuilds."""
    with TemporaryDirectory() as folder:
        return _RestoreDay(seed, Path(folder) / "model.db").run()


class _RestoreDay(Day):
    def __init__(self, seed: int, path: Path) -> None:
        super().__init__(seed, "restore")
        self.runs = [*make_runs(path), ListenerRun("patient", on_ahead="wait")]
        self._rebuilt: set[str] = set()
        self._is_restored = False

    async def play(self) -> None:
        version = self.random_source("version").choice(list(VERSIONS))
        login = self.draw_login()

        async def dial(host: str, _port: int) -> trio.abc.Stream:
            node = backup if self._is_restored else original
            return await node.connect(host, node.settings.port)

        async with (
            self._open_node("original", version, login) as original,
            self._open_node("backup", version, login) as backup,
            self._connect("service", original, dial, login) as conn,
            self._connect("copier", backup, backup.connect, login) as to_backup,
            trio.open_nursery() as nursery,
        ):
            for run in self.runs:
                nursery.start_soon(self._live, run, conn, self.random_source("deaths", of=run.name))
            async with trio.open_nursery() as storm:
                storm.start_soon(self._write, original, conn, to_backup)
                for name, node in ("original", original), ("backup", backup):
                    weather = self.random_source("weather", of=name)
                    storm.start_soon(partial(node.faults.play, weather, seconds=STORM, rate=0.25))
            with trio.move_on_after(PATIENCE):
                await until(lambda: not any(self._find_problems()), 0.5)
            nursery.cancel_scope.cancel()
        self.counts.update(rebuilds=len(self._rebuilt))
        for problem in self._find_problems():
            self.trace.problem(problem)

    @asynccontextmanager
    async def _open_node(self, name: str, version: str, login: str) -> AsyncIterator[Node]:
        random = self.random_source("node", of=name)
        async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as node:
            await self.provision(node, login)
            yield node

    def _connect(self, name, node, dial, login):
        settings = node.settings.replace(reconnect_delay=0.05, max_reconnect_delay=1, attempt_timeout=3, username=login)
        random = self.random_source("client", of=name)
        return open_engine(Engine(settings, dial, transport_for(settings), rng=random, now=wall_clock))

    async def _write(self, original: Node, conn: Connection, to_backup: Connection) -> None:
        random = self.random_source("writer")

        async def write(numbers: range, first: int, *conns: Connection) -> None:
            for place, number in enumerate(numbers, first):
                event = NewEvent.json("Given", [random.randrange(KEYS), number])
                await trio.sleep(random.uniform(0, STORM / EVENTS))
                for each in conns:
                    await append_job(each, event, place - 1)

        kept = random.randrange(EVENTS // 2)
        lost = random.choice((1, 5, 30))
        # The restored log may have grown past the checkpoints before any listener sees it.
        early = random.choice((0, lost, 2 * lost))
        await write(range(kept), 0, conn, to_backup)
        await write(range(EVENTS, EVENTS + lost), kept, conn)
        await write(range(kept, kept + early), kept, to_backup)
        await trio.sleep(random.choice((0, 5)))
        self.trace.note("plan", f"restores {kept} events, loses {lost}, and has {early} new ones")
        self._is_restored = True
        original.faults.kill_connections()
        await write(range(kept + early, EVENTS), kept + early, to_backup)

    async def _live(self, run: ListenerRun, conn: Connection, random: Random) -> None:
        """One process after another. Each dies, or stops at its checkpoint."""
        while True:
            run.lives += 1
            store = DyingStore(run.disk)
            listener = run.listener(conn, store, random)
            error = None
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_die, store, random.uniform(0.2, 4), nursery.cancel_scope)
                try:
                    await listener.run()
                except CheckpointError as raised:
                    error = raised
            if isinstance(error := error or listener.status.last_error, CheckpointError):
                await self._rebuild(run, listener, error)

    async def _rebuild(self, run: ListenerRun, listener: Listener, error: CheckpointError) -> None:
        self.trace.note(run.name, f"reports {error}")
        if not self._is_restored or run.name in self._rebuilt:
            self.trace.problem(f"{run.name}: a false alarm: {error}")
        self._rebuilt.add(run.name)
        run.handled.clear()
        run.disk.clear()
        while isinstance(run, SqliteListenerRun):
            with suppress(TemporaryError):
                return await listener.rebuild(_clear)
            await trio.sleep(0.1)
        return None

    def _find_problems(self) -> Iterator[str]:
        for run in self.runs:
            numbers = run.numbers()
            if skipped := _SURVIVING - set(numbers):
                yield f"{run.name}: {len(skipped)} events were skipped, the first {min(skipped)}"
            elif not run.may_repeat and numbers != sorted(_SURVIVING):
                yield f"{run.name}: has {len(numbers) - EVENTS} rows of lost or repeated events"


async def _die(store: DyingStore, seconds: float, scope: trio.CancelScope) -> None:
    await trio.sleep(seconds)
    store.is_alive = False
    scope.cancel()


async def _clear(db: SqliteTransaction) -> None:
    await db.execute("DELETE FROM done")
