"""Days of a read model that keeps its tables, while its releases change their handlers, models and filters.

Each deploy starts a standby, and then stops the old replica, while the node and its connections break. If a release is
stopped by a gap, the operator gives it up, patches the read model or rebuilds it.

A release that runs must have a row or a dead letter for each event that it has a function for. A release that is
stopped must lack such a row.
"""

import sqlite3
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.day import Day, wall_clock
from tests.support.service_user import USERS
from trio_extreme import (
    ALL,
    CheckpointError,
    Connection,
    DeadLetter,
    Event,
    Filter,
    Handlers,
    InvalidArgument,
    Listener,
    NewEvent,
    SqliteCheckpoints,
    SqliteTransaction,
    SubscriptionDropped,
    run_listeners,
)
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import open_node
from trio_extreme.engine.engine import Engine

VERSIONS = ("4.1.1", "23.10", "26.1")
DEPLOYS = 12
STORM = 20.0
TYPES = ("Sold", "Returned", "Lost", "Found")
CATEGORIES = ("stock", "outlet", "web")
FILTERS = (
    Filter.by_stream("stock-"),
    Filter.by_stream("stock-", "outlet-"),
    Filter.by_stream(regex="^(stock|web)-"),
    Filter.by_type("Sold"),
    Filter.by_type("Sold", "Returned", "Found"),
    Filter.exclude_system(),
)

_SETUP = "CREATE TABLE IF NOT EXISTS applied (model INTEGER, stream TEXT, number INTEGER)"
_INSERT = "INSERT INTO applied VALUES (?, ?, ?)"


def simulate_gaps(seed: int) -> Day:
    """Run the day of this seed. It counts the releases that have run, those that were stopped, and the remedies."""
    with TemporaryDirectory() as folder:
        return _GapDay(seed, Path(folder, "sales.db")).run()


@dataclass(frozen=True)
class _Release:
    filter: Filter
    #: For each type, how many of the two models have a function for it.
    functions: dict[str, int]
    failing: str | None = None

    def changed(self, random: Random) -> _Release:
        filter_ = random.choice(FILTERS) if random.random() < 0.4 else self.filter
        functions = self.functions | {random.choice(TYPES): random.choice((0, 1, 1, 2))}
        return _Release(filter_, functions, random.choice(TYPES) if random.random() < 0.2 else None)

    def selects(self, stream: str, type_: str) -> bool:
        return self.filter.chooser()(stream if self.filter.by == "stream" else type_)

    def make_handlers(self, apply: Callable[..., Awaitable[None]]) -> Handlers:
        models = [Handlers(), Handlers()]
        for type_, count in self.functions.items():
            # A function for a type that the filter excludes is rejected.
            for index in range(count if self.filter.by == "stream" or self.selects("", type_) else 0):
                models[index].on(type_)(partial(apply, index))
        return Handlers.all(*models)


@dataclass
class _Replica:
    listener: Listener
    stop: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)
    error: CheckpointError | None = None

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        has_started = False
        try:
            async with run_listeners(self.listener):
                task_status.started()
                has_started = True
                await self.stop.wait()
        except CheckpointError as error:
            self.error = error
        self.ended.set()
        if not has_started:
            task_status.started()

    async def end(self) -> None:
        self.stop.set()
        await self.ended.wait()


class _GapDay(Day):
    timeout = 1000.0

    def __init__(self, seed: int, path: Path) -> None:
        super().__init__(seed, "gaps")
        self._path = path
        self._random = self.random_source("deploys")
        self._written: list[tuple[str, int, str]] = []
        # The append that awaits its answer. The log may have its event already.
        self._in_doubt: list[tuple[str, int, str]] = []
        self._deploys = 0
        self._active: _Replica | None = None

    async def play(self) -> None:
        random = self.random_source("node")
        version = random.choice(VERSIONS)
        async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as node:
            settings = node.settings.replace(reconnect_delay=0.05, max_reconnect_delay=1, attempt_timeout=3)
            settings = settings.replace(username=self.draw_login())
            await self.provision(node, settings.username)
            engine = Engine(settings, node.connect, transport_for(settings), self.random_source("client"), wall_clock)
            async with open_engine(engine) as self._conn, trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._write, self._conn)
                weather = self.random_source("weather")
                self._nursery.start_soon(partial(node.faults.play, weather, seconds=STORM, rate=0.3))
                release = _Release(FILTERS[0], {"Sold": 1})
                while self._deploys < DEPLOYS:
                    self._deploys += 1
                    await self._deploy(release)
                    await trio.sleep(self._random.uniform(0.2, 2))
                    release = release.changed(self._random)
                await self._stop_active()

    async def _deploy(self, release: _Release) -> None:
        self.trace.note("deploy", str(release))
        if (error := await self._try_release(release)) is None:
            self.counts["runs at once"] += 1
            return
        is_of_filter = "filter of that time" in str(error)
        self.counts["gap of a filter" if is_of_filter else "gap of a type"] += 1
        # A type counts as passed even if only a wider filter of an earlier release has selected its event.
        if not self._find_missing(release, self._written + self._in_doubt, any_filter=not is_of_filter):
            self.trace.problem(f"a release that lacks nothing is stopped: {error}")
        remedy = self._random.choice(("give up", "patch", "patch", "rebuild"))
        if remedy == "patch":
            # It fails while there are dead letters.
            with suppress(CheckpointError):
                await self._patch(release)
            if await self._try_release(release) is None:
                self.counts["patched"] += 1
                return
        if remedy != "give up":
            await self._stop_active()
            await self._listener(release).rebuild(lambda db: db.execute("DELETE FROM applied"))
            self.counts["rebuilt"] += 1
            if error := await self._try_release(release):
                self.trace.problem(f"a rebuilt read model is stopped: {error}")

    async def _patch(self, release: _Release) -> None:
        handlers = release.make_handlers(self._fill_in)

        async def fill_in(event, db) -> None:
            await handlers(event, db)

        try:
            await self._listener(release).patch(handlers, atomic=True)
        except InvalidArgument:
            # The error's remedy is a plain function that skips the events that were applied, as `_fill_in` does.
            await self._listener(release).patch(fill_in, atomic=True)

    async def _try_release(self, release: _Release) -> CheckpointError | None:
        """Replace the active replica, and check the rows. Return the error that has stopped the new replica."""
        new = _Replica(self._listener(release))
        await self._nursery.start(new.run)
        if new.error is None:
            await trio.sleep(self._random.uniform(0, 0.5))
            await self._stop_active()
            self._active = new
            written = self._written.copy()
            with suppress(SubscriptionDropped):
                # A standby goes by the stored checkpoint, until it has taken over.
                await trio.sleep(2)
                await new.listener.catch_up()
                await new.listener.pause()
                new.listener.resume()
            await trio.sleep(0.1)
            if new.error is None and (missing := self._find_missing(release, written)):
                self.trace.problem(f"a release runs, although it lacks {missing[:3]}")
        return new.error

    async def _stop_active(self) -> None:
        if self._active is not None:
            await self._active.end()
        self._active = None

    def _listener(self, release: _Release) -> Listener:
        async def apply(model: int, event: Event, db: SqliteTransaction) -> None:
            await db.execute(_INSERT, [model, event.stream, event.number])
            if event.type == release.failing:
                raise NameError

        store = SqliteCheckpoints(self._path, setup=_SETUP, run_sync=run_inline)
        options: dict[str, Any] = {"standby": True, "on_error": DeadLetter(), "batch": self._random.choice((None, 10))}
        handlers = release.make_handlers(apply)
        return Listener(self._conn, ALL, handlers, name="sales", filter=release.filter, checkpoints=store, **options)

    async def _fill_in(self, model: int, event: Event, db: SqliteTransaction) -> None:
        row = [model, event.stream, event.number]
        await db.execute("DELETE FROM applied WHERE model = ? AND stream = ? AND number = ?", row)
        await db.execute(_INSERT, row)

    def _find_missing(
        self, release: _Release, written: list[tuple[str, int, str]], *, any_filter: bool = False
    ) -> list[tuple[int, str, int]]:
        with closing(sqlite3.connect(self._path)) as db:
            rows = Counter(db.execute("SELECT * FROM applied"))
            waiting = set(db.execute("SELECT stream, event_number FROM trio_extreme_dead_letters"))
        if max(rows.values(), default=1) > 1:
            self.trace.problem("an event was applied twice")
        return [
            (model, stream, number)
            for stream, number, type_ in written
            if (stream, number) not in waiting and (any_filter or release.selects(stream, type_))
            for model in range(release.functions.get(type_, 0))
            if (model, stream, number) not in rows
        ]

    async def _write(self, conn: Connection) -> None:
        """Write rarely, so that some changes miss nothing. Types and categories come into use one after another."""
        random = self.random_source("writer")
        numbers: Counter[str] = Counter()
        while self._deploys < DEPLOYS:
            await trio.sleep(random.uniform(0, 1.5))
            stream = f"{random.choice(CATEGORIES[: 1 + self._deploys // 4])}-{random.randrange(5)}"
            event = NewEvent(random.choice(TYPES[: 1 + self._deploys // 3]))
            self._in_doubt = [(stream, numbers[stream], event.type)]
            while True:
                try:
                    await conn.append(stream, event, expected=numbers[stream] - 1)
                    break
                except TRANSIENT_ERRORS:
                    await trio.sleep(0.1)
            self._written.append(self._in_doubt.pop())
            numbers[stream] += 1
