"""Days on which the handlers and stores of listeners hang or fail for minutes, and healthy days on which they are slow.

The rule: work that is pending for two minutes without progress has caused a WARNING, and a healthy day logs none. The
check sees only what users see: their own calls, and the log.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import trio

from tests.simulation.day import Day, wall_clock
from tests.support.service_user import ADMIN, USERS
from trio_extreme import (
    Connection,
    Event,
    FanoutListener,
    GroupListener,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    Retry,
    SqliteCheckpoints,
)
from trio_extreme.checkpoints import DatabaseUnavailable
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import VERSIONS, open_node
from trio_extreme.engine.engine import Engine

EVENTS, STORED, KEYS = 40, 10, 4
"""The events of a day, those of them that are there before the listeners start, and their keys."""
RULE, STEP = 120.0, 5.0
"""The seconds of the rule, and those between two checks."""
JOBS = "jobs"
TROUBLES = ("hanging handler", "failing handler", "hanging store", "failing store")
_FOR_EVER = Retry(1_000_000)


def simulate_stalls(seed: int) -> Day:
    """Run the day of this seed. Each third one is healthy. It counts the troubles of each kind."""
    with TemporaryDirectory() as folder:
        return _StallsDay(seed, Path(folder) / "model.db").run()


@dataclass
class _Run(MemoryCheckpoints):
    """The handler and the store of one listener, which meet one trouble, and what they have seen."""

    #: The words with which the log names the listener.
    who: str
    random: Random
    trouble: str | None
    is_keyed: bool = False
    #: The first event that it gets.
    first: int = 0
    handled: list[int] = field(default_factory=list)
    #: When an event was last handled, or none was pending.
    moved_at: float = 0.0
    #: When the handler was first called for each event that is not handled yet.
    begun_at: dict[int, float] = field(default_factory=dict)
    trouble_ends: float | None = None

    def __post_init__(self) -> None:
        super().__init__()
        self.troubled = self.random.randrange(self.first, EVENTS // 2)

    async def handle(self, event: Event, *_: object) -> None:
        self.begun_at.setdefault(event.number, trio.current_time())
        if event.number == self.troubled:
            await self._meet("handler", ConnectionError())
        is_slow = self.trouble is None and event.number == self.troubled
        await trio.sleep(self.random.uniform(30, 55) if is_slow else self.random.choice((0, 0.01, 0.5)))
        del self.begun_at[event.number]
        # A listener that handles the same event over and over makes no progress.
        if event.number not in self.handled:
            self.handled.append(event.number)
            self.moved_at = trio.current_time()

    async def store(self, name: str, checkpoint: str) -> None:
        if int(checkpoint.partition("@")[0]) >= self.troubled:
            await self._meet("store", DatabaseUnavailable("it is away"))
        await super().store(name, checkpoint)

    async def _meet(self, where: str, error: Exception) -> None:
        if self.trouble not in (f"hanging {where}", f"failing {where}"):
            return
        self.trouble_ends = self.trouble_ends or trio.current_time() + self.random.uniform(135, 160)
        if self.trouble == f"hanging {where}":
            await trio.sleep_until(self.trouble_ends)
        elif trio.current_time() < self.trouble_ends:
            await trio.sleep(2)
            raise error

    def problems(self, written: int, warnings: list[tuple[float, str]]) -> Iterator[str]:
        """Yield what breaks the rule at this moment."""
        now, pending = trio.current_time(), set(range(self.first, written)) - set(self.handled)
        if not pending:
            self.moved_at = now
        ours = [(at, text) for at, text in warnings if self.who in text]
        if now - self.moved_at >= RULE and not any(at >= self.moved_at for at, _ in ours):
            yield f"{self.who} has stood still for two minutes without a word"
        for number, begun_at in self.begun_at.items():
            if now - begun_at < RULE or number in self.handled:
                continue
            if not any(f"{JOBS}/{number} " in text for _, text in ours):
                yield f"{self.who} has not named the event on which it has spent two minutes"
            if self.is_keyed and any(each % KEYS != number % KEYS for each in pending):
                yield f"{self.who} lets one event hold up other keys"


class _StallsDay(Day):
    timeout = 600.0

    def __init__(self, seed: int, path: Path) -> None:
        super().__init__(seed, "stall")
        self.is_healthy = seed % 3 == 0
        self._path = path
        self._runs: list[_Run] = []
        self._written = 0

    async def play(self) -> None:
        version = self.random_source("version").choice(list(VERSIONS))
        random = self.random_source("node")
        async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as node:
            settings = node.settings.replace(username=self.draw_login())
            await self.provision(node, settings.username)
            engine = Engine(
                settings, node.connect, transport_for(settings), rng=self.random_source("client"), now=wall_clock
            )
            async with open_engine(engine) as conn, trio.open_nursery() as nursery:
                await conn.create_persistent(JOBS, "g", PersistentSettings(message_timeout=600), credentials=ADMIN)
                await self._write(conn, STORED)
                for listener in self._listeners(conn):
                    await nursery.start(listener.run)
                nursery.start_soon(self._write, conn, EVENTS)
                await self._check_until_done()
                if self.is_healthy:
                    await trio.sleep(RULE)
                    for warning in self.trace.warnings:
                        self.trace.problem(f"a healthy day has logged: {warning}")
                nursery.cancel_scope.cancel()
        self.counts.update(run.trouble or "healthy" for run in self._runs)
        for run in self._runs:
            if run.is_keyed and run.handled != self._in_order_of_keys(run.handled):
                self.trace.problem(f"{run.who} has handled the events of a key out of order")

    @staticmethod
    def _in_order_of_keys(numbers: list[int]) -> list[int]:
        """Return the numbers with those of each key sorted among their places."""
        of_key = [iter(range(key, EVENTS, KEYS)) for key in range(KEYS)]
        return [next(of_key[number % KEYS]) for number in numbers]

    def _listeners(self, conn: Connection) -> Iterator[Listener | GroupListener | FanoutListener]:
        def listener(name: str, run: _Run, **options: Any) -> Listener:
            return Listener(conn, JOBS, run.handle, name=name, on_error=_FOR_EVER, **{"checkpoints": run, **options})

        yield listener("plain", self._run("'plain'", TROUBLES))
        yield listener("unordered", self._run("'unordered'", TROUBLES), concurrency=3)
        keyed = self._run("'keyed'", TROUBLES, is_keyed=True)
        yield listener("keyed", keyed, concurrency=3, key=lambda event: event.number % KEYS)
        sqlite = SqliteCheckpoints(self._path, run_sync=run_inline)
        yield listener("exact", self._run("'exact'", TROUBLES[:2]), checkpoints=sqlite)
        yield GroupListener(conn, JOBS, "g", self._run("::g'", TROUBLES[:2]).handle, concurrency=2, on_error=_FOR_EVER)
        yield FanoutListener(conn, JOBS, self._run("the listener to", TROUBLES[:1], first=STORED).handle)

    def _run(self, who: str, troubles: tuple[str, ...], **options: Any) -> _Run:
        # In turn, so that a few days have them all.
        trouble = None if self.is_healthy else troubles[(self.seed + len(self._runs)) % len(troubles)]
        self._runs.append(_Run(who, self.random_source("troubles", of=who), trouble, **options))
        return self._runs[-1]

    async def _write(self, conn: Connection, count: int) -> None:
        while self._written < count:
            await conn.append(JOBS, NewEvent("Given"))
            self._written += 1
            await trio.sleep(0.2)

    async def _check_until_done(self) -> None:
        warnings: list[tuple[float, str]] = []
        while any(len(run.handled) < EVENTS - run.first for run in self._runs) and not self.problems:
            await trio.sleep(STEP)
            warnings += [(trio.current_time(), text) for text in self.trace.warnings[len(warnings) :]]
            for run in self._runs:
                for problem in run.problems(self._written, warnings):
                    self.trace.problem(problem)
