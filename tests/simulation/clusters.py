"""Days of a cluster: masters die or stand still, nodes lose each other and their clients, and replicas lag.

On most days one node dies for good, and the others continue. One connection wants the master and another one a
replica. Writers of the soak append through the first, and consumers follow through both. At the end their records are
compared with the cluster's events. On half of the days, streams are hard-deleted and the nodes scavenge.

At the end of each day, the node of one connection is cut off from the others for good, and that connection must go on.
Every fourth day has five nodes. The master is then cut off together with the replica that a connection uses.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Any

import trio

from tests.simulation.day import Day, wall_clock
from tests.simulation.erasing import Eraser
from tests.soak.cluster_load import CAREFUL, STREAMS, make_writers, settings_of, start_consumers
from tests.soak.consumers import until
from tests.soak.ledger import Ledger
from tests.soak.writers import SoleWriter
from tests.support.helpers import assert_nothing_left
from tests.support.service_user import USERS
from trio_extreme import Connection, ConnectionLost
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import Cluster, Node, open_cluster
from trio_extreme.engine.engine import Engine

STORM, PATIENCE = 15.0, 60.0
"""Seconds of faults, and then the most seconds until everything has recovered."""
MOVE_TIME = 25.0
"""Seconds within which a connection leaves a node that has lost its cluster."""

FAULTS = ("kill", "pause", "isolate", "cut off", "lag", "destroy")


def simulate_cluster(seed: int) -> Day:
    """Run the day of this seed. It counts each kind of fault, acknowledged events and redirects."""
    return _ClusterDay(seed).run()


def simulate_former_leader(seed: int) -> Day:
    """Run a day on which a stream's only writer returns to a former leader. Random faults hardly ever cause that."""
    return _FormerLeaderDay(seed).run()


class _ClusterDay(Day):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, "cluster")
        self.ledger = Ledger(self.trace.problem)
        self._cluster: Cluster
        self._login = self.draw_login()
        self._size = 5 if seed % 4 == 1 else 3
        # Nodes that no client reaches, and the one that never comes back.
        self._cut_off: dict[Node, None] = {}
        self._dead: Node | None = None

    async def play(self) -> None:
        random = self.random_source("cluster")
        users = USERS if self._login in USERS else None
        async with open_cluster(self._size, port=None, users=users, random=random, now=wall_clock) as self._cluster:
            await self.provision(self._cluster.master, self._login)
            async with self._connected("write") as writing, self._connected("read") as reading:
                await self._write_and_consume(writing, reading)
                stored = {stream: await self._read(writing, stream) for stream in STREAMS}
                self._check_master(writing)
                for conn in (writing, reading):
                    assert_nothing_left(conn)
            verdict = self.ledger.judge(stored)
            if not verdict.faultless:
                self.trace.problem(str(verdict))

    def _check_master(self, writing: Connection) -> None:
        """A connection that wants the master is connected to the present one."""
        master, address = self._cluster.master, writing._engine._nodes.address
        if master is None or address.port != master.port:
            self.trace.problem(f"the connection that wants the master is one to {address}; that is {master!r}")

    @asynccontextmanager
    async def _connected(self, mode: str) -> AsyncIterator[Connection]:
        settings = settings_of(
            self._cluster,
            mode=mode,
            reconnect_delay=0.05,
            max_reconnect_delay=1,
            attempt_timeout=3,
            operation_timeout=20,
        ).replace(username=self._login)
        engine = Engine(
            settings, self._connect, transport_for(settings), rng=self.random_source("client", of=mode), now=wall_clock
        )
        async with open_engine(engine) as conn:
            yield conn

    async def _connect(self, host: str, port: int) -> trio.abc.Stream:
        if any(port in (node.port, node.http_port) for node in self._cut_off):
            await trio.sleep(0.01)
            raise ConnectionRefusedError
        return await self._cluster.connect(host, port)

    async def _write_and_consume(self, writing: Connection, reading: Connection) -> None:
        """Run the writers during the storm, and the consumers until they have received everything."""
        writers, enough = make_writers(writing, self.ledger, self.random_source("writers")), trio.Event()
        async with trio.open_nursery() as consuming:
            consuming.start_soon(self._count_redirects, writing)
            start_consumers(consuming, self.ledger, STREAMS, master=writing, replica=reading)
            async with trio.open_nursery() as nursery:
                for writer in writers:
                    nursery.start_soon(writer.run, enough)
                async with trio.open_nursery() as erasing:
                    if (random := self.random_source("eraser")).random() < 0.5:
                        eraser = Eraser(lambda: self._cluster.nodes, random, self.trace, self.counts)
                        appending = random.choice((writing, reading))
                        erasing.start_soon(partial(eraser.run, writing, appending, pause=1, over_tcp=True))
                    await self._storm()
                    erasing.cancel_scope.cancel()
                enough.set()
            await self._check_progress(writers[2], reading, "the storm")
            await self._partition(writers, writing, reading)
            consuming.cancel_scope.cancel()
        self.counts["acknowledged"] = self.ledger.acknowledged_events

    async def _check_progress(self, writer: Any, reading: Connection, after: str) -> None:
        with trio.move_on_after(PATIENCE) as scope:
            await writer.write()
            await reading.ping()
            await until(lambda: not self.ledger.behind())
        if scope.cancelled_caught:
            self.trace.problem(f"not everything recovered after {after}: {self.ledger.behind()}")

    async def _partition(self, writers: Sequence[Any], writing: Connection, reading: Connection) -> None:
        """Isolate the node of a connection for good, while appends are under way."""
        random, enough = self.random_source("partition"), trio.Event()
        if self._dead is not None:
            # The other side needs a majority.
            self._cluster.start(self._dead)
        await trio.sleep(random.uniform(2, 12))
        conns = [random.choice((writing, reading))] if self._size == 3 else [writing, reading]
        ports = sorted({conn._engine._nodes.address.port for conn in conns})
        nodes = [node for node in self._cluster.nodes if node.port in ports]
        async with trio.open_nursery() as nursery:
            for writer in writers:
                nursery.start_soon(writer.run, enough)
            await trio.sleep(random.uniform(0, 0.5))
            self.trace.note("weather", f"partition {' and '.join(map(str, ports))}")
            self.counts["pairs"] += len(nodes) == 2 and self._cluster.master in nodes
            self._cluster.isolate(*nodes)
            await trio.sleep(0.5)
            enough.set()
            await trio.sleep(MOVE_TIME - 0.5)
            for conn in (writing, reading):
                if (port := conn._engine._nodes.address.port) in ports:
                    self.trace.problem(f"a connection has stayed on {port}, which has lost its cluster")
        self.counts["partitions"] += 1
        await self._check_progress(writers[2], reading, "the partition")

    async def _count_redirects(self, conn: Connection) -> None:
        async for change in conn.changes():
            self.counts["redirects"] += type(change).__name__ == "Redirected"

    async def _storm(self) -> None:
        """Start one fault after another, some of which overlap, and wait until all have ended."""
        random = self.random_source("weather")
        ends = trio.current_time() + STORM
        async with trio.open_nursery() as nursery:
            while trio.current_time() < ends:
                await trio.sleep(random.uniform(0, 3))
                # Mostly the master is hit.
                node = self._cluster.master if random.random() < 0.7 else None
                node = node or random.choice(self._cluster.nodes)
                kind = random.choice(FAULTS)
                if self._dead is not None and (kind == "destroy" or node is self._dead):
                    continue
                self.counts[kind] += 1
                self.trace.note("weather", f"{kind} {node.port}")
                nursery.start_soon(self._apply_fault, kind, node, random.uniform(0.1, 4), random)

    async def _apply_fault(self, kind: str, node: Node, seconds: float, random: Random) -> None:
        cluster, faults = self._cluster, node.faults
        if kind == "kill":
            cluster.kill(node)
            await trio.sleep(seconds)
            if node is not self._dead:
                cluster.start(node)
        elif kind == "destroy":
            self._dead = node
            cluster.kill(node)
        elif kind == "pause":
            with faults.pause():
                await trio.sleep(seconds)
        elif kind == "isolate":
            cluster.isolate(node)
            await trio.sleep(seconds)
            cluster.rejoin(node)
        elif kind == "cut off":
            self._cut_off[node] = None
            faults.kill_connections()
            await trio.sleep(seconds)
            self._cut_off.pop(node, None)
        else:
            cluster.lag(node, random.uniform(0, 2))
            await trio.sleep(seconds)
            cluster.lag(node, 0)

    async def _read(self, conn: Connection, stream: str) -> list[int]:
        while True:
            try:
                reader = conn.read_stream(stream, missing_ok=True, require_master=True)
                return [event.id.int async for event in reader]
            except ConnectionLost:
                await trio.sleep(0.1)


class _FormerLeaderDay(_ClusterDay):
    async def _write_and_consume(self, writing: Connection, reading: Connection) -> None:
        # There is no other writer, because the embedded node holds a refusal behind an append that it cannot commit.
        writer = SoleWriter(writing, self.ledger, CAREFUL, 1, self.random_source("writers"))
        enough = trio.Event()
        async with trio.open_nursery() as consuming:
            start_consumers(consuming, self.ledger, [CAREFUL], master=writing, replica=reading)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(writer.run, enough)
                await self._return_to_former_leader()
                enough.set()
            await self._check_progress(writer, reading, "the return to a former leader")
            consuming.cancel_scope.cancel()

    async def _return_to_former_leader(self) -> None:
        """Let the clients write to a new leader, and then reach only the old one, which has slept through that."""
        cluster = self._cluster
        await trio.sleep(1)
        former = await cluster.wait_for_master()
        with former.faults.pause():
            cluster.isolate(former)
            self._reach_only([node for node in cluster.nodes if node is not former])
            await cluster.wait_for_master()
            await trio.sleep(3)
            self._reach_only([former])
        await trio.sleep(2)
        self._reach_only(cluster.nodes)
        cluster.rejoin(former)

    def _reach_only(self, nodes: Sequence[Node]) -> None:
        self._cut_off = dict.fromkeys(node for node in self._cluster.nodes if node not in nodes)
        for node in self._cut_off:
            node.faults.kill_connections()
