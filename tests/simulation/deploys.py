"""Days of a service: `run_listeners` with read models in SQLite and `DeadLetter`, through good and bad deploys.

Each deploy starts a new replica, and then stops the old one gracefully, while the node and its connections break. Some
deploys fail for a few customers, and some for every event. The last one is correct. In the end, each read model must
equal that of a day without failures, and a listener without transactions must have seen no event twice.

An order's event needs the row of its customer. One model raises if that row is missing. The other does not notice, so
it gets only the deploys that fail for every event, after which the order of the log must be kept.
"""

import sqlite3
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.day import Day, wall_clock
from tests.soak.consumers import until
from tests.support.service_user import USERS
from trio_extreme import (
    ALL,
    Connection,
    DeadLetter,
    Event,
    FileCheckpoints,
    Filter,
    Handlers,
    Listener,
    NewEvent,
    SqliteCheckpoints,
    SqliteTransaction,
    run_listeners,
)
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import open_node
from trio_extreme.engine.engine import Engine

VERSIONS = ("4.1.1", "23.10", "26.1")
EVENTS = 120
STORM = 15.0
PATIENCE = 120.0
MODELS = ("strict", "trusting")
BUILDS = ("correct", "fails for some", "fails for all")

_SHOP = Filter.by_stream("customer-", "order-")
_SETUP = """
CREATE TABLE IF NOT EXISTS customers (id TEXT PRIMARY KEY, orders INTEGER);
CREATE TABLE IF NOT EXISTS applied (stream TEXT, number INTEGER)
"""


def simulate_deploys(seed: int) -> Day:
    """Run the day of this seed. It counts each kind of deploy, and the dead letters that were left at each."""
    with TemporaryDirectory() as folder:
        return _DeployDay(seed, Path(folder)).run()


class _DeployDay(Day):
    def __init__(self, seed: int, folder: Path) -> None:
        super().__init__(seed, "deploy")
        self._folder = folder
        self._written: list[tuple[str, int]] = []
        self._orders: dict[str, int] = {}
        self._mailed: Counter[tuple[str, int]] = Counter()

    async def play(self) -> None:
        random = self.random_source("node")
        version = random.choice(VERSIONS)
        async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as node:
            settings = node.settings.replace(reconnect_delay=0.05, max_reconnect_delay=1, attempt_timeout=3)
            settings = settings.replace(username=self.draw_login())
            await self.provision(node, settings.username)
            rng = self.random_source("client")
            engine = Engine(settings, node.connect, transport_for(settings), rng=rng, now=wall_clock)
            async with open_engine(engine) as conn, trio.open_nursery() as replicas:
                async with trio.open_nursery() as storm:
                    storm.start_soon(self._write, conn)
                    storm.start_soon(partial(node.faults.play, self.random_source("weather"), seconds=STORM, rate=0.3))
                    stop = await self._deploy_until(trio.current_time() + STORM, conn, replicas)
                last = await replicas.start(self._run_replica, conn, "correct")
                stop.set()
                with trio.move_on_after(PATIENCE):
                    await until(lambda: not any(self._problems()), 0.5)
                last.set()
        for problem in self._problems():
            self.trace.problem(problem)

    async def _deploy_until(self, end: float, conn: Connection, replicas: trio.Nursery) -> trio.Event:
        """Replace one replica after another. Return the event that stops the last one."""
        random = self.random_source("deploys")
        stop = trio.Event()
        while trio.current_time() < end:
            build = random.choice(BUILDS)
            self.counts[build] += 1
            previous, stop = stop, await replicas.start(self._run_replica, conn, build)
            previous.set()
            await trio.sleep(random.uniform(0.2, 4))
        return stop

    async def _run_replica(self, conn: Connection, build: str, task_status: trio.TaskStatus[trio.Event]) -> None:
        random = self.random_source("replica", of=str(trio.current_time()))
        self.trace.note("deploy", build)
        models = [self._model(conn, name, build, random) for name in MODELS]
        marks = FileCheckpoints(self._folder / "mails.json", run_sync=run_inline)
        mailer = Listener(conn, ALL, partial(self._mail, random), filter=_SHOP, checkpoints=marks, standby=True)
        stop = trio.Event()
        async with run_listeners(*models, mailer):
            task_status.started(stop)
            await stop.wait()
        self.counts["dead letters"] += sum(model.status.dead_letters or 0 for model in models)

    def _model(self, conn: Connection, name: str, build: str, random: Random) -> Listener:
        handlers = Handlers()

        @handlers.otherwise
        async def apply(event: Event, db: SqliteTransaction) -> None:
            await db.execute("INSERT INTO applied VALUES (?, ?)", [event.stream, event.number])
            await trio.sleep(random.choice((0, 0, 0.01, 0.05)))
            is_unlucky = build == "fails for some" and name == "strict" and event.stream.endswith(("1", "4"))
            if is_unlucky or build == "fails for all":
                raise NameError
            if event.type == "Registered":
                await db.execute("INSERT INTO customers VALUES (?, 0)", [event.stream])
                return
            changed = await db.execute("UPDATE customers SET orders = orders + 1 WHERE id = ?", [event.json()])
            if not changed and name == "strict":
                raise LookupError

        store = SqliteCheckpoints(self._folder / f"{name}.db", setup=_SETUP, run_sync=run_inline)
        options = {"name": name, "standby": True, "on_error": DeadLetter(), "batch": random.choice((None, 10))}
        return Listener(conn, ALL, handlers, filter=_SHOP, checkpoints=store, **options)

    async def _mail(self, random: Random, event: Event) -> None:
        self._mailed[event.stream, event.number] += 1
        await trio.sleep(random.choice((0, 0.1, 0.2)))

    async def _write(self, conn: Connection) -> None:
        random = self.random_source("writer")
        numbers: Counter[str] = Counter()
        for _ in range(EVENTS):
            if not self._orders or random.random() < 0.3:
                stream = f"customer-{len(self._orders)}"
                event = NewEvent("Registered")
                self._orders[stream] = 0
            else:
                stream = f"order-{random.randrange(20)}"
                customer = random.choice(list(self._orders)[-3:])
                event = NewEvent.json("Placed", customer)
                self._orders[customer] += 1
            await trio.sleep(random.uniform(0, 2 * STORM / EVENTS))
            while True:
                try:
                    await conn.append(stream, event, expected=numbers[stream] - 1)
                    break
                except TRANSIENT_ERRORS:
                    await trio.sleep(0.1)
            self._written.append((stream, numbers[stream]))
            numbers[stream] += 1

    def _problems(self) -> list[str]:
        problems = []
        if self._mailed != Counter(self._written):
            problems.append("a graceful stop has lost or repeated a mail")
        for name in MODELS:
            with closing(sqlite3.connect(self._folder / f"{name}.db")) as db:
                applied = db.execute("SELECT stream, number FROM applied ORDER BY stream, rowid").fetchall()
                orders = dict(db.execute("SELECT id, orders FROM customers"))
                left = db.execute("SELECT 1 FROM trio_extreme_dead_letters").fetchall()
            if applied != sorted(self._written) or left:
                problems.append(f"{name}: an event was lost, repeated or out of order; {len(left)} entries are left")
            elif orders != self._orders:
                problems.append(f"{name}: {sum(orders.values())} of {sum(self._orders.values())} orders are counted")
        return problems
