"""What clients of both protocols see while a cluster elects a master."""

from uuid import uuid4

import pytest
import trio

from tests.embedded.cluster.clustering import (
    FAILOVER,
    Result,
    connect_with_heartbeats,
    count_events,
    redirect_target,
    settle,
    small_cluster,
    states,
    write,
)
from tests.embedded.raw_client import ADMIN, append, new_events, read_stream, subscribe
from tests.grpc.client import named, open_client, proposed, read_options
from trio_extreme.errors import InvalidArgument
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Reason = schema.NotHandled.NotHandledReason
LEADER = {"requires-leader": "true"}
# Moments within the steps of an election.
RESIGNING, UNKNOWN, NOMINATED = 0.2 * FAILOVER, 0.45 * FAILOVER, 0.7 * FAILOVER


async def read_at_master(raw):
    """Return the number of events, or the reason of the refusal."""
    request = read_stream("people")
    request.require_master = True
    reply = await raw.ask(Command.READ_STREAM_EVENTS_FORWARD, request)
    return Reason(reply.message.reason).name if reply.command == Command.NOT_HANDLED else len(reply.message.events)


def batch(event=None, **expected):
    options = named("people") | (expected or {"any": {}})
    events = [event or proposed()]
    return {
        "correlation_id": {"string": str(uuid4())},
        "options": options,
        "proposed_messages": events,
        "is_final": True,
    }


async def test_gossip_shows_the_steps_of_an_election(autojump_clock):
    async with small_cluster(version="23.10") as cluster:
        old = cluster.resign()
        assert cluster.master is None
        for moment, expected in (
            (RESIGNING, ["Follower", "Follower", "ResigningLeader"]),
            (UNKNOWN, ["Unknown", "Unknown", "Unknown"]),
            (NOMINATED, ["PreLeader", "PreReplica", "PreReplica"]),
            (FAILOVER + 0.01, ["Follower", "Follower", "Leader"]),
        ):
            await trio.sleep_until(moment)
            assert await states(old) == expected
        assert cluster.master not in (old, None)


@pytest.mark.parametrize("keep", [True, False])
async def test_an_append_under_way_times_out_and_is_hidden_until_the_election_ends(cluster, keep):
    successor = cluster.replicas[0]
    old, new = await connect_with_heartbeats(cluster.master), await connect_with_heartbeats(successor)
    await write(old)
    start = trio.current_time()
    cluster.resign(successor=successor, keep=keep)
    assert (await write(old)).result == Result.CommitTimeout
    assert (await write(old)).reason == (await write(new)).reason == Reason.NotReady
    assert [await read_at_master(old), await read_at_master(new)] == [1, "NotMaster"]
    await trio.sleep_until(start + UNKNOWN)
    assert [await read_at_master(old), await read_at_master(new)] == ["NotReady", "NotReady"]
    await trio.sleep_until(start + NOMINATED)
    assert [await read_at_master(old), await read_at_master(new)] == ["NotMaster", 1]
    assert (await redirect_target(old)).external_tcp_port == successor.port
    assert (await write(new)).reason == Reason.NotReady
    assert await cluster.wait_for_master() is successor
    assert await read_at_master(new) == 1 + keep
    assert (await write(old)).last_event_number == 1 + keep


@pytest.mark.parametrize(("expected", "count"), [(-2, 2), (-1, 1)])
@pytest.mark.parametrize("size", [1, 3])
async def test_only_a_number_protects_the_repeat_of_an_inherited_append(size, expected, count, autojump_clock):
    async with small_cluster(size) as cluster:
        request = append("people", new_events(1))
        request.expected_version = expected
        raw = await connect_with_heartbeats(cluster.resign(keep=True))
        await raw.ask(Command.WRITE_EVENTS, request)
        master = await cluster.wait_for_master()
        assert (await raw.ask(Command.WRITE_EVENTS, request)).message.result == Result.Success
        assert await count_events(master) == count


async def test_a_master_that_resigns_still_recognises_a_repeat(cluster):
    raw, request = await connect_with_heartbeats(cluster.master), append("people", new_events(1))
    await raw.ask(Command.WRITE_EVENTS, request)
    cluster.resign(keep=True)
    assert (await raw.ask(Command.WRITE_EVENTS, request)).message.result == Result.Success
    assert await count_events(await cluster.wait_for_master()) == 1


@pytest.mark.parametrize("ended_by", ["time", "write"])
async def test_a_late_commit_comes_after_reads_but_before_any_write(cluster, ended_by):
    raw = await connect_with_heartbeats(cluster.master)
    cluster.resign(successor=cluster.master, keep=True, late=5)
    await write(raw)
    await cluster.wait_for_master()
    assert await read_at_master(raw) == 0
    if ended_by == "time":
        await raw.receive_for(5.1)
        assert await read_at_master(raw) == 1
    else:
        assert (await write(raw)).last_event_number == 1


async def test_by_default_the_oldest_writes_survive(autojump_clock):
    counts = set()
    for seed in range(12):
        async with small_cluster(seed=seed) as cluster:
            raw, events = await connect_with_heartbeats(cluster.resign()), new_events(4)
            for event in events:
                await raw.send(Command.WRITE_EVENTS, append("people", [event]))
            stored = [record.id for record in (await cluster.wait_for_master()).store.records("people")]
            assert stored == [event.event_id for event in events][: len(stored)]
            counts.add(len(stored))
    assert counts > {0, 4}


async def test_subscribers_get_an_inherited_event_once_and_only_after_the_election(cluster):
    raws = [await connect_with_heartbeats(node) for node in cluster.nodes]
    for raw in raws:
        await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    await write(await connect_with_heartbeats(cluster.resign(keep=True)))
    assert [await raw.receive_for(0.2) for raw in raws] == [[], [], []]
    await cluster.wait_for_master()
    assert [len(await raw.receive_for(0.1)) for raw in raws] == [1, 1, 1]


async def test_writes_under_way_outlive_a_master_that_is_killed(cluster):
    raw = await connect_with_heartbeats(old := cluster.resign(keep=True))
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
    await settle()
    cluster.kill(old)
    assert await raw.receive() is None
    assert await count_events(await cluster.wait_for_master()) == 1


async def test_a_successor_that_is_cut_off_gives_up_and_another_is_elected(cluster):
    successor = cluster.replicas[0]
    await write(await connect_with_heartbeats(cluster.resign(successor=successor, keep=True)))
    await trio.sleep_until(NOMINATED)
    cluster.isolate(successor)
    master = await cluster.wait_for_master()
    await settle()
    assert master is not successor
    assert await count_events(master) == 1
    assert await read_at_master(await connect_with_heartbeats(successor)) == "NotReady"


async def test_resigning_needs_a_master_and_a_valid_time(cluster):
    with pytest.raises(InvalidArgument, match="late: must be a finite time"):
        cluster.resign(late=-1)
    cluster.resign()
    with pytest.raises(InvalidArgument, match="there is no master that could resign"):
        cluster.resign()


async def test_over_grpc_a_call_for_appends_stays_open_until_another_leader_is_known(autojump_clock):
    async with small_cluster(version="26.1", insecure=True) as cluster, open_client(cluster.master) as client:
        appends = client.call("Streams/BatchAppend", metadata=LEADER)
        cluster.resign(keep=True)
        await appends.send(batch())
        error = (await appends.next_answer())["error"]
        assert (error["code"], error["message"]) == ("DEADLINE_EXCEEDED", "Timeout")
        await appends.send(batch())
        empty = {"@type": "type.googleapis.com/google.protobuf.Empty"}
        assert (await appends.next_answer())["error"] == {"message": "Server Is Not Ready", "details": empty}
        for moment, code in ((RESIGNING, "OK"), (UNKNOWN, "UNAVAILABLE"), (NOMINATED, "NOT_FOUND")):
            await trio.sleep_until(moment)
            read = client.call("Streams/Read", metadata=LEADER)
            await read.send({"options": read_options("people")}, end=True)
            await read.ended.wait()
            assert read.code == code
            assert not any("event" in answer for answer in read.answers)
        await appends.send(batch())
        await appends.ended.wait()
        assert (appends.code, appends.status["exception"]) == ("NOT_FOUND", "not-leader")
        assert (await cluster.wait_for_master()).store.last_number("people") == 0


async def test_over_grpc_a_leader_that_resigns_drops_its_consumers_and_accepts_no_others(autojump_clock):
    async with small_cluster(version="26.1", insecure=True) as cluster, open_client(cluster.master) as client:
        group = named("people") | {"group_name": "g"}
        settings = {"read_batch_size": 2, "history_buffer_size": 10}
        assert (await client.ask("PersistentSubscriptions/Create", **group, settings=settings)).code == "OK"
        joining = group | {"buffer_size": 1, "uuid_option": {"string": {}}}
        consumer = client.call("PersistentSubscriptions/Read")
        await consumer.send({"options": joining})
        await consumer.next_answer()
        cluster.resign()
        await consumer.ended.wait()
        assert (consumer.code, consumer.status["exception"]) == ("CANCELLED", "persistent-subscription-dropped")
        assert (await client.ask("PersistentSubscriptions/Read", **joining)).code == "UNAVAILABLE"


async def test_over_grpc_a_forwarded_append_that_times_out_is_not_reported_as_a_conflict(autojump_clock):
    async with small_cluster(version="26.1", insecure=True, failover_time=60) as cluster:
        cluster.kill()
        async with open_client(cluster.replicas[0]) as client:
            appends = client.call("Streams/BatchAppend")
            await appends.send(batch())
            await trio.sleep(5)
            assert (await appends.next_answer())["error"]["code"] == "DEADLINE_EXCEEDED"


async def test_a_new_cluster_has_no_users_until_it_has_a_master(autojump_clock):
    async def log_in(node):
        raw = await connect_with_heartbeats(node)
        async with open_client(node, "admin:changeit") as client:
            return (await raw.ask(Command.PING, b"", ADMIN)).command, (await client.ask("Gossip/Read")).code

    async with small_cluster(version="23.10", elected=False) as cluster:
        first, *others = cluster.nodes
        for node in others:
            cluster.kill(node)
        await trio.sleep(10)
        assert await log_in(first) == (Command.NOT_AUTHENTICATED, "UNAUTHENTICATED")
        assert await states(first) == ["(DiscoverLeader)", "(DiscoverLeader)", "DiscoverLeader"]
        cluster.start(others[0])
        await cluster.wait_for_master()
        assert trio.current_time() == pytest.approx(10 + FAILOVER)
        await settle()
        assert await log_in(first) == await log_in(others[0]) == (Command.PONG, "OK")
