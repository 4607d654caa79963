"""All kinds of calls at once through a real proxy that reloads: no error, nothing lost, and no append doubled."""

from collections import defaultdict
from itertools import count
from typing import NamedTuple

import pytest
import trio

import trio_extreme as te
from tests.support.helpers import assert_nothing_left
from tests.support.service_user import ADMIN

pytestmark = [pytest.mark.proxies, pytest.mark.service_user]

MIB = 1 << 20


class Amount(NamedTuple):
    """The traffic goes on until all of these are reached, so a slow machine only takes longer."""

    seconds: float
    appended: int
    acks: int
    reloads: int


class Traffic:
    def __init__(self, conn, amount):
        self.conn = conn
        self.amount = amount
        #: By stream, the ids of the events whose appends have returned.
        self.written = defaultdict(list)
        self.appended = self.reloads = 0
        self.acked = set()
        self.caught_up, self.live = [], []
        self._ends_at = trio.current_time() + amount.seconds

    @property
    def goes_on(self):
        amount = self.amount
        is_short = self.appended < amount.appended or len(self.acked) < amount.acks or self.reloads < amount.reloads
        return is_short or trio.current_time() < self._ends_at

    async def append(self, stream, number, size, **options):
        events = [te.NewEvent("happened", bytes(size)) for _ in range(number)]
        await self.conn.append(stream, events, **options)
        self.written[stream] += [event.id for event in events]
        self.appended += number * size

    async def append_in_turn(self):
        while self.goes_on:
            await self.append("orders", 1, 5000, expected=len(self.written["orders"]) - 1)
            await self.append("notes", 2, 100)
            await trio.sleep(0.02)

    async def append_in_bursts(self):
        for burst in count():
            async with trio.open_nursery() as nursery:
                for number in range(100):
                    nursery.start_soon(self.append, f"burst-{burst}-{number}", 1, 20_000)
            await trio.sleep(self.amount.seconds / 15)
            if self.appended >= self.amount.appended and trio.current_time() >= self._ends_at:
                return

    async def delete(self):
        for number in count():
            stream = f"gone-{number}"
            await self.conn.append(stream, te.NewEvent("happened"), expected=te.NO_STREAM)
            await self.conn.delete_stream(stream, expected=0, credentials=ADMIN)
            assert await self.conn.last_number(stream) is None
            await trio.sleep(0.02)
            if not self.goes_on:
                return

    async def read(self):
        while self.goes_on:
            ids = self.written["notes"]
            start, end = max(len(ids) - 20, 0), len(ids)
            if ids:
                reader = self.conn.read_stream("notes", start=start, count=end - start)
                assert [event.id async for event in reader] == ids[start:end]
            await trio.sleep(0.01)

    async def feed_group(self):
        pause = 200 * self.amount.seconds / self.amount.acks / 2
        while self.goes_on:
            if len(self.written["work"]) < min(len(self.acked) + 2000, self.amount.acks * 1.2):
                await self.append("work", 200, 10)
            await trio.sleep(pause)

    async def consume(self):
        async with self.conn.subscribe_persistent("work", "workers", in_flight=200) as events:
            async for event in events:
                await events.ack(event)
                self.acked.add(event.id)

    async def follow(self, subscription, ids, task_status):
        async with subscription as events:
            task_status.started()
            async for batch in events.batches():
                ids += [event.id for event in batch]

    async def reload(self, proxy):
        while self.goes_on:
            await trio.sleep(self.amount.seconds / (self.amount.reloads + 1))
            proxy.reload()
            self.reloads += 1

    async def run(self, proxy):
        await self.conn.create_persistent("work", "workers", te.PersistentSettings(start_from=0), credentials=ADMIN)
        async with trio.open_nursery() as readers:
            await readers.start(self.follow, self.conn.subscribe("orders"), self.caught_up)
            await readers.start(self.follow, self.conn.subscribe_live("notes"), self.live)
            readers.start_soon(self.consume)
            async with trio.open_nursery() as writers:
                for work in (self.append_in_turn, self.append_in_bursts, self.delete, self.read, self.feed_group):
                    writers.start_soon(work)
                writers.start_soon(self.reload, proxy)
            with trio.move_on_after(20):  # noqa: ASYNC912 - it waits only while a reader is behind
                while self.is_behind():  # noqa: ASYNC110 - three tasks make progress
                    await trio.sleep(0.05)
            readers.cancel_scope.cancel()

    def is_behind(self):
        received = {"orders": self.caught_up, "notes": self.live, "work": self.acked}
        return any(len(ids) < len(self.written[stream]) for stream, ids in received.items())


SHORT = Amount(seconds=5, appended=6 * MIB, acks=5000, reloads=3)
LONG = Amount(seconds=120, appended=20 * MIB, acks=100_000, reloads=12)


@pytest.mark.parametrize("amount", [SHORT, pytest.param(LONG, marks=pytest.mark.long)], ids=["short", "long"])
async def test_traffic_through_a_proxy_that_reloads(node, proxy, amount):
    async with te.open_connection(proxy.service_url) as conn:
        traffic = Traffic(conn, amount)
        await traffic.run(proxy)
        assert_nothing_left(conn)
    assert traffic.caught_up == traffic.written["orders"]
    assert traffic.live == traffic.written["notes"]
    assert traffic.acked == set(traffic.written["work"])
    async with te.open_connection(node.settings) as direct:
        stored = defaultdict(list)
        async for event in direct.read_all():
            if not event.stream.startswith(("$", "gone-")):
                stored[event.stream].append(event.id)
    assert stored == traffic.written
