"""Days of elections: several writers share a stream while the master resigns, stops or dies, over TCP and gRPC.

Client A has writers that pause, overlap their calls or expect numbers. The writer of client B never pauses, so a
recovery that needs a quiet stream starves. Some days add `append_many`, `Admin`, or hard deletes and scavenges. Some
over gRPC add atomic appends, a group on `$all`, the faults of a proxy, or a node that starts slowly. These days are
short, so that thousands of them can run.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from random import Random
from unittest.mock import patch

import trio

from tests.sessions.streams import Wrapped
from tests.simulation.day import LOGINS, Day, wall_clock
from tests.simulation.election_ledger import Append, ElectionLedger, stored_serials
from tests.simulation.erasing import Eraser
from tests.support.helpers import assert_nothing_left
from tests.support.service_user import ADMIN, USERS
from trio_extreme import (
    ALL,
    ANY,
    NO_STREAM,
    Admin,
    Connection,
    Filter,
    OutcomeUnknown,
    PersistentSettings,
    Settings,
    TrioExtremeError,
    WriteResult,
    WrongExpectedVersion,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import Cluster, User, open_cluster
from trio_extreme.engine.engine import Engine

ELECTIONS = ("resign", "resign and stay", "resign and die", "kill", "stop", "isolate", "pause")
_WEIGHTS = (4, 2, 3, 1, 1, 1, 1)
ROUTES = ("to the master", "to one address", "to a replica")
"""How client A connects: with the addresses of all nodes, with that of one node, or with `mode="read"`."""
STARTS = ("start without a quorum", "start behind the master")
"""How a node can start slowly. As 26.1, it denies every stream to the service's user meanwhile."""
_UNDER_WAY = 0.1
"""The share of the failover time in which a master that resigns still takes writes."""
_SHARED, _PAIRED = "shared", "paired"
_RENAMED = "renamed"
_IN_FLIGHT = 16
"""The limit for requests of the client that loads. Its batches then have four appends, so a short load has several."""
_NEVER = 1_000_000
_PATIENCE = 60.0
"""Seconds after the last write in which a group must have delivered everything."""


def simulate_elections(seed: int) -> Day:
    """Run the day of this seed: an even one over TCP, an odd one over gRPC.

    It counts each kind of election, the appends that they interrupt, and how many of those have an unknown outcome.
    """
    return _ElectionDay(seed).run()


class _Distant(Wrapped):
    """A connection on which requests take some time to reach the node."""

    def __init__(self, inner: trio.abc.Stream, seconds: float) -> None:
        super().__init__(inner)
        self._seconds = seconds

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.sleep(self._seconds)
        await self.inner.send_all(data)


class DayOfElections(Day):
    """What the days share on which clients use a cluster while its master is replaced."""

    _cluster: Cluster
    _is_grpc: bool
    _user: str
    _failover_time: float
    #: By client, the seconds that its requests take to reach a node.
    _latencies: dict[str, float]

    async def _connect(self, client: str, host: str, port: int) -> trio.abc.Stream:
        return _Distant(await self._cluster.connect(host, port), self._latencies[client])

    def _settings(self, route: str) -> Settings:
        nodes = self._cluster.nodes
        if route == "to one address":
            return nodes[0].settings.replace(username=self._user)
        return Settings(
            nodes=[node.settings.web_endpoint for node in nodes],
            mode="read" if route == "to a replica" else "write",
            grpc=self._is_grpc,
            username=self._user,
            password="changeit",
        )

    @asynccontextmanager
    async def _connected(self, client: str, route: str, **changes: int) -> AsyncIterator[Connection]:
        settings = self._settings(route).replace(**changes)
        seeded = partial(Engine, rng=self.random_source("client", of=client), now=wall_clock)
        with patch("trio_extreme.client.connection.Engine", seeded):
            async with open_connection(settings, connect=partial(self._connect, client)) as conn:
                yield conn

    async def _elect(self, kind: str, random: Random) -> float:
        """Replace the master, wait until the old one is back, and return when this began."""
        cluster, failover_time = self._cluster, self._failover_time
        old = await cluster.wait_for_master()
        await trio.sleep(random.uniform(0.05, 0.3))
        start, away = trio.current_time(), failover_time + random.uniform(0.11, 0.4)
        self.counts[kind] += 1
        self.trace.note("election", f"{kind}: {old.http_port}")
        if kind.startswith("resign"):
            cluster.resign(successor=old if kind == "resign and stay" else None, late=random.choice((0, 0.9)))
        if kind == "resign and die":
            await trio.sleep(random.uniform(0, _UNDER_WAY * failover_time))
        if kind in ("resign and die", "kill"):
            old.faults.kill(away)
        elif kind == "stop":
            old.faults.restart(away, graceful=True)
            await trio.sleep(away)
        elif kind == "pause":
            old.faults.pause(away)
        elif kind == "isolate":
            cluster.isolate(old)
            await trio.sleep(away)
            cluster.rejoin(old)
        await cluster.wait_for_master()
        return start

    @property
    def _has_slow_start(self) -> bool:
        return self._is_grpc and self.random_source("starts").random() >= 0.5

    async def _start_slowly(self, *, usual_lag: float = 0.0) -> None:
        """On half of the days over gRPC, restart the node that clients of one address use, and wait until it serves."""
        if not self._has_slow_start:
            return
        cluster = self._cluster
        random = self.random_source("starts")
        # The first number has decided that there is a start.
        random.random()
        node = cluster.nodes[0]
        kind = random.choice(STARTS)
        seconds = random.uniform(0.3, 2)
        self.counts[kind] += 1
        self.trace.note("election", f"{kind} for {seconds:.1f} s")
        if kind == "start without a quorum":
            for each in cluster.nodes:
                cluster.kill(each)
            cluster.start(node)
            await trio.sleep(seconds)
            for each in cluster.nodes:
                cluster.start(each)
        else:
            cluster.kill(node)
            await cluster.wait_for_master()
            cluster.lag(node, seconds)
            cluster.start(node)
            await trio.sleep(seconds)
            cluster.lag(node, usual_lag)
        await cluster.wait_for_master()
        await trio.sleep(0.3)


class _ElectionDay(DayOfElections):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, "elect")
        random = self.random_source("plan")
        self._is_grpc = seed % 2 == 1
        self._version = "26.1" if self._is_grpc else random.choice(("4.1.1", "23.10", "23.10"))
        self._user = random.choice(LOGINS)
        self._failover_time = random.choice((0.3, 0.5, 1.0))
        self._is_new = random.random() < 0.1
        self._elections = random.choices(ELECTIONS, _WEIGHTS, k=random.choice((1, 1, 1, 2)))
        self._latencies = {"A": random.uniform(0.005, 0.04), "B": random.uniform(0.02, 0.04)}
        (self._route,) = random.choices(ROUTES, (6, 1, 1))
        self._has_proxy = self._is_grpc and random.random() < 0.3
        # A replica passes no atomic append on.
        self._has_atomic_appends = self._is_grpc and random.random() < 0.4 and self._route != "to a replica"
        self._has_group = self._is_grpc and random.random() < 0.25
        self._has_loads, self._has_admin = random.random() < 0.5, random.random() < 0.5
        # Batches that come from far away can miss the time in which a master that resigns still takes writes.
        self._latencies |= {"C": random.uniform(0.02, 0.12), "admin": 0.005}
        self._ledger = ElectionLedger(self.trace)
        self._is_over = False

    async def play(self) -> None:
        self.trace.note("plan", f"{self._version} as {self._user}, {self._route}, failover in {self._failover_time} s")
        self.counts[self._route] += 1
        async with (
            open_cluster(
                port=None,
                version=self._version,
                users=USERS | {_RENAMED: User("changeit")},
                failover_time=self._failover_time,
                elected=not self._is_new,
                random=self.random_source("cluster"),
                now=wall_clock,
            ) as self._cluster,
            self._connected("A", self._route) as first,
            self._connected("B", "to the master") as second,
            self._connected("C", self._route, max_in_flight=_IN_FLIGHT) if self._has_loads else nullcontext() as third,
        ):
            await self.provision(await self._cluster.wait_for_master(), self._user)
            for node in self._cluster.nodes:
                node.faults.delay(0.01)
            async with self._consuming(second) if self._has_group else nullcontext():
                await self._write(first, second, third)
            for conn in filter(None, (first, second, third)):
                assert_nothing_left(conn)
            master = await self._cluster.wait_for_master()
            # Writes that are committed late must show.
            await trio.sleep(1)
            is_ordered = (self._is_grpc or self._user == "admin") and self._route == "to the master"
            for problem in self._ledger.problems(master.store, ordered=("A", "B") if is_ordered else ("B",)):
                self.trace.problem(problem)
        self.counts["acknowledged"] = sum(isinstance(append.outcome, WriteResult) for append in self._ledger.appends)

    async def _write(self, first: Connection, second: Connection, third: Connection | None) -> None:
        """Run the writers during the elections, and the one that never pauses until the others have finished."""
        finished = trio.Event()
        async with trio.open_nursery() as background:
            background.start_soon(self._write_without_pause, second, finished)
            async with self._erasing(second, first), trio.open_nursery() as nursery:
                if third is not None:
                    nursery.start_soon(self._load, third, self.random_source("loads"))
                    # A load begins with some round trips, and the first election is to meet its batches.
                    await trio.sleep(3 * self._latencies["C"])
                for writer in (self._write_with_pauses, self._write_in_bursts, self._write_alone, self._compete):
                    nursery.start_soon(writer, first, self.random_source(writer.__name__))
                if self._has_atomic_appends:
                    nursery.start_soon(self._write_atomically, first, self.random_source("atomic"))
                if self._has_proxy:
                    nursery.start_soon(self._act_like_a_proxy, self.random_source("proxy"))
                starts = await self._hold_elections()
                await self._start_slowly()
                self._is_over = True
            finished.set()
        # `append_many` does not search for appends in doubt, so they would distort these figures.
        for append in (append for append in self._ledger.appends if append.client != "C"):
            is_unknown = isinstance(append.outcome, OutcomeUnknown)
            self.counts["unknown"] += is_unknown
            self.counts["interrupted"] += is_unknown or any(self._interrupts(start, append) for start in starts)

    async def _hold_elections(self) -> list[float]:
        """Return when each began. The `Admin` works only meanwhile, because it does not wait if all nodes die."""
        random = self.random_source("elections")
        finished = trio.Event()
        async with trio.open_nursery() as nursery:
            if self._has_admin:
                nursery.start_soon(self._administer, self.random_source("admin"), finished)
            starts = [await self._elect(kind, random) for kind in self._elections]
            finished.set()
        return starts

    def _interrupts(self, start: float, append: Append) -> bool:
        """Return whether an append was under way when an election began, and had to wait for its end."""
        return append.began < start + _UNDER_WAY * self._failover_time and append.ended > start + self._failover_time

    @asynccontextmanager
    async def _erasing(self, deleting: Connection, appending: Connection) -> AsyncIterator[None]:
        """On some days, hard-delete streams and scavenge during the block."""
        async with trio.open_nursery() as nursery:
            # A group loses an event if it is loaded after the event of its checkpoint was scavenged.
            if (random := self.random_source("eraser")).random() < 0.4 and not self._has_group:
                eraser = Eraser(lambda: self._cluster.nodes, random, self.trace, self.counts)
                nursery.start_soon(partial(eraser.run, deleting, appending, pause=0.1, over_tcp=not self._is_grpc))
            yield
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def _consuming(self, conn: Connection) -> AsyncIterator[None]:
        """Consume the shared stream through a group on `$all`, and check after the block that nothing is missing."""
        handled: set[int] = set()

        async def consume() -> None:
            async with conn.subscribe_persistent(ALL, "group") as events:
                async for event in events:
                    handled.add(int(event.type))
                    await events.ack(event)

        self.counts["group"] += 1
        settings = PersistentSettings()
        if self._has_slow_start:
            # Servers move the checkpoint of a group with a filter past waiting events, which a restart then loses.
            settings = PersistentSettings(checkpoint_min_count=_NEVER, checkpoint_max_count=_NEVER)
        await conn.create_persistent(ALL, "group", settings, filter=Filter.by_stream(_SHARED), credentials=ADMIN)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume)
            yield
            stored = set(stored_serials((await self._cluster.wait_for_master()).store, _SHARED))
            deadline = trio.current_time() + _PATIENCE
            while handled < stored and trio.current_time() < deadline:  # noqa: ASYNC110 - simulated time costs nothing
                await trio.sleep(0.25)
            nursery.cancel_scope.cancel()
        if handled != stored:
            self.trace.problem(f"the group missed {sorted(stored - handled)} and invented {sorted(handled - stored)}")

    # --- faults

    async def _act_like_a_proxy(self, random: Random) -> None:
        """Now and then, ask the clients of a node to leave, or reset one of their calls."""
        while not self._is_over:
            await trio.sleep(random.uniform(0, 0.8))
            faults = (self._cluster.master or random.choice(self._cluster.nodes)).faults
            fault = random.choice((faults.go_away, faults.reset_call))
            self.counts[fault.__name__] += 1
            fault()

    # --- writers

    async def _write_without_pause(self, conn: Connection, finished: trio.Event) -> None:
        while not finished.is_set():
            await self._ledger.append("B", conn, _SHARED)

    async def _write_with_pauses(self, conn: Connection, random: Random) -> None:
        while not self._is_over:
            await self._ledger.append("A", conn, _SHARED, size=random.choice((1, 1, 3)))
            await trio.sleep(random.uniform(0, 0.15))

    async def _write_in_bursts(self, conn: Connection, random: Random) -> None:
        """Start appends one after another without waiting for their answers."""
        async with trio.open_nursery() as nursery:
            while not self._is_over:
                for _ in range(random.randint(1, 3)):
                    nursery.start_soon(partial(self._ledger.append, "A", conn, _SHARED))
                    await trio.sleep(random.uniform(0.001, 0.02))
                await trio.sleep(random.uniform(0.05, 0.5))

    async def _write_alone(self, conn: Connection, random: Random) -> None:
        """Write short streams of its own, each append with the number of the one before."""
        streams = 0
        while not self._is_over:
            streams += 1
            for expected in (NO_STREAM, 0):
                append = await self._ledger.append("A", conn, f"own-{streams}", expected=expected)
                if isinstance(append.outcome, WrongExpectedVersion):
                    self.trace.problem(f"{append} was refused, although nobody else writes there")
                if not isinstance(append.outcome, WriteResult):
                    break
                await trio.sleep(random.uniform(0, 0.15))

    async def _write_atomically(self, conn: Connection, random: Random) -> None:
        """Append to the shared stream and to one of its own, in either order, and there sometimes with a number."""
        while not self._is_over:
            number = random.choice((ANY, self._ledger.last_numbers.get(_PAIRED, ANY)))
            parts = random.sample([(_SHARED, ANY), (_PAIRED, number)], 2)
            self.counts["atomic"] += 1
            await self._ledger.append_atomically("A", conn, dict(parts))
            await trio.sleep(random.uniform(0, 0.15))

    async def _load(self, conn: Connection, random: Random) -> None:
        """Call `append_many` for streams of its own."""
        while not self._is_over:
            self.counts["append_many"] += 1
            streams = [f"load-{random.randrange(3)}" for _ in range(random.randint(30, 100))]
            await self._ledger.append_many("C", conn, streams)
            await trio.sleep(random.uniform(0, 0.2))

    async def _administer(self, random: Random, finished: trio.Event) -> None:
        """Read and change through an `Admin`. Nothing may fail, except that a change can be in doubt."""
        settings = self._settings("to the master").replace(username=ADMIN.login)
        async with open_admin(settings, connect=partial(self._connect, "admin")) as admin:
            while not finished.is_set():
                self.counts["admin"] += 1
                await (self._ledger.rename(admin, _RENAMED) if random.random() < 0.7 else self._list_groups(admin))
                await trio.sleep(random.uniform(0, 0.05))

    async def _list_groups(self, admin: Admin) -> None:
        try:
            await admin.groups()
        except TrioExtremeError as error:
            self.trace.problem(f"a read of Admin failed: {error!r}")

    async def _compete(self, conn: Connection, random: Random) -> None:
        """Append to the shared stream with the last number that anybody was told, which is seldom right."""
        while not self._is_over:
            if _SHARED in self._ledger.last_numbers:
                await self._ledger.append("A", conn, _SHARED, expected=self._ledger.last_numbers[_SHARED])
            await trio.sleep(random.uniform(0, 0.3))
