"""Days of listeners: their processes die between handler and checkpoint, while the node and its connections break.

A dying process stores nothing more, and the next one begins with the stored checkpoint. At the end every event was
handled at least once and in order, and in SQLite exactly once.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.day import Day, wall_clock
from tests.simulation.trace import Trace
from tests.soak.consumers import until
from tests.support.service_user import USERS
from trio_extreme import (
    Checkpoints,
    Connection,
    Event,
    Filter,
    Listener,
    NewEvent,
    SqliteCheckpoints,
    SqliteTransaction,
)
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import VERSIONS, open_node
from trio_extreme.engine.engine import Engine
from trio_extreme.model.values import ALL

EVENTS = 150
STORM, PATIENCE = 12.0, 60.0
"""Seconds of faults, and then the most seconds until all events are handled."""
JOBS, KEYS = "jobs", 3
_SETUP = "CREATE TABLE IF NOT EXISTS done (number INTEGER)"


def simulate_listeners(seed: int) -> Day:
    """Run the day of this seed. It counts the lives of processes, and events that were handled again."""
    with TemporaryDirectory() as folder:
        return _ListenersDay(seed, Path(folder) / "model.db").run()


class DyingStore(Checkpoints):
    """A store that accepts nothing after its process has died."""

    def __init__(self, disk: dict[str, str]) -> None:
        self._disk = disk
        self.is_alive = True

    async def load(self, name: str) -> str | None:
        await trio.lowlevel.checkpoint()
        return self._disk.get(name)

    async def store(self, name: str, checkpoint: str) -> None:
        await trio.sleep(0.01)
        if self.is_alive:
            self._disk[name] = checkpoint


class ListenerRun:
    """One listener over several lives, and the events that its handler received."""

    #: True if an event may be handled again after a death.
    may_repeat = True

    def __init__(self, name: str, stream: str = JOBS, **options: Any) -> None:
        self.name = name
        self.stream = stream
        self.options = options
        self.disk: dict[str, str] = {}
        self.lives = 0
        #: Life, key and number of each event that was handled, in this order.
        self.handled: list[tuple[int, int, int]] = []

    async def live(self, conn: Connection, random: Random, trace: Trace) -> None:
        """One process after another, each of which dies."""
        while True:
            self.lives += 1
            store = DyingStore(self.disk)
            listener = self.listener(conn, store, random)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(listener.run)
                await trio.sleep(random.uniform(0.2, 4))
                trace.note(self.name, f"dies at {listener.status.place}")
                store.is_alive = False
                nursery.cancel_scope.cancel()

    def listener(self, conn: Connection, store: DyingStore, random: Random) -> Listener:
        async def handle(event: Event) -> None:
            await trio.sleep(random.choice((0, 0, 0.01, 0.1)))
            self.take(event)

        return Listener(conn, self.stream, handle, checkpoints=store, name=self.name, **self.options)

    def take(self, event: Event) -> None:
        key, number = event.json()
        self.handled.append((self.lives, key, number))

    def numbers(self) -> list[int]:
        return [number for _, _, number in self.handled]

    def problems(self) -> Iterator[str]:
        """Yield problems at the end of the run."""
        done = self.numbers()
        if missing := set(range(EVENTS)) - set(done):
            yield f"{self.name}: {len(missing)} events were not handled, the first {min(missing)}"
        if len(done) > len(set(done)) and not self.may_repeat:
            yield f"{self.name}: {len(done) - len(set(done))} events count twice"
        order: dict[tuple[int, int], list[int]] = defaultdict(list)
        for life, key, number in self.handled:
            order[life, key].append(number)
        for (life, key), numbers in order.items():
            if numbers != sorted(set(numbers)):
                yield f"{self.name}: in life {life} events of key {key} came in the order {numbers}"


class SqliteListenerRun(ListenerRun):
    """A listener whose handler writes to the database that holds the checkpoint."""

    may_repeat = False

    def __init__(self, name: str, path: Path) -> None:
        super().__init__(name)
        self._path = path

    def listener(self, conn: Connection, store: DyingStore, random: Random) -> Listener:
        async def count(event: Event, db: SqliteTransaction) -> None:
            _, number = event.json()
            await db.execute("INSERT INTO done VALUES (?)", [number])
            await trio.sleep(random.choice((0, 0, 0.01, 0.1)))
            self.take(event)

        checkpoints = SqliteCheckpoints(self._path, setup=_SETUP, run_sync=run_inline)
        return Listener(conn, JOBS, count, checkpoints=checkpoints, name=self.name)

    def numbers(self) -> list[int]:
        with closing(sqlite3.connect(self._path)) as db:
            return [number for (number,) in db.execute("SELECT number FROM done ORDER BY rowid")]


def make_runs(path: Path) -> list[ListenerRun]:
    return [
        ListenerRun("plain"),
        ListenerRun("seldom", checkpoint_events=10),
        ListenerRun("many", concurrency=4, key=lambda event: event.json()[0]),
        ListenerRun("log", stream=ALL, filter=Filter.by_stream(JOBS)),
        SqliteListenerRun("exact", path),
    ]


class _ListenersDay(Day):
    def __init__(self, seed: int, path: Path) -> None:
        super().__init__(seed, "listen")
        self.runs = make_runs(path)

    async def play(self) -> None:
        version = self.random_source("version").choice(list(VERSIONS))
        random = self.random_source("node")
        async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as node:
            settings = node.settings.replace(reconnect_delay=0.05, max_reconnect_delay=1, attempt_timeout=3)
            settings = settings.replace(username=self.draw_login())
            await self.provision(node, settings.username)
            engine = Engine(
                settings, node.connect, transport_for(settings), rng=self.random_source("client"), now=wall_clock
            )
            async with open_engine(engine) as conn, trio.open_nursery() as nursery:
                for run in self.runs:
                    nursery.start_soon(run.live, conn, self.random_source("deaths", of=run.name), self.trace)
                async with trio.open_nursery() as storm:
                    storm.start_soon(self._write, conn)
                    storm.start_soon(partial(node.faults.play, self.random_source("weather"), seconds=STORM, rate=0.5))
                with trio.move_on_after(PATIENCE):
                    await until(lambda: all(len(set(run.numbers())) == EVENTS for run in self.runs), 0.5)
                nursery.cancel_scope.cancel()
        for run in self.runs:
            self.counts.update(lives=run.lives, again=len(run.numbers()) - len(set(run.numbers())))
            for problem in run.problems():
                self.trace.problem(problem)

    async def _write(self, conn: Connection) -> None:
        """Append the events one at a time. Each contains its own event number."""
        random = self.random_source("writer")
        for number in range(EVENTS):
            event = NewEvent.json("Given", [random.randrange(KEYS), number])
            await trio.sleep(random.uniform(0, 2 * STORM / EVENTS))
            await append_job(conn, event, number - 1)


async def append_job(conn: Connection, event: NewEvent, expected: int) -> None:
    while True:
        # The same event at the same number is written once.
        with suppress(*TRANSIENT_ERRORS):
            await conn.append(JOBS, event, expected=expected)
            return
        await trio.sleep(0.1)
