"""A connection leaves a node that has lost its cluster, and no other."""

import pytest
import trio

from tests.support.helpers import assert_nothing_left
from tests.support.isolation import both_protocols, open_scene
from tests.support.listening import Seen, listen, running
from tests.support.service_user import ADMIN
from trio_extreme import Acl, InvalidArgument, NewEvent, Redirected, StreamMetadata
from trio_extreme.embedded.cluster.states import State
from trio_extreme.grpc.channel import Channel
from trio_extreme.operations.base import not_ready

pytestmark = pytest.mark.usefixtures("autojump_clock")

MODES = ["write", "read", "replica", "any"]


async def expect_move(scene, conn, node, *others):
    """Isolate the node of a connection that only subscribes, and wait for an event from the other side."""
    seen = Seen()
    async with running(listen(conn, seen)):
        await trio.sleep(0.1)
        scene.cluster.isolate(node, *others)
        with trio.fail_after(25):
            await scene.append()
            await seen.wait_for(1)
    assert await scene.node_of(conn) not in (node, *others)


@both_protocols
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("after", [0, 5.5, 9.8])
async def test_a_subscriber_moves_within_25_seconds(grpc, mode, after, caplog):
    async with open_scene(grpc) as scene, scene.open(mode=mode) as conn:
        await trio.sleep(after)
        await expect_move(scene, conn, await scene.node_of(conn))
        assert conn.statistics().reconnects == 1
        assert_nothing_left(conn)
    assert caplog.text.count("has lost its cluster") == 1


@pytest.mark.parametrize("version", ["3.9.4", "5.0.11", "20.10"])
@pytest.mark.parametrize("mode", ["write", "read"])
async def test_it_moves_on_older_servers(version, mode):
    async with open_scene(grpc=False, version=version) as scene, scene.open(mode=mode) as conn:
        await expect_move(scene, conn, await scene.node_of(conn))


@both_protocols
async def test_an_idle_connection_moves_and_reports_it(grpc):
    async with open_scene(grpc) as scene, scene.open() as conn:
        changes = conn.changes()
        await anext(changes)
        scene.cluster.isolate(scene.cluster.master)
        with trio.fail_after(25):
            change = await anext(changes)
        leader = scene.cluster.master
        assert change == Redirected((leader.host, leader.http_port if grpc else leader.port))


@pytest.mark.slow
@both_protocols
@pytest.mark.parametrize("mode", ["write", "read"])
@pytest.mark.parametrize("after", [0, 5.5])
async def test_appends_under_way_are_written_once_within_the_default_timeout(grpc, mode, after):
    async with open_scene(grpc) as scene, scene.open(mode=mode) as conn:
        await conn.append("exact", NewEvent("First"))
        await trio.sleep(after)
        scene.cluster.isolate(await scene.node_of(conn))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: conn.append("exact", NewEvent("Second"), expected=0))
            for number in range(20):
                nursery.start_soon(conn.append, f"any-{number}", NewEvent("First"))
                await trio.sleep(0.3)
        store = scene.cluster.master.store
        assert [store.last_number(name) for name in ["exact", *[f"any-{n}" for n in range(20)]]] == [1] + [0] * 20


@pytest.mark.slow
@both_protocols
async def test_a_hundred_connections_move(grpc):
    async def move(mode, task_status):
        async with scene.open(mode=mode) as conn:
            task_status.started()
            await trio.sleep(25)
            assert await scene.node_of(conn) is not former

    async with open_scene(grpc) as scene, trio.open_nursery() as nursery:
        for mode in MODES * 25:
            await nursery.start(move, mode)
        scene.cluster.isolate(former := scene.cluster.master)


@both_protocols
async def test_the_only_seed_may_be_the_node_that_is_cut_off(grpc):
    async with open_scene(grpc) as scene, scene.open([scene.cluster.master]) as conn:
        await expect_move(scene, conn, scene.cluster.master)


@both_protocols
async def test_a_leader_that_becomes_a_follower_is_still_watched(grpc):
    async with open_scene(grpc, failover_time=1) as scene, scene.open() as conn:
        former = scene.cluster.resign()
        await trio.sleep(30)
        assert conn.statistics().reconnects == 0
        await expect_move(scene, conn, former)


@both_protocols
async def test_a_node_is_left_although_its_gossip_has_a_live_leader(grpc, monkeypatch):
    """So it is with a follower that has lost only the leader."""
    async with open_scene(grpc) as scene, scene.open(mode="read") as conn:
        node = await scene.node_of(conn)
        member = node.member
        monkeypatch.setattr(node, "member", lambda: member()._replace(state=State.PRE_REPLICA))
        await trio.sleep(25)
        assert await scene.node_of(conn) is not node
        for _ in range(20):
            async with scene.open(mode="any") as other:
                assert await scene.node_of(other) is not node


async def test_a_follower_is_watched_through_the_seeds_if_the_map_lacks_its_web_port():
    async with open_scene(grpc=False) as scene:
        ports = {node.port: node.port for node in scene.cluster.nodes}
        async with scene.open(mode="read", endpoint_map=lambda host, port: (host, ports[port])) as conn:
            await expect_move(scene, conn, await scene.node_of(conn))


@both_protocols
@pytest.mark.parametrize("mode", ["read", "any"])
@pytest.mark.parametrize("seconds", [10, 2000])
async def test_no_new_connection_chooses_an_isolated_follower(grpc, mode, seconds):
    async with open_scene(grpc) as scene:
        scene.cluster.isolate(follower := scene.cluster.replicas[0])
        await trio.sleep(seconds)
        for _ in range(20):
            async with scene.open(mode=mode) as conn:
                assert await scene.node_of(conn) is not follower


@both_protocols
@pytest.mark.parametrize("after", [0, 5.5, 9.8])
async def test_a_follower_that_is_cut_off_with_its_leader_is_left(grpc, after, caplog):
    async with open_scene(grpc, size=5) as scene, scene.open(mode="read") as conn:
        await trio.sleep(after)
        await expect_move(scene, conn, await scene.node_of(conn), scene.cluster.master)
        assert conn.statistics().reconnects == 1
        assert_nothing_left(conn)
    assert caplog.text.count("but its gossip shows no live leader); moving to") == 1


@both_protocols
async def test_no_new_connection_chooses_a_follower_that_is_cut_off_with_its_leader(grpc):
    async with open_scene(grpc, size=5) as scene:
        minority = (scene.cluster.master, scene.cluster.replicas[0])
        scene.cluster.isolate(*minority)
        await trio.sleep(20)
        for _ in range(20):
            async with scene.open(mode="read") as conn:
                assert await scene.node_of(conn) not in minority


async def test_a_majority_cannot_be_isolated():
    async with open_scene(grpc=False) as scene:
        with pytest.raises(InvalidArgument, match="others: 2 of 3 nodes are a majority"):
            scene.cluster.isolate(*scene.cluster.replicas)


# --- staying


@both_protocols
@pytest.mark.parametrize("failover_time", [1, 5])
async def test_restarts_of_the_other_nodes_move_no_connection_to_a_follower(grpc, failover_time, caplog):
    async with open_scene(grpc, size=5, failover_time=failover_time) as scene, scene.open(mode="read") as conn:
        cluster = scene.cluster
        own = await scene.node_of(conn)
        for node in [each for each in cluster.nodes if each is not own] * 3:
            cluster.kill(node)
            await trio.sleep(9)
            cluster.start(node)
            await trio.sleep(8)
        assert (conn.statistics().reconnects, caplog.text) == (0, "")


@both_protocols
@pytest.mark.parametrize("mode", ["write", "read"])
async def test_without_a_better_node_it_stays_serves_reads_and_warns(grpc, mode, caplog):
    async with open_scene(grpc) as scene, scene.open(mode=mode) as conn:
        await conn.append("people", NewEvent("Born"))
        node = await scene.node_of(conn)
        scene.refused = {
            port for each in scene.cluster.nodes if each is not node for port in (each.port, each.http_port)
        }
        scene.cluster.isolate(node)
        await trio.sleep(50)
        assert (await conn.last_number("people"), conn.statistics().reconnects) == (0, 0)
        assert caplog.text.count("no other node with a leader can be reached") == 1
        if mode == "read":
            async with scene.open(mode=mode) as other:
                assert await other.last_number("people") == 0
        scene.refused.clear()
        await trio.sleep(12)
        assert await scene.node_of(conn) is not node


@both_protocols
async def test_a_follower_whose_gossip_is_late_after_an_election_is_not_left(grpc):
    async def connect(host, port):
        # The gossip catches up just when the connection looks for another node.
        if follower is not None and port not in (follower.port, follower.http_port):
            follower.members = current
        return await scene.cluster.connect(host, port)

    follower = None
    async with open_scene(grpc) as scene:
        scene.connect = connect
        async with scene.open(mode="read") as conn:
            follower = await scene.node_of(conn)
            current = follower.members
            late = [each._replace(is_alive=each.state is not State.MASTER) for each in current()]
            follower.members = lambda: late
            await trio.sleep(60)
            assert (follower.members, conn.statistics().reconnects) == (current, 0)


async def test_a_busy_leader_is_not_leaderless(monkeypatch, caplog):
    async def ask(*_):
        raise not_ready(is_busy=True)

    async with open_scene(grpc=False) as scene, scene.open() as conn:
        monkeypatch.setattr(conn._engine.current.session, "ask", ask)
        await trio.sleep(60)
        assert (conn.statistics().reconnects, caplog.text) == (0, "")


@both_protocols
async def test_the_dead_entry_of_a_restarted_node_is_ignored(grpc, caplog):
    async with open_scene(grpc) as scene, scene.open(mode="read") as conn:
        node = await scene.node_of(conn)
        current = node.members
        node.members = lambda: [node.member()._replace(state=State.PRE_REPLICA, is_alive=False), *current()]
        await trio.sleep(60)
        assert (conn.statistics().reconnects, caplog.text) == (0, "")


async def test_it_does_not_leave_for_a_node_that_accepts_no_connection():
    async with open_scene(grpc=False) as scene, scene.open() as conn:
        scene.refused = {node.port for node in scene.cluster.replicas}
        scene.cluster.isolate(scene.cluster.master)
        await trio.sleep(60)
        assert (conn.is_connected, conn.statistics().reconnects) == (True, 0)


@both_protocols
@pytest.mark.parametrize("mode", ["write", "read"])
async def test_elections_of_five_seconds_move_no_subscriber(grpc, mode, caplog):
    async with open_scene(grpc) as scene, scene.open(mode=mode) as conn, conn.subscribe_live("people"):
        for _ in range(10):
            scene.cluster.resign()
            await trio.sleep(17)
        assert (conn.statistics().reconnects, caplog.text) == (0, "")


async def test_a_user_who_may_not_make_the_read_is_watched_through_the_gossip():
    async with open_scene(grpc=False) as scene:
        async with scene.open(username=ADMIN.login) as admin:
            await admin.set_metadata("trio_extreme-leader-check", StreamMetadata(acl=Acl(read=["$admins"])))
        async with scene.open() as conn:
            scene.opened.clear()
            await trio.sleep(35)
            assert (scene.opened, conn.statistics().reconnects) == ([scene.cluster.master.http_port] * 3, 0)
            await expect_move(scene, conn, scene.cluster.master)


async def test_checks_that_fail_end_no_connection_and_stay_rare():
    async with open_scene(grpc=False) as scene, scene.open(mode="read") as conn:
        scene.refused, scene.opened = {node.http_port for node in scene.cluster.nodes}, []
        await trio.sleep(105)
        assert (len(scene.opened), conn.statistics().reconnects) == (10, 0)


@both_protocols
@pytest.mark.parametrize("mode", ["write", "read"])
async def test_a_healthy_connection_checks_once_in_ten_seconds(grpc, mode, monkeypatch):
    def count_call(channel, name, *args, call=Channel.call, **options):
        calls.append(name)
        return call(channel, name, *args, **options)

    # Heartbeats would count as frames.
    async with open_scene(grpc) as scene, scene.open(mode=mode, heartbeat_interval=90) as conn:
        calls, scene.opened, node = [], [], await scene.node_of(conn)
        monkeypatch.setattr(Channel, "call", count_call)
        monkeypatch.setattr(node._service, "admits", lambda request: calls.append(request) or True)
        await trio.sleep(65)
        assert len(calls) + len(scene.opened) == 6


# --- a single address


@both_protocols
async def test_a_redirected_connection_goes_back_to_its_address(grpc):
    async with open_scene(grpc) as scene, scene.open(single=(entry := scene.cluster.replicas[0])) as conn:
        await conn.append("other", NewEvent("Born"))
        assert await scene.node_of(conn) is scene.cluster.master
        await expect_move(scene, conn, scene.cluster.master)
        assert await scene.node_of(conn) is entry
        assert (await conn.append("other", NewEvent("Born"))).last == 1


@both_protocols
async def test_a_redirected_connection_stays_if_its_address_is_gone(grpc, caplog):
    async with open_scene(grpc) as scene, scene.open(single=(entry := scene.cluster.replicas[0])) as conn:
        await conn.append("people", NewEvent("Born"))
        scene.cluster.isolate(scene.cluster.master)
        scene.cluster.kill(entry)
        await trio.sleep(40)
        assert (await conn.last_number("people"), conn.statistics().reconnects) == (0, 1)
    assert "cannot be reached either" in caplog.text


@pytest.mark.parametrize("is_leader", [True, False])
async def test_a_subscriber_with_a_single_grpc_address_warns(is_leader, caplog):
    async with open_scene(grpc=True) as scene:
        node = scene.cluster.master if is_leader else scene.cluster.replicas[0]
        async with scene.open(single=node) as conn, conn.subscribe_live("people"):
            scene.cluster.isolate(node)
            await trio.sleep(25)
            assert conn.statistics().reconnects == 0
    assert "connect with the addresses of all nodes" in caplog.text


async def test_a_single_address_of_a_follower_that_is_cut_off_with_its_leader_warns(caplog):
    async with open_scene(grpc=True, size=5) as scene:
        follower = scene.cluster.replicas[0]
        async with scene.open(single=follower) as conn, conn.subscribe_live("people"):
            scene.cluster.isolate(scene.cluster.master, follower)
            await trio.sleep(25)
            assert conn.statistics().reconnects == 0
    assert "its gossip shows no live leader" in caplog.text
    assert "connect with the addresses of all nodes" in caplog.text
