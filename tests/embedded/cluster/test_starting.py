"""A starting node denies every stream to everybody but admins, as servers 25.1 and 26.1 did in recorded starts."""

from contextlib import asynccontextmanager

import pytest
import trio

import trio_extreme as te
from tests.support.grpc_nodes import KATE
from tests.support.other_servers import switched_on
from trio_extreme.embedded import User, open_cluster, open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")

ADMIN = te.Credentials("admin", "changeit")
USERS = {KATE.login: User(KATE.password)}


@pytest.fixture(autouse=True)
def believing_client():
    """Give the node a number whose denials the client believes at once."""
    with switched_on("26.1", name="24.6.0"):
        yield


@asynccontextmanager
async def connected(node):
    settings = node.settings.replace(grpc=True, port=node.http_port, mode="any", operation_timeout=0.01)
    async with te.open_connection(settings, connect=node.connect) as conn:
        yield conn


async def is_served(node, user=KATE):
    async with connected(node) as conn:
        try:
            await conn.read_event("s", 0, credentials=user)
        except te.AccessDenied:
            return False
        except te.StreamNotFound:
            return True


def state_of(node):
    return node.member().state.value[1]


async def restart_without_quorum(cluster):
    for node in cluster.nodes:
        cluster.kill(node)
    cluster.start(cluster.nodes[0])
    await trio.sleep(300)
    return cluster.nodes[0]


async def test_without_a_quorum_it_denies_until_a_moment_after_the_election():
    async with open_cluster(port=None, version="26.1", users=USERS) as cluster:
        node = await restart_without_quorum(cluster)
        assert not await is_served(node)
        assert await is_served(node, ADMIN)
        cluster.start(cluster.nodes[1])
        await cluster.wait_for_master()
        await trio.sleep(0.05)
        assert {state_of(each) for each in cluster.nodes[:2]} == {"Leader", "Follower"}
        assert [await is_served(each) for each in cluster.nodes[:2]] == [False, False]
        await trio.sleep(0.02)
        assert [await is_served(each) for each in cluster.nodes[:2]] == [True, True]


@pytest.mark.parametrize(
    "use",
    [
        lambda conn: conn.append("s", te.NewEvent("Happened"), credentials=KATE),
        lambda conn: conn.delete_stream("s", expected=te.ANY, credentials=KATE),
        lambda conn: conn.get_metadata("s", credentials=KATE),
        lambda conn: conn.subscribe_persistent(te.ALL, "g", credentials=KATE).__aenter__(),
    ],
    ids=["append", "delete", "metadata", "join"],
)
async def test_the_denial_comes_before_the_answer_that_there_is_no_leader(use):
    async with open_cluster(port=None, version="26.1", users=USERS) as cluster:
        node = await restart_without_quorum(cluster)
        async with connected(node) as conn:
            with pytest.raises(te.AccessDenied):
                await use(conn)


async def test_it_denies_while_it_catches_up():
    async with open_cluster(port=None, version="26.1", users=USERS) as cluster:
        node = cluster.replicas[0]
        cluster.lag(node, 5)
        node.faults.restart()
        await trio.sleep(4.9)
        assert (state_of(node), await is_served(node)) == ("CatchingUp", False)
        await trio.sleep(0.2)
        assert (state_of(node), await is_served(node)) == ("Follower", True)


async def test_a_node_that_loses_its_quorum_keeps_its_rules():
    async with open_cluster(port=None, version="26.1", users=USERS) as cluster:
        leader = cluster.master
        for node in cluster.replicas:
            cluster.kill(node)
        await trio.sleep(10)
        assert (state_of(leader), await is_served(leader)) == ("Unknown", True)


@pytest.mark.parametrize("down", [0, 2])
async def test_a_single_node_denies_for_a_moment(down):
    async with open_node(port=None, version="26.1", users=USERS) as node:
        node.faults.restart(down)
        await trio.sleep(down + 0.05)
        assert not await is_served(node)
        await trio.sleep(0.02)
        assert await is_served(node)


async def test_23_10_serves_without_a_quorum():
    async with open_cluster(port=None, version="23.10", users=USERS) as cluster:
        assert await is_served(await restart_without_quorum(cluster))


async def test_on_a_busy_host_it_denies_for_seconds_after_it_follows():
    async with open_cluster(port=None, version="26.1", users=USERS) as cluster:
        node = cluster.replicas[0]
        node.faults.start_slowly()
        node.faults.restart()
        await trio.sleep(1.7)
        assert (state_of(node), await is_served(node), await is_served(node, ADMIN)) == ("Follower", False, True)
        await trio.sleep(0.2)
        assert await is_served(node)


async def test_a_read_only_replica_looks_ready_while_it_copies_the_log():
    async with open_cluster(4, read_only_replicas=1, port=None, version="26.1", users=USERS) as cluster:
        replica = cluster.nodes[-1]
        cluster.lag(replica, 7)
        replica.faults.restart()
        await trio.sleep(6)
        assert state_of(replica) == "ReadOnlyReplica"
        assert replica.store.has_rules_at > trio.current_time()
        await trio.sleep(2)
        assert (state_of(replica), await is_served(replica)) == ("ReadOnlyReplica", True)


async def test_read_only_replicas_neither_lead_nor_count_for_a_majority():
    async with open_cluster(6, read_only_replicas=3, port=None, version="26.1") as cluster:
        voters = cluster.nodes[:3]
        for _ in range(10):
            cluster.master.faults.restart(2)
            await trio.sleep(3)
            assert cluster.master in voters
        for node in voters[:2]:
            cluster.kill(node)
        await trio.sleep(10)
        assert cluster.master is None


@pytest.mark.parametrize(("replicas", "version"), [(-1, "26.1"), (3, "26.1"), (1, "5.0")])
async def test_impossible_read_only_replicas_are_rejected(replicas, version):
    with pytest.raises(te.InvalidArgument, match="read_only_replicas"):
        async with open_cluster(read_only_replicas=replicas, port=None, version=version):
            pass


async def test_seeds_are_managers_until_the_first_election():
    def seeds():
        members = cluster.nodes[0].members()
        return [
            (each.state.value[1], each.endpoints.host) for each in members if each.is_alive and not each.instance.int
        ]

    async with open_cluster(port=None, version="26.1", seed_host="localhost", elected=False) as cluster:
        assert seeds() == [("Manager", "localhost")] * 3
        await cluster.wait_for_master()
        assert seeds() == [("Unknown", "localhost")] * 3
