"""Opening, using and closing a healthy cluster."""

import logging
import re
from random import Random

import pytest
import trio

from tests.embedded.cluster.clustering import (
    Result,
    connect_with_heartbeats,
    count_events,
    gossip,
    redirect_target,
    settle,
    small_cluster,
    write,
)
from tests.embedded.raw_client import (
    RawClient,
    append,
    assert_ended,
    begin,
    commit,
    connect_raw_socket,
    delete,
    is_alive,
    new_event,
    new_events,
    subscribe,
    write as write_into,
)
from tests.embedded.securing import make_tls_contexts, over_tls
from tests.embedded.web.visiting import document, get
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.errors import InvalidArgument
from trio_extreme.wire.commands import Command


@pytest.mark.parametrize(("version", "names"), [("4.1.1", ("Master", "Slave")), ("20.10", ("Leader", "Follower"))])
async def test_all_nodes_report_the_same_master(version, names, autojump_clock):
    async with small_cluster(version=version) as cluster:
        master = cluster.master
        assert [node.port for node in cluster.nodes] == [1113, 1114, 1115]
        assert [node.http_port for node in cluster.nodes] == [2113, 2114, 2115]
        assert sorted(node.port for node in (master, *cluster.replicas)) == [1113, 1114, 1115]
        expected = [(node.port, names[node is not master], True, 0) for node in cluster.nodes]
        for node in cluster.nodes:
            assert await gossip(node, "externalTcpPort", "state", "isAlive", "epochNumber") == expected
            assert document(await get(node, "/info"))["state"] == names[node is not master].lower()
        assert repr(cluster) == f"<Cluster of 3, master: {master!r}>"


async def test_connect_reaches_each_node_by_its_ports(cluster):
    for node in cluster.nodes:
        raw = RawClient(await cluster.connect("anywhere", node.port))
        assert await is_alive(raw)
        assert len(node.traffic()) == 1
        assert document(await get(node, "/gossip", cluster.connect))["serverPort"] == node.http_port
    with pytest.raises(ConnectionRefusedError, match="no node of the cluster has this port"):
        await cluster.connect("127.0.0.1", 1116)


async def test_events_and_metadata_are_replicated(cluster):
    raw, follower = await connect_with_heartbeats(cluster.master), await connect_with_heartbeats(cluster.replicas[0])
    await follower.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    assert (await write(raw, count=3)).result == Result.Success
    # One round trip to a replica.
    assert trio.current_time() == pytest.approx(0.001)
    assert [await count_events(node) for node in cluster.nodes] == [3, 3, 3]
    pushed = await follower.receive_for(0.1)
    assert [reply and reply.message.event.event.event_number for reply in pushed] == [0, 1, 2]
    assert len({(node.store.log.end, node.store.log.last) for node in cluster.nodes}) == 1
    # The reads above have cached the metadata.
    await raw.ask(Command.WRITE_EVENTS, append("$$people", [new_event("$metadata", b'{"$maxCount":1}')]))
    assert [await count_events(node) for node in cluster.nodes] == [1, 1, 1]


async def test_a_lagging_replica_shows_writes_late(cluster):
    raw, (late, timely) = await connect_with_heartbeats(cluster.master), cluster.replicas
    cluster.lag(late, 5)
    await write(raw)
    assert [await count_events(late), await count_events(timely)] == [0, 1]
    await trio.sleep(3)
    await write(raw)
    await trio.sleep(2.5)
    assert [await count_events(late), await count_events(timely)] == [1, 2]
    assert set(await gossip(late, "state")) == {("Master",), ("Slave",)}
    cluster.lag(late, 0)
    assert await count_events(late) == 2


@pytest.mark.parametrize("seconds", [-1, float("inf"), float("nan")])
async def test_an_invalid_lag_is_refused(cluster, seconds):
    with pytest.raises(InvalidArgument, match="a replica cannot lag by"):
        cluster.lag(cluster.replicas[0], seconds)


async def test_a_cluster_with_tls_advertises_its_secure_ports(autojump_clock):
    secret = make_tls_contexts()
    async with small_cluster(version="20.10", tls=secret.server, http_tls=secret.server) as cluster:
        replica = cluster.replicas[0]
        secure = over_tls(cluster.connect, secret.client)
        members = document(await get(replica, "/gossip", secure))["members"]
        ports = [(member["externalTcpPort"], member["externalSecureTcpPort"]) for member in members]
        assert ports == [(0, 1113), (0, 1114), (0, 1115)]
        raw = RawClient(await secure(replica.host, replica.port))
        info = await redirect_target(raw)
        assert (info.external_tcp_port, info.external_secure_tcp_port) == (0, cluster.master.port)


async def test_writes_forwarded_to_a_dead_master_time_out(autojump_clock):
    async with small_cluster(failover_time=60) as cluster:
        replica = cluster.replicas[0]
        raw = await connect_with_heartbeats(replica)
        cluster.kill()
        requests = (
            (Command.WRITE_EVENTS, append("people", new_events(1))),
            (Command.DELETE_STREAM, delete("people")),
            (Command.TRANSACTION_START, begin("people")),
            (Command.TRANSACTION_WRITE, write_into(168, new_events(1))),
            (Command.TRANSACTION_COMMIT, commit(168)),
        )
        for command, message in requests:
            start = trio.current_time()
            reply = await raw.ask(command, message)
            assert (reply.command, reply.message.result) == (command + 1, Result.ForwardTimeout)
            assert getattr(reply.message, "transaction_id", -1) == getattr(message, "transaction_id", -1)
            assert trio.current_time() - start == pytest.approx(4.3)


async def test_a_forwarded_write_without_a_majority_times_out(autojump_clock):
    async with small_cluster(failover_time=60) as cluster:
        raw = await connect_with_heartbeats(cluster.replicas[0])
        await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
        await trio.sleep(0.0015)
        # The master has written the event, but not replicated it yet.
        for node in cluster.replicas:
            cluster.isolate(node)
        replies = await raw.receive_for(10)
        assert [reply and reply.message.result for reply in replies] == [Result.ForwardTimeout]


async def test_a_forwarded_write_survives_its_client_and_its_replica(cluster):
    replica = cluster.replicas[0]
    raw = await connect_with_heartbeats(replica)
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
    await trio.sleep(0.0005)
    await raw.stream.aclose()
    await settle()
    assert await count_events(replica) == 1
    raw = await connect_with_heartbeats(replica)
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)))
    await trio.sleep(0.0005)
    cluster.kill(replica)
    cluster.start(replica)
    await trio.sleep(10)
    assert await count_events(replica) == 2


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"size": 0}, "size: a cluster has at least one node, not 0"),
        ({"failover_time": 0}, "failover_time: 0 must be a number of seconds above 0"),
        ({"failover_time": float("inf")}, "failover_time: inf"),
        ({"port": 65_534}, "port: the nodes cannot use 65534 to 65536; ports end at 65535"),
        ({"http_port": -1}, "http_port: the nodes cannot use -1 to 1"),
    ],
)
async def test_invalid_cluster_options_are_refused(options, text):
    with pytest.raises(InvalidArgument, match=re.escape(text)):
        async with open_cluster(**options):
            pass


async def test_a_node_from_outside_the_cluster_is_refused(autojump_clock):
    async with small_cluster() as cluster, open_node(port=None) as stranger:
        for call in (cluster.kill, cluster.start, cluster.isolate, cluster.rejoin):
            with pytest.raises(InvalidArgument, match="is not in this cluster"):
                call(stranger)


async def test_forwarding_and_failover_work_over_sockets(caplog):
    caplog.set_level(logging.INFO, "trio_extreme.embedded")
    async with open_cluster(failover_time=0.05) as cluster:
        raw = await connect_raw_socket(cluster.replicas[0])
        assert (await write(raw)).result == Result.Success
        answer = document(await get(cluster.nodes[0], "/gossip", trio.open_tcp_stream))
        assert [one["externalTcpPort"] for one in answer["members"]] == [node.port for node in cluster.nodes]
        with trio.fail_after(5):
            killed = cluster.kill()
            await assert_ended(await connect_raw_socket(killed))
            new = await connect_raw_socket(await cluster.wait_for_master())
            assert (await write(new)).last_event_number == 1
        assert f"<Peer {killed.port}, MASTER> is missing" in caplog.text
        for one in (raw, new):
            await one.stream.aclose()


async def test_a_cluster_uses_consecutive_ports():
    # Search for free ports in a row.
    for port in range(20_000 + Random().randrange(1000), 30_000, 10):
        try:
            async with open_cluster(port=port, http_port=port + 3) as cluster:
                found = [(node.port, node.http_port) for node in cluster.nodes]
        except OSError:
            continue
        assert found == [(port, port + 3), (port + 1, port + 4), (port + 2, port + 5)]
        break
