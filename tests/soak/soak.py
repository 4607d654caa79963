"""A soak: a client under load while its node and the network break, and the results."""

import sys
import time
from collections import Counter
from dataclasses import asdict, dataclass
from random import Random
from typing import Any

import trio

from tests.soak.census import Census, take_census
from tests.soak.consumers import read_codes, until
from tests.soak.ledger import Ledger, Verdict
from tests.soak.load import SHARED, STREAMS, Load
from tests.soak.observer import Observer
from tests.soak.processes import Child, open_child
from tests.soak.writers import AnyVersionWriter
from trio_extreme import Connection, Settings, open_connection

WIDE = Settings(
    username="admin",
    password="changeit",
    connect_timeout=1,
    identify_timeout=1,
    reconnect_delay=0.02,
    max_reconnect_delay=0.5,
    first_attempts=None,
    heartbeat_interval=0.5,
    heartbeat_timeout=1,
    attempt_timeout=3,
    operation_timeout=15,
)
"""Short timeouts, so that much happens in a short time."""
NARROW: dict[str, int] = {"buffer_events": 20, "page_size": 50}
"""Limits that make consumers fall behind."""

WARM_UP = 0.2
"""The share of the time before the first census."""
PATIENCE = 30.0
"""Seconds in which all consumers must catch up after the last fault, even on a busy machine."""
REST = 4.0
"""Seconds until stalled data has arrived, and Trio has dropped old cancel scopes, which it keeps until they expire."""
PROGRESS = 5.0
"""Seconds between two lines of progress."""


@dataclass(frozen=True)
class Plan:
    """The options of a soak."""

    seed: int
    seconds: float
    version: str
    rate: float
    longest: float
    verbose: bool


@dataclass(frozen=True)
class Outcome:
    """The results. Objects, memory and leaks are counted between two calm moments after the warm-up."""

    plan: Plan
    verdict: Verdict
    acknowledged: int
    doubtful: int
    reconnects: int
    caught_up_after: float
    longest_ping: float
    faults: dict[str, int]
    changes: dict[str, int]
    notices: dict[str, int]
    leaked_tasks: dict[str, int]
    leaked_descriptors: int
    objects_per_reconnect: float
    grown_objects: dict[str, int]
    peak_memory: int
    memory_growth: int

    @property
    def faultless(self) -> bool:
        return self.verdict.faultless and not self.leaked_tasks and self.leaked_descriptors <= 0

    def to_json(self) -> dict[str, Any]:
        return {"faultless": self.faultless, **asdict(self)}


def log(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


async def run_soak(plan: Plan) -> Outcome:
    """Run everything. Problems are printed to standard error when they are noticed."""
    ledger = Ledger(log)
    with trio.fail_after(plan.seconds + 3 * PATIENCE):
        async with open_child("supervisor", **asdict(plan)) as node:
            settings = WIDE.replace(host="127.0.0.1", port=await node.receive())
            before = take_census()
            async with open_connection(settings) as wide, open_connection(settings.replace(**NARROW)) as narrow:
                soak = Soak(plan, node, ledger, (wide, narrow))
                await soak.run()
            after = take_census()
            async with open_connection(settings) as conn:
                return soak.outcome(ledger.judge(await read_codes(conn, STREAMS)), before, after)


class Soak:
    """One run, from open connections to a calm end."""

    def __init__(self, plan: Plan, node: Child, ledger: Ledger, conns: tuple[Connection, Connection]) -> None:
        random = Random(plan.seed)
        wide, narrow = conns
        self._plan = plan
        self._node = node
        self._ledger = ledger
        self._conns = conns
        self._load = Load(ledger, wide, narrow, random)
        self._observers = [
            Observer(ledger, wide, WIDE.buffer_events),
            Observer(ledger, narrow, NARROW["buffer_events"]),
        ]
        self._tail_writer = AnyVersionWriter(wide, ledger, SHARED, len(self._load.writers) + 1, random)
        self._calm_since = 0.0
        self._caught_up_after = 0.0
        self._marks: list[tuple[Census, int]] = []
        self._faults: dict[str, int] = {}

    @property
    def _reconnects(self) -> int:
        return sum([conn.statistics().reconnects for conn in self._conns])

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            self._load.start(nursery)
            for observer in self._observers:
                observer.start(nursery)
            nursery.start_soon(self._log_progress)
            for part in (WARM_UP, 1 - WARM_UP):
                await self._write_during_storm(part * self._plan.seconds)
                await self._settle()
                self._marks.append((take_census(), self._reconnects))
            nursery.cancel_scope.cancel()

    async def _write_during_storm(self, seconds: float) -> None:
        """Write during a storm. Return when it is over and all appends have ended."""
        enough = trio.Event()
        await self._node.send("storm")
        async with trio.open_nursery() as writers:
            for writer in self._load.writers:
                writers.start_soon(writer.run, enough)
            with trio.move_on_after(seconds):
                await self._load.keep_resubscribing()
            enough.set()
            self._faults = await self._node.ask("calm")
            self._calm_since = trio.current_time()

    async def _settle(self) -> None:
        """Wait until all consumers have received all events."""
        with trio.move_on_after(PATIENCE) as patience:
            await self._catch_up()
            self._caught_up_after = max(self._caught_up_after, trio.current_time() - self._calm_since)
            await trio.sleep(max(self._plan.longest, REST))
            await self._go_live()
            await self._catch_up()
        if patience.cancelled_caught:
            for straggler in self._ledger.behind():
                self._ledger.report_strange(f"after {PATIENCE} s of calm {straggler}")

    async def _catch_up(self) -> None:
        await until(lambda: not self._ledger.behind())

    async def _go_live(self) -> None:
        """Append until the live consumers receive it. They may miss events before they are back."""
        while True:
            await self._tail_writer.write()
            with trio.move_on_after(1):
                await until(lambda: self._load.is_live)
                return

    async def _log_progress(self) -> None:
        began = trio.current_time()
        while True:
            await trio.sleep(PROGRESS)
            log(
                f"{trio.current_time() - began:.0f} s: {self._ledger.acknowledged_events:,} events acknowledged, "
                f"{self._ledger.delivered():,} delivered, {self._reconnects} reconnects"
            )

    def outcome(self, verdict: Verdict, before: Census, after: Census) -> Outcome:
        """Return the figures of the run, with the counts from before the connections were opened and after they were
        closed.
        """
        (first, reconnects_before), (last, reconnects) = self._marks
        left = after.tasks - before.tasks
        return Outcome(
            plan=self._plan,
            verdict=verdict,
            acknowledged=self._ledger.acknowledged_events,
            doubtful=self._ledger.doubtful_events,
            reconnects=reconnects,
            caught_up_after=self._caught_up_after,
            longest_ping=max(observer.longest_ping for observer in self._observers),
            faults=self._faults,
            changes=dict(sum([observer.changes for observer in self._observers], Counter())),
            notices=dict(self._load.notices()),
            leaked_tasks=dict((last.tasks - first.tasks) + left),
            leaked_descriptors=max(last.descriptors - first.descriptors, after.descriptors - before.descriptors),
            objects_per_reconnect=(last.objects.total() - first.objects.total())
            / max(1, reconnects - reconnects_before),
            grown_objects=dict((last.objects - first.objects).most_common(10)),
            peak_memory=last.peak,
            memory_growth=last.resident - first.resident,
        )
