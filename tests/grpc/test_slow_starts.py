"""On a busy host, a node denies streams for seconds after it leads or follows. Real denials stay prompt elsewhere."""

import pytest
import trio

import trio_extreme as te
from tests.support import connection_uses as uses
from tests.support.grpc_nodes import KATE
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.starting_nodes import as_admin, as_kate, each_way, filled_cluster, filled_node

pytestmark = pytest.mark.usefixtures("autojump_clock")

BUSY = 14.5


def with_all_seeds(cluster, **changes):
    nodes = [node.settings.web_endpoint for node in cluster.nodes]
    settings = te.Settings(nodes=nodes, grpc=True, username=KATE.login, password=KATE.password, **changes)
    return te.open_connection(settings, connect=cluster.connect)


async def seconds_until_denied(conn):
    return await uses.seconds_until_denied(uses.read_event, conn, None, "secret")


@each_way
async def test_consumers_outlast_a_slow_restart(way):
    seen = [Seen() for _ in range(20)]
    of_group = Seen()
    async with filled_node() as node, as_kate(node, way) as conn:
        listeners = [listen(conn, each, "s", name=f"model-{number}") for number, each in enumerate(seen)]
        async with te.run_listeners(*listeners, te.GroupListener(conn, "s", "g", of_group)):
            await trio.sleep(30)
            node.faults.start_slowly(BUSY)
            node.faults.restart()
            await trio.sleep(0.1)
            await conn.append("s", new_events(1))
            await trio.sleep(10)
            assert [each.checkpoints for each in seen] == [[0, 1, 2]] * 20
            assert set(of_group.checkpoints) == {0, 1, 2}
            assert await seconds_until_denied(conn) == 0


@each_way
async def test_a_restart_on_an_idle_host_does_not_delay_a_listener(way):
    seen = Seen()
    async with filled_node() as node, as_kate(node, way) as conn, running(listen(conn, seen, "s")):
        await seen.wait_for(2)
        node.faults.restart()
        await trio.sleep(0.1)
        with trio.fail_after(2):
            await conn.append("s", new_events(1))
            assert await seen.wait_for(3) == [0, 1, 2]


async def test_a_real_denial_ends_after_a_restart():
    async with filled_node() as node, as_kate(node, "direct") as conn:
        node.faults.restart()
        assert 15 <= await seconds_until_denied(conn) < 16


@each_way
@pytest.mark.parametrize(
    ("down", "silent", "refusing"), [(3, 0, 0), (0, 3, 0), (0, 0, 0.4)], ids=["down", "silent", "refusing"]
)
async def test_a_new_connection_is_patient_with_a_node_that_it_had_to_wait_for(way, down, silent, refusing):
    async with filled_node() as node:
        node.faults.start_slowly(BUSY)
        node.faults.restart(down)
        node.faults.starting(silent=silent, refusing=refusing, groupless=0)
        async with as_kate(node, way) as conn:
            await uses.read_event(conn, None)


async def test_a_new_connection_is_patient_with_a_node_that_was_slow_to_answer():
    async with filled_node() as node:
        node.faults.start_slowly(BUSY)
        node.faults.restart()
        node.faults.pause(3)
        async with as_kate(node, "direct") as conn:
            await uses.read_event(conn, None)


async def test_a_new_connection_is_patient_with_a_node_that_is_still_catching_up():
    async with filled_cluster() as cluster:
        node = cluster.replicas[0]
        node.faults.start_slowly(BUSY)
        cluster.lag(node, 3)
        node.faults.restart()
        async with as_kate(node, "direct", cluster, mode="any") as conn:
            await uses.read_event(conn, None)


async def test_a_real_denial_is_prompt_after_a_reconnect_and_after_a_move_to_a_known_node():
    async with filled_cluster() as cluster, with_all_seeds(cluster) as conn:
        assert await seconds_until_denied(conn) == 0.25
        cluster.master.faults.kill_connections()
        await trio.sleep(1)
        assert await seconds_until_denied(conn) == 0
        cluster.kill()
        await trio.sleep(3)
        await conn.append("s", new_events(1))
        assert conn.statistics().reconnects >= 2
        assert await seconds_until_denied(conn) == 0


async def test_a_listener_outlasts_a_move_to_a_node_that_has_just_restarted():
    seen = Seen()
    async with filled_cluster() as cluster, with_all_seeds(cluster) as conn, running(listen(conn, seen, "s")):
        await trio.sleep(30)
        for node in cluster.replicas:
            node.faults.start_slowly(BUSY)
            node.faults.restart()
        await trio.sleep(0.1)
        cluster.kill()
        async with as_admin(await cluster.wait_for_master(), cluster.connect) as admin:
            await admin.append("s", new_events(1))
        assert await seen.wait_for(3) == [0, 1, 2]
