"""Days behind a proxy: the client's connection stays open while the server restarts, freezes, is upgraded or restored.

When 26.2 stops, it denies calls for a while. So does 26.1 when it starts, and a node with a new disk refuses the
password. None of that may end anything.

A restore loses the last events of two streams. One is written all the time, and must get no event twice. The other is
quiet, and its subscription must report that it is ahead of the server.

On half of the days, streams are hard-deleted and the node scavenges.
"""

from collections import defaultdict
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from itertools import count
from unittest.mock import patch
from uuid import UUID

import trio

import trio_extreme as te
from tests.simulation.day import Day, wall_clock
from tests.simulation.erasing import Eraser
from tests.support.other_servers import as_26_2
from tests.support.service_user import ADMIN, USERS
from trio_extreme.embedded import open_node
from trio_extreme.engine.engine import Engine

FAULTS = ("restart", "stop", "freeze", "upgrade", "restore", "stop of 26.2")
RECOVERY = 10.0
"""Seconds after the server is back in which everything must flow again."""
_STREAMS = ("any", "numbered", "bulk", "quiet", "jobs")
_LOST = 12
"""Events that a restore loses of a stream: more than the first page of a search."""


def simulate_proxy(seed: int) -> Day:
    """Run the day of this seed. It counts each kind of fault."""
    return _ProxyDay(seed, "proxy").run()


class _ProxyDay(Day):
    async def play(self):
        self._random, self._serials = self.random_source("plan"), count(1)
        # By stream, the ids of the events whose appends have returned, without those that a restore has lost.
        self._written = defaultdict(list)
        self._followed, self._jobs, self._lost = [], set(), set()
        self._reads = self._aheads = 0
        self._is_over = False
        self._login = self.draw_login()
        self._disks = self.random_source("new disks")
        async with trio.open_nursery() as self._nodes:
            self._away = await self._open_node("23.10")
            self._away.faults.kill()
            self._node = await self._open_node("23.10")
            self._proxy = self._node.faults.proxy(status=self._random.choice((404, 500, 502, 503)))
            async with self._connected(self._node.connect) as direct:
                await direct.create_persistent("jobs", "g")
            async with self._connected(self._proxy.connect, self._login) as self._conn:
                await self._work()
                await self._check()
            self._nodes.cancel_scope.cancel()

    async def _open_node(self, version):
        async def serve(task_status):
            async with open_node(
                port=None, version="26.1" if is_26_2 else version, users=USERS, random=random, now=wall_clock
            ) as node:
                task_status.started(node)
                await trio.sleep_forever()

        random = self.random_source(f"node {next(self._serials)}")
        is_26_2 = version.startswith("26.2")
        with as_26_2(denying=random.uniform(0.01, 1)) if is_26_2 else nullcontext():
            node = await self._nodes.start(serve)
        await self.provision(node, self._login)
        return node

    @asynccontextmanager
    async def _connected(self, connect, login=ADMIN.login):
        seeded = partial(Engine, rng=self.random_source(f"client {next(self._serials)}"), now=wall_clock)
        with patch("trio_extreme.client.connection.Engine", seeded):
            async with te.open_connection(f"esdb://{login}:changeit@db:2113?tls=false", connect=connect) as conn:
                yield conn

    def _events(self, number):
        return [te.NewEvent("happened", id=UUID(int=next(self._serials))) for _ in range(number)]

    # --- the work

    async def _work(self):
        await self._append("quiet", self._events(3 * _LOST + 1))
        await self._append("any", self._events(3 * _LOST + 1))
        async with trio.open_nursery() as readers:
            for read in (self._follow, self._follow_quiet, self._consume):
                readers.start_soon(read)
            if (random := self.random_source("eraser")).random() < 0.5:
                eraser = Eraser(lambda: [self._node], random, self.trace, self.counts)
                readers.start_soon(partial(eraser.run, self._conn, self._conn, pause=1, over_tcp=False))
            async with trio.open_nursery() as writers:
                for step in (self._append_any, self._append_numbered, self._load, self._read):
                    writers.start_soon(self._repeat, step)
                for fault in self._random.choices(FAULTS, k=2):
                    await trio.sleep(self._random.uniform(1, 3))
                    await self._break(fault)
                    await self._wait_until_all_flows()
                self._is_over = True
            await trio.sleep(1)
            readers.cancel_scope.cancel()

    async def _repeat(self, step):
        random = self.random_source(step.__name__)
        while not self._is_over:
            await step()
            await trio.sleep(random.uniform(0, 0.8))

    async def _append(self, stream, events, expected=te.ANY):
        await self._conn.append(stream, events, expected=expected)
        self._written[stream] += [event.id for event in events]

    async def _append_any(self):
        await self._append("any", self._events(2))

    async def _append_numbered(self):
        await self._append("numbered", self._events(1), len(self._written["numbered"]) - 1)

    async def _load(self):
        events = self._events(3)
        rest = [te.NewAppend("bulk", event, n) for n, event in enumerate(events, len(self._written["bulk"]) - 1)]
        while rest:
            try:
                await self._conn.append_many(rest)
                break
            except te.AppendsFailed as failure:
                if not isinstance(failure.error, te.NotReady | te.OutcomeUnknown):
                    raise
                rest = [append for index, append in enumerate(rest) if index not in failure.written]
            await trio.sleep(0.1)
        self._written["bulk"] += [event.id for event in events]

    async def _read(self):
        ids = self._written["numbered"][:5]
        read = [event.id async for event in self._conn.read_stream("numbered", count=5, missing_ok=True)]
        if read[: len(ids)] != ids:
            self.trace.problem("a read lacks events")
        self._reads += 1

    async def _follow(self):
        async with self._conn.subscribe("numbered", on_ahead="raise") as events:
            async for event in events:
                self._followed.append(event.id)

    async def _follow_quiet(self):
        while True:
            try:
                async with self._conn.subscribe("quiet", on_ahead="raise") as events:
                    async for _ in events:
                        pass
            except te.CheckpointBeyondEnd:
                self._aheads += 1

    async def _consume(self):
        async with self._conn.subscribe_persistent("jobs", "g") as events:
            async for event in events:
                self._jobs.add(event.id)
                await events.ack(event)

    # --- the faults

    async def _break(self, fault):
        seconds = self._random.choice((0, self._random.uniform(0, 9)))
        self.trace.note("fault", f"{fault} for {seconds:.1f} s")
        self.counts[fault] += 1
        if fault == "stop of 26.2" and not self._node.version.startswith("26.2"):
            # The client may not have noticed the upgrade by the time of the stop.
            await self._replace(0, "26.2")
            await trio.sleep(self._random.uniform(0, 2))
        faults = self._node.faults
        if self._random.random() < 0.5:
            # An append is written, and its answer is lost with the server.
            faults.drop_reply()
            await trio.sleep(0.5)
        if fault == "freeze":
            faults.pause(seconds)
        elif fault in ("restart", "stop", "stop of 26.2"):
            faults.restart(seconds, graceful=fault != "restart")
        else:
            version = self._node.version if fault == "restore" else max(self._node.version, "26.1")
            await self._replace(seconds, version, is_restore=fault == "restore")
            return
        if fault == "restart":
            seconds += self._maybe_lose_users()
        await trio.sleep(seconds)

    def _maybe_lose_users(self):
        """Let some nodes start as with a new disk. Return for how many seconds they refuse passwords."""
        if self._disks.random() < 0.5:
            return 0
        seconds = self._disks.uniform(0, 6)
        self.trace.note("fault", f"a new disk for {seconds:.1f} s")
        self.counts["new disk"] += 1
        self._node.faults.starting(silent=0, refusing=seconds, groupless=0)
        return seconds

    async def _replace(self, seconds, version, *, is_restore=False):
        """Lead the proxy to a new node with the events of the old one."""
        self._proxy.switch(self._away)
        self._node.faults.clear()
        self._node.faults.restart()
        old, self._node = self._node, await self._open_node(version)
        async with self._connected(old.connect) as source, self._connected(self._node.connect) as target:
            for stream in _STREAMS:
                ids = [event.id async for event in source.read_stream(stream, missing_ok=True)]
                if is_restore and stream in ("any", "quiet"):
                    self._lost.update(ids[-_LOST:])
                    del ids[-_LOST:]
                await target.append(stream, [te.NewEvent("happened", id=each) for each in ids])
            await target.create_persistent("jobs", "g")
        # A server that has started remembers no ids.
        self._node.faults.restart()
        await trio.sleep(seconds)
        refusing = self._maybe_lose_users()
        self._proxy.switch(self._node)
        await trio.sleep(refusing)

    def _progress(self):
        return [*(len(self._written[stream]) for stream in _STREAMS[:3]), len(self._followed), self._reads]

    async def _wait_until_all_flows(self):
        before, (job,) = self._progress(), self._events(1)
        with trio.move_on_after(RECOVERY) as waiting:
            await self._append("jobs", [job])
            while (  # noqa: ASYNC110 - many tasks make progress
                job.id not in self._jobs
                or self._aheads < self.counts["restore"]
                or any(map(int.__ge__, before, self._progress(), strict=True))
            ):
                await trio.sleep(0.25)
        if waiting.cancelled_caught:
            state = f"{before} became {self._progress()}, job: {job.id in self._jobs}, restores noticed: {self._aheads}"
            self.trace.problem(f"not everything flows again: {state}")

    async def _check(self):
        for stream in _STREAMS:
            stored = [event.id async for event in self._conn.read_stream(stream)]
            written = self._written[stream]
            # An append in doubt is sent again if a restore has lost it.
            if stored != [each for each in written if each not in self._lost or each in stored]:
                self.trace.problem(f"stream {stream!r} has lost, doubled or reordered events")
        if self._followed != self._written["numbered"]:
            self.trace.problem("the subscription has gaps or duplicates")
        if self._aheads != self.counts["restore"] or self._conn.statistics().reconnects:
            self.trace.problem("a restore was imagined, or the connection to the proxy was lost")
        if self.counts["upgrade"]:
            await self._conn.append_atomically([te.NewAppend(stream, self._events(1)) for stream in "ab"])
