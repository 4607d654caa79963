"""The standbys of a connection ask together for the end of the log, and each finds its own lag."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import Seen, listen
from trio_extreme import ALL, Filter, MemoryCheckpoints, NewEvent, OperationTimedOut, open_connection, run_listeners

TICKS_IN_8_SECONDS = 10


@asynccontextmanager
async def standing_by(conn, node, filters):
    """Yield standbys with a connection of their own. Their active replicas are paused."""
    store = MemoryCheckpoints()

    def replica(conn, **options):
        options |= {"checkpoints": store, "standby": True}
        return [listen(conn, Seen(), ALL, name=f"m{n}", filter=each, **options) for n, each in enumerate(filters)]

    async with open_connection(node.settings, connect=node.connect) as other:
        standbys = replica(other)
        async with run_listeners(*replica(conn, paused=True)), run_listeners(*standbys):
            await trio.sleep(2)
            yield other, standbys


@pytest.mark.parametrize("count", [1, 20, 100])
async def test_the_requests_do_not_grow_with_the_standbys(conn, node, count, monkeypatch):
    def counting(method):
        def call(self, *arguments, **options):
            calls.extend([method.__name__] * (self is other))
            return method(self, *arguments, **options)

        return call

    calls = []
    filters = [Filter.by_stream(f"order{number}-") for number in range(count)]
    async with standing_by(conn, node, filters) as (other, standbys):
        for method in (type(other).head, type(other).read_all, type(other).subscribe_all):
            monkeypatch.setattr(type(other), method.__name__, counting(method))
        await trio.sleep(8)
        assert calls == ["head"] * TICKS_IN_8_SECONDS
        calls.clear()
        await conn.append("order0-1", new_events(3))
        await trio.sleep(0.8)
        assert calls == ["head", "read_all"]
        assert [each.status.lag_events for each in standbys] == [3] + [0] * (count - 1)


async def test_another_standby_repeats_a_shared_read_that_has_failed(conn, node, monkeypatch):
    @asynccontextmanager
    async def fail_slowly():
        await trio.sleep(0.01)  # The other standbys begin to wait for this read.
        raise OperationTimedOut("the server has not answered")
        yield

    def fail_once(self, **options):
        if self is not other:
            return read_all(self, **options)
        monkeypatch.setattr(type(other), "read_all", read_all)
        return fail_slowly()

    read_all = type(conn).read_all
    async with standing_by(conn, node, [Filter.by_stream("order-")] * 3) as (other, standbys):
        await conn.append("order-1", new_events(3))
        monkeypatch.setattr(type(other), "read_all", fail_once)
        await trio.sleep(0.8)  # One tick passes.
        assert Counter(each.status.lag_events for each in standbys) == {None: 1, 3: 2}
        await trio.sleep(0.8)  # The next tick corrects the standby whose read has failed.
        assert [each.status.lag_events for each in standbys] == [3, 3, 3]


@pytest.mark.parametrize("size", [10, 50_000], ids=["small", "large"])
async def test_each_filter_finds_its_lag_within_a_second(conn, node, version, size):
    filters = [Filter.by_stream("order-"), Filter.by_type("Paid"), Filter.by_stream(regex="-2$"), Filter.by_type("No")]
    async with standing_by(conn, node, filters) as (other, standbys):
        before = other.statistics().bytes_received
        await conn.append("order-1", [NewEvent("Placed"), NewEvent("Paid")])
        await conn.append("picture-1", [NewEvent("Taken", b"x" * size) for _ in range(4)])
        await conn.append("invoice-2", [NewEvent("Paid"), NewEvent("Paid"), NewEvent("Sent")])
        await trio.sleep(1)
        assert [each.status.lag_events for each in standbys] == [2, 3, 3, 0]
        # 4.1.1 cannot filter, so each standby downloads the four pictures once.
        pictures = len(standbys) * 4 * size if version == "4.1.1" else 0
        assert other.statistics().bytes_received - before < 20_000 + pictures
