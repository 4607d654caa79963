"""Copies and checks whose source or target is a follower, and those that wait for a server."""

import logging
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest
import trio

from tests.support.copying import events, types
from trio_extreme import Connection, CopyStopped, NotMaster, Settings, find_differences, open_connection, open_copier
from trio_extreme.embedded import Cluster, Node, open_cluster, open_node

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("autojump_clock"),
    pytest.mark.parametrize("version", ["23.10", "26.1"], ids=["tcp", "grpc"]),
]

MAY_LACK = "the source may lack the newest events"


@dataclass
class Scene:
    """A cluster with a connection to its leader, and a separate server."""

    cluster: Cluster
    leader: Node
    follower: Node
    on_leader: Connection
    other_node: Node
    other: Connection
    reaches_leader: bool = True

    async def connect(self, host, port):
        if not self.reaches_leader and port in (self.leader.port, self.leader.http_port):
            raise ConnectionRefusedError
        return await self.cluster.connect(host, port)

    def connect_to_follower(self, *, reaches_leader=True, **changes):
        self.reaches_leader = reaches_leader
        return open_connection(self.follower.settings.replace(**changes), connect=self.connect)


@asynccontextmanager
async def open_scene(version):
    async with (
        open_cluster(3, port=None, version=version) as cluster,
        open_node(port=None, version=version) as node,
        open_connection(cluster.master.settings, connect=cluster.connect) as on_leader,
        open_connection(node.settings, connect=node.connect) as other,
    ):
        with trio.fail_after(1000):  # noqa: ASYNC100 - the test's block waits
            yield Scene(cluster, cluster.master, cluster.replicas[0], on_leader, node, other)


async def cut_over(source, target):
    """Return the notices."""
    notices = []
    async with open_copier(source, target, on_notice=notices.append) as copier:
        await copier.cut_over()
    return notices


async def check(source, target):
    """Return the streams that differ, and the notices."""
    notices = []
    differences = await find_differences(source, target, on_notice=notices.append)
    return [one.stream for one in differences], notices


async def assert_on_follower(conn):
    with pytest.raises(NotMaster):
        await conn.head(require_master=True)


# --- the source is a follower


@pytest.mark.parametrize("mode", ["write", "read"])
async def test_a_cut_over_waits_for_a_follower_that_lags(version, mode):
    async with open_scene(version) as scene, scene.connect_to_follower(mode=mode) as source:
        scene.cluster.lag(scene.follower, 20)
        await scene.on_leader.append("orders", events(*"ABC"))
        assert await cut_over(source, scene.other) == []
        assert await types(scene.other, "orders") == "ABC"
        await assert_on_follower(source)


async def test_a_check_waits_for_a_follower_that_lags(version):
    async with open_scene(version) as scene, scene.connect_to_follower() as source:
        await scene.on_leader.append("orders", events(*"ABC"))
        await cut_over(scene.on_leader, scene.other)
        assert await check(source, scene.other) == ([], [])
        scene.cluster.lag(scene.follower, 20)
        await scene.on_leader.append("orders", events(*"DEF"))
        assert await check(source, scene.other) == (["orders"], [])
        await assert_on_follower(source)


async def test_a_follower_that_is_behind_the_copy_is_not_taken_for_another_server(version):
    async with open_scene(version) as scene, scene.connect_to_follower() as source:
        scene.cluster.lag(scene.follower, 20)
        await scene.on_leader.append("orders", events(*"ABC"))
        await cut_over(scene.on_leader, scene.other)
        assert await cut_over(source, scene.other) == []


@pytest.mark.parametrize(
    ("reaches_leader", "reason"), [(True, "has not caught up with its leader within 30 s"), (False, "cannot be asked")]
)
async def test_a_follower_that_is_cut_off_stops_the_cut_over_and_the_check(version, reaches_leader, reason):
    async with open_scene(version) as scene, scene.connect_to_follower(reaches_leader=reaches_leader) as source:
        await scene.on_leader.append("orders", events(*"ABC"))
        await trio.sleep(1)
        scene.cluster.isolate(scene.follower)
        await scene.on_leader.append("orders", events(*"DEF"))
        for step in (cut_over, check):
            with pytest.raises(CopyStopped, match=f"{MAY_LACK}.*{reason}.*with the leader as the source"):
                await step(source, scene.other)
        assert await cut_over(scene.on_leader, scene.other) == []
        assert await types(scene.other, "orders") == "ABCDEF"


async def test_a_cluster_without_a_leader_stops_the_cut_over(version):
    async with open_scene(version) as scene:
        await scene.on_leader.append("orders", events(*"ABC"))
        for node in scene.cluster.replicas:
            scene.cluster.kill(node)
        await trio.sleep(20)
        with pytest.raises(CopyStopped, match=MAY_LACK):
            await cut_over(scene.on_leader, scene.other)


async def test_an_outage_of_the_source_delays_a_cut_over_without_a_notice(version):
    notices = []
    async with open_scene(version) as scene:
        await scene.other.append("orders", events(*"ABC"))
        async with open_copier(scene.other, scene.on_leader, on_notice=notices.append) as copier:
            scene.other_node.faults.kill(100)
            await copier.cut_over()
        assert (notices, await types(scene.on_leader, "orders")) == ([], "ABC")


# --- the target is a follower


async def test_a_copy_and_a_check_follow_the_redirect_of_a_follower(version):
    async with open_scene(version) as scene:
        await scene.other.append("orders", events(*"ABC"))
        async with scene.connect_to_follower() as target:
            assert await cut_over(scene.other, target) == []
        async with scene.connect_to_follower() as target:
            assert await check(scene.other, target) == ([], [])
        assert await types(scene.on_leader, "orders") == "ABC"


@pytest.mark.parametrize("options", [{"mode": "read"}, {"reaches_leader": False}], ids=["read-mode", "unreachable"])
async def test_a_target_that_stays_on_a_follower_raises(version, options):
    async with open_scene(version) as scene, scene.connect_to_follower(**options) as target:
        for work in (cut_over, check):
            with pytest.raises(NotMaster, match="connect to the leader"):
                await work(scene.other, target)


async def test_a_running_copy_follows_a_new_leader(version):
    async with open_scene(version) as scene:
        async with open_copier(scene.other, scene.on_leader) as copier:
            await copier.caught_up()
            scene.cluster.resign(successor=scene.follower)
            await trio.sleep(20)
            await scene.other.append("orders", events(*"ABC"))
            await copier.cut_over()
        assert await types(scene.on_leader, "orders") == "ABC"


async def test_a_running_copy_ends_if_it_cannot_follow_a_new_leader(version):
    async def copy_across_an_election(target):
        async with open_copier(scene.other, target) as copier:
            await copier.caught_up()
            scene.cluster.resign(successor=scene.follower)
            await trio.sleep(20)
            await scene.other.append("orders", events(*"ABC"))
            await trio.sleep_forever()

    async with open_scene(version) as scene:
        settings = scene.leader.settings.replace(mode="any")
        async with open_connection(settings, connect=scene.cluster.connect) as target:
            with pytest.raises(NotMaster, match="connect to the leader"):
                await copy_across_an_election(target)


async def test_a_copy_waits_while_a_follower_names_a_dead_leader(version):
    async with open_scene(version) as scene, scene.connect_to_follower() as target:
        await scene.other.append("orders", events(*"ABC"))
        scene.cluster.kill(scene.leader)
        await cut_over(scene.other, target)
        assert await types(target, "orders") == "ABC"


async def test_an_outage_of_a_follower_does_not_count_as_time_on_it(version):
    async def fail_and_recover():
        await trio.sleep(5)
        scene.cluster.kill(scene.follower)
        await trio.sleep(100)
        scene.cluster.start(scene.follower)
        await trio.sleep(20)
        scene.reaches_leader = True

    async with open_scene(version) as scene, scene.connect_to_follower(reaches_leader=False) as target:
        await scene.other.append("orders", events(*"ABC"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_and_recover)
            await cut_over(scene.other, target)
        assert await types(scene.on_leader, "orders") == "ABC"


@pytest.mark.long
async def test_a_copy_to_a_cluster_address_waits_while_the_leaders_address_leads_to_a_follower(version):
    async def connect(host, port):
        wrong_ports = {scene.leader.port: scene.follower.port, scene.leader.http_port: scene.follower.http_port}
        return await scene.cluster.connect(host, wrong_ports.get(port, port) if trio.current_time() < 70 else port)

    async with open_scene(version) as scene:
        await scene.other.append("orders", events(*"ABC"))
        nodes = [("127.0.0.1", node.http_port) for node in scene.cluster.nodes]
        settings = Settings(nodes=nodes, grpc=scene.leader.settings.grpc, username="admin", password="changeit")
        async with open_connection(settings, connect=connect) as target:
            await cut_over(scene.other, target)
        assert await types(scene.on_leader, "orders") == "ABC"


# --- waits


@pytest.mark.parametrize("side", ["source", "target"])
async def test_a_wait_for_a_server_is_logged_repeatedly_but_not_for_each_task(version, side, caplog):
    async with (
        open_node(port=None, version=version) as old_node,
        open_node(port=None, version=version) as new_node,
        open_connection(old_node.settings, connect=old_node.connect) as old,
        open_connection(new_node.settings, connect=new_node.connect) as new,
        open_copier(old, new) as copier,
    ):
        await copier.caught_up()
        await trio.sleep(5)
        new_node.faults.kill(300 if side == "target" else 1)
        for number in range(40):
            await old.append(f"order-{number}", events("A"))
        if side == "source":
            old_node.faults.kill(300)
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(copier.caught_up)
        assert await types(new, "order-39") == "A"
    warnings = [text for _, level, text in caplog.record_tuples if level == logging.WARNING and "for a server" in text]
    assert 2 <= len(warnings) <= 6
