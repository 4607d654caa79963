"""After an election, a connection that reads moves to the new leader. One that only subscribes stays."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from tests.support.helpers import assert_nothing_left
from tests.support.isolation import both_protocols, open_scene
from tests.support.listening import Seen, listen, running
from trio_extreme import Redirected

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def read_stream(conn):
    return [event.number async for event in conn.read_stream("people")][-1]


async def read_event(conn):
    return (await conn.read_event("people", 0)).number


async def keep_reading(conn, seconds, read=read_stream):
    for _ in range(seconds):
        await read(conn)
        await trio.sleep(1)


@asynccontextmanager
async def open_reader(grpc, version="23.10", **settings):
    """Yield a cluster with one event, and a plain user's connection to it."""
    async with open_scene(grpc, version) as scene:
        await scene.append()
        await trio.sleep(1)
        async with scene.open(**settings) as conn:
            yield scene, conn


@pytest.mark.parametrize(("grpc", "version"), [(False, "3.9.4"), (False, "5.0.11"), (False, "23.10"), (True, "26.1")])
@pytest.mark.parametrize("read", [read_stream, read_event])
async def test_a_reader_sees_acknowledged_events_after_each_election(grpc, version, read, caplog):
    async with open_reader(grpc, version) as (scene, conn):
        for elections in (1, 2):
            previous = scene.cluster.resign()
            await keep_reading(conn, 25, read)
            scene.cluster.lag(previous, 1)
            await scene.append()
            assert await read_stream(conn) == elections
            assert conn.statistics().reconnects == elections
            scene.cluster.lag(previous, 0)
        assert_nothing_left(conn)
    assert caplog.text == ""


@both_protocols
async def test_a_rare_reader_moves_before_its_next_read(grpc):
    async with open_reader(grpc) as (scene, conn):
        await read_stream(conn)
        await trio.sleep(60)
        changes = conn.changes()
        await anext(changes)
        scene.cluster.resign()
        with trio.fail_after(25):
            change = await anext(changes)
        leader = scene.cluster.master
        assert change == Redirected((leader.host, leader.http_port if grpc else leader.port))


@both_protocols
async def test_a_subscriber_stays_until_it_reads(grpc):
    seen = Seen()
    async with open_reader(grpc) as (scene, conn):
        await read_stream(conn)
        async with conn.subscribe_live("people"), running(listen(conn, seen)):
            await trio.sleep(15)
            # This read cannot be stale.
            await read_stream(conn)
            scene.cluster.resign()
            for _ in range(10):
                await trio.sleep(20)
                await scene.append()
            await seen.wait_for(11)
            assert conn.statistics().reconnects == 0
            await keep_reading(conn, 15)
            assert await scene.node_of(conn) is scene.cluster.master
            await scene.append()
            await seen.wait_for(12)


@both_protocols
@pytest.mark.parametrize("mode", ["read", "replica", "any"])
async def test_other_modes_stay(grpc, mode, caplog):
    async with open_reader(grpc, mode=mode) as (scene, conn):
        scene.cluster.resign()
        await keep_reading(conn, 40)
        assert (conn.statistics().reconnects, caplog.text) == (0, "")


@both_protocols
async def test_the_single_address_of_a_follower_stays(grpc, caplog):
    async with open_scene(grpc) as scene:
        await scene.append()
        await trio.sleep(1)
        async with scene.open(single=scene.cluster.replicas[0]) as conn, conn.subscribe_live("people"):
            await keep_reading(conn, 40)
            assert (conn.statistics().reconnects, caplog.text) == (0, "")


@both_protocols
@pytest.mark.parametrize("fault", ["refuses", "is silent"])
async def test_a_reader_stays_while_the_leader_cannot_be_reached(grpc, fault, caplog):
    async def connect(host, port):
        if port not in blocked:
            return await scene.cluster.connect(host, port)
        attempts.append(port)
        if fault == "refuses":
            raise ConnectionRefusedError
        return trio.testing.memory_stream_pair()[0]

    blocked = set()
    attempts = []
    async with open_scene(grpc) as scene:
        await scene.append()
        scene.connect = connect
        successor, other = scene.cluster.replicas
        async with scene.open([other], heartbeat_interval=30) as conn:
            blocked.add(successor.http_port if grpc else successor.port)
            scene.cluster.resign(successor=successor)
            for _ in range(30):
                assert await read_stream(conn) == 0
                await trio.sleep(30)
            assert conn.statistics().reconnects == 0
            assert 3 <= len(attempts) <= 8
            assert 2 <= len(caplog.records) <= 5
            assert f"cannot move to the leader at {successor.host}:{attempts[0]}" in caplog.text
            blocked.clear()
            await trio.sleep(320)
            assert await scene.node_of(conn) is successor


@pytest.mark.slow
@both_protocols
async def test_a_hundred_readers_move_and_no_read_fails(grpc):
    async def read(task_status):
        async with scene.open() as conn:
            task_status.started()
            await keep_reading(conn, 25, read_event)
            assert await scene.node_of(conn) is scene.cluster.master

    async with open_scene(grpc) as scene, trio.open_nursery() as nursery:
        await scene.append()
        await trio.sleep(1)
        for _ in range(100):
            await nursery.start(read)
        scene.cluster.resign()
