"""A cluster that loses nodes."""

import pytest
import trio

from tests.embedded.cluster.clustering import (
    FAILOVER,
    Result,
    connect_with_heartbeats,
    count_events,
    gossip,
    redirect_target,
    settle,
    small_cluster,
    states,
    write,
)
from tests.embedded.groups import competing
from tests.embedded.raw_client import append, is_alive, new_events, read_stream, subscribe
from tests.embedded.web.visiting import document, get
from trio_extreme.errors import InvalidArgument
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

NotHandled = schema.NotHandled


async def test_a_killed_master_is_replaced_and_rejoins_as_a_replica(cluster):
    await write(await connect_with_heartbeats(cluster.master), count=5)
    killed = cluster.kill()
    assert cluster.master is None
    with pytest.raises(InvalidArgument, match="there is no master at the moment"):
        cluster.kill()
    for port in (killed.port, killed.http_port):
        with pytest.raises(ConnectionRefusedError):
            await cluster.connect(killed.host, port)
    viewer = cluster.replicas[0]
    # It still redirects to the dead master.
    assert (await redirect_target(await connect_with_heartbeats(viewer))).external_tcp_port == killed.port
    with trio.move_on_after(0.1) as scope:
        await cluster.wait_for_master()
    assert scope.cancelled_caught
    master = await cluster.wait_for_master()
    assert trio.current_time() == pytest.approx(FAILOVER, abs=0.01)
    assert cluster.master is master is not killed
    await settle()
    alive = {port: epoch for port, epoch, up in await gossip(viewer, "externalTcpPort", "epochNumber", "isAlive") if up}
    assert alive == {node.port: 1 for node in cluster.nodes if node is not killed}
    assert await count_events(master) == 5
    assert (await write(await connect_with_heartbeats(master))).last_event_number == 5
    cluster.start(killed)
    await settle()
    assert [await count_events(node) for node in cluster.nodes] == [6, 6, 6]


async def test_a_new_master_forgets_recent_event_ids(cluster):
    """This is why the client searches the stream before it repeats an append with ANY."""
    events = new_events(1)
    for _ in range(2):
        raw = await connect_with_heartbeats(cluster.master)
        for _ in range(2):
            await raw.ask(Command.WRITE_EVENTS, append("people", events))
        killed = cluster.kill()
        await cluster.wait_for_master()
        cluster.start(killed)
        await settle()
    assert await count_events(cluster.master) == 2


async def test_an_unreplicated_write_is_never_visible_and_may_be_lost(cluster):
    master = cluster.master
    writer, reader = await connect_with_heartbeats(master), await connect_with_heartbeats(master)
    await reader.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    for node in cluster.replicas:
        cluster.isolate(node)
    await writer.send(Command.WRITE_EVENTS, append("people", new_events(1)))
    await reader.send(Command.READ_STREAM_EVENTS_FORWARD, read_stream("people"))
    with trio.move_on_after(FAILOVER / 2):
        assert await reader.receive() is None
    assert await is_alive(await connect_with_heartbeats(master))
    cluster.kill(master)
    for node in cluster.nodes:
        cluster.rejoin(node)
    assert [await raw.receive() for raw in (writer, reader)] == [None, None]
    await cluster.wait_for_master()
    cluster.start(master)
    await settle()
    assert [await count_events(node) for node in cluster.nodes] == [0, 0, 0]
    assert len({node.store.log.end for node in cluster.nodes}) == 1


async def test_an_unreplicated_write_survives_if_its_master_returns_in_time(cluster):
    master = cluster.master
    raw = await connect_with_heartbeats(master)
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
    await trio.sleep(0.0005)
    assert await raw.receive_for(0) == []
    cluster.kill()
    cluster.start(master)
    # The event is stored, but hidden until a majority has it.
    assert await count_events(master) == 0
    assert await cluster.wait_for_master() is master
    await settle()
    assert [await count_events(node) for node in cluster.nodes] == [1, 1, 1]


async def test_subscriptions_to_replicas_outlive_the_master(cluster):
    raws = [await connect_with_heartbeats(node) for node in cluster.replicas]
    for raw in raws:
        await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    cluster.kill()
    await write(await connect_with_heartbeats(await cluster.wait_for_master()))
    await settle()
    for raw in raws:
        pushed = await raw.receive()
        assert pushed.command == Command.STREAM_EVENT_APPEARED


async def test_without_a_majority_there_is_no_master(cluster):
    master, replicas = cluster.master, cluster.replicas
    for node in replicas:
        cluster.kill(node)
    assert cluster.master is master
    await trio.sleep(FAILOVER + 0.01)
    assert cluster.master is None
    raw = await connect_with_heartbeats(master)
    reply = await raw.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
    assert (reply.command, reply.message.reason) == (Command.NOT_HANDLED, NotHandled.NotHandledReason.NotReady)
    assert await count_events(master) == 0
    await trio.sleep(60)
    assert await states(master) == ["(Slave)", "(Slave)", "Unknown"]
    cluster.start(replicas[0])
    assert document(await get(replicas[0], "/info"))["state"] == "unknown"
    await cluster.wait_for_master()
    assert trio.current_time() == pytest.approx(60 + 2 * FAILOVER, abs=0.05)
    assert (await write(await connect_with_heartbeats(cluster.master))).result == Result.Success


async def test_an_isolated_master_acknowledges_nothing(cluster):
    old = cluster.master
    raw, idle = await connect_with_heartbeats(old), await connect_with_heartbeats(old)
    await write(raw)
    cluster.isolate(old)
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
    assert await raw.receive_for(FAILOVER / 2) == []
    assert await states(old) == ["(Slave)", "(Slave)", "Master"]
    new = await cluster.wait_for_master()
    await settle()
    # The old master steps down and discards its unreplicated write. It keeps its connections until the network heals.
    assert [await one.receive_for(FAILOVER) for one in (raw, idle)] == [[], []]
    assert await states(old) == ["(Slave)", "(Slave)", "Unknown"]
    assert await states(new) == ["(Master)", "Master", "Slave"]
    assert await count_events(old) == 1
    assert (await write(await connect_with_heartbeats(new))).last_event_number == 1
    cluster.rejoin(old)
    await settle()
    assert [await one.receive() for one in (raw, idle)] == [None, None]
    assert await states(old) == ["Master", "Slave", "Slave"]
    assert [await count_events(node) for node in cluster.nodes] == [2, 2, 2]


async def test_a_master_that_was_paused_too_long_follows_its_successor(cluster):
    old = cluster.master
    raw = await connect_with_heartbeats(old)
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
    await trio.sleep(0.0005)
    with old.faults.pause():
        new = await cluster.wait_for_master()
        assert new is not old
        await settle()
    assert await raw.receive() is None
    assert [await count_events(node) for node in cluster.nodes] == [0, 0, 0]
    await settle()
    assert await states(old) == ["Master", "Slave", "Slave"]


async def test_a_master_that_comes_back_in_time_is_still_the_master(cluster):
    master = cluster.master
    raw = await connect_with_heartbeats(master)
    for begin, end in (
        (lambda: cluster.isolate(master), lambda: cluster.rejoin(master)),
        (master.faults.pause, master.faults.resume),
    ):
        begin()
        await trio.sleep(FAILOVER / 2)
        end()
        await trio.sleep(FAILOVER)
        assert cluster.master is master
        assert (await write(raw)).result == Result.Success
    assert await states(master) == ["Master", "Slave", "Slave"]


async def test_a_replica_that_restarts_catches_up(cluster):
    raw, replica = await connect_with_heartbeats(cluster.master), cluster.replicas[0]
    replica.faults.restart(down=0.5)
    await write(raw, count=3)
    assert await count_events(cluster.replicas[0]) == 3
    await trio.sleep(1)
    replica.faults.restart()
    await settle()
    assert await count_events(replica) == 3


async def test_a_cluster_of_five_survives_two_failures_but_not_three(autojump_clock):
    async with small_cluster(5) as cluster:
        for expected in range(2):
            assert (await write(await connect_with_heartbeats(cluster.master))).last_event_number == expected
            cluster.kill()
            await cluster.wait_for_master()
        assert (await write(await connect_with_heartbeats(cluster.master))).last_event_number == 2
        # A master that only one other follows has no majority of five.
        cluster.kill(cluster.replicas[0])
        raw = await connect_with_heartbeats(cluster.master)
        await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
        assert await raw.receive_for(FAILOVER - 0.1) == []
        assert await count_events(cluster.replicas[0]) == 3


async def test_a_cluster_of_one_node_is_its_own_majority(autojump_clock):
    async with small_cluster(1) as cluster:
        assert (await write(await connect_with_heartbeats(cluster.master))).result == Result.Success
        killed = cluster.kill()
        cluster.start(killed)
        assert await cluster.wait_for_master() is killed
        assert await count_events(killed) == 1


# Groups run only on the master.

CREATE = competing.create(event_stream_id="people", max_retry_count=10)
CONNECT = competing.connect(stream="people")


async def consume(raw):
    """Connect a consumer and return the event numbers that it gets."""
    confirmed, *pushed = await try_to_consume(raw)
    assert confirmed.command == Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION
    return [reply.message.event.event.event_number for reply in pushed]


async def try_to_consume(raw):
    await raw.send(Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, CONNECT)
    return await raw.receive_for(0.5)


async def test_groups_move_with_the_master(cluster):
    old = cluster.master
    raw = await connect_with_heartbeats(old)
    created = await raw.ask(Command.CREATE_PERSISTENT_SUBSCRIPTION, CREATE)
    assert created.message.result == 0
    await write(raw, count=3)
    assert await consume(raw) == [0, 1, 2]
    (refused,) = await try_to_consume(await connect_with_heartbeats(cluster.replicas[0]))
    assert refused.command == Command.NOT_HANDLED
    cluster.isolate(old)
    new = await cluster.wait_for_master()
    await settle()
    # The old master drops its consumers, and the new one delivers the unacked events again.
    dropped = await raw.receive()
    assert dropped.command == Command.SUBSCRIPTION_DROPPED
    assert await consume(await connect_with_heartbeats(new)) == [0, 1, 2]
    (refused,) = await try_to_consume(raw)
    assert refused.command == Command.NOT_HANDLED


async def test_groups_write_nothing_on_replicas(cluster):
    raw = await connect_with_heartbeats(cluster.master)
    await raw.ask(Command.CREATE_PERSISTENT_SUBSCRIPTION, CREATE)
    await write(raw, count=3)
    await consume(raw)
    for _ in range(3):
        killed = cluster.kill()
        await cluster.wait_for_master()
        cluster.start(killed)
        await trio.sleep(5)
        assert len({node.store.log.end for node in cluster.nodes}) == 1
    assert await consume(await connect_with_heartbeats(cluster.master)) == [0, 1, 2]
