"""Appends are written once and in order, and other decisions stay right, while a cluster changes its leader."""

import pytest
import trio
import trio.testing

from tests.engine.scripting import READ, WRITE
from tests.support.answers import event_read, written
from tests.support.helpers import assert_nothing_left
from tests.support.lost import open_over
from tests.support.service_user import ADMIN, keeping_order, open_service_cluster, open_service_node
from trio_extreme import (
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    CheckpointBeyondEnd,
    Connected,
    ConnectFailed,
    NewAppend,
    NewEvent,
    NotAuthenticated,
    NotMaster,
    Settings,
    open_connection,
)
from trio_extreme.embedded import open_cluster

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions("22.10", "26.1")]


@pytest.fixture
async def cluster(version, autojump_clock):
    async with open_service_cluster(port=None, version=version) as opened:
        await opened.wait_for_master()
        yield opened


def seeds(cluster):
    first = cluster.nodes[0].settings
    nodes = [(node.host, node.http_port) for node in cluster.nodes]
    return Settings(nodes=nodes, username=first.username, password=first.password, grpc=first.grpc)


@pytest.fixture
async def conn(cluster):
    async with open_connection(seeds(cluster), connect=cluster.connect) as opened:
        yield opened
        assert_nothing_left(opened)


async def types(conn, stream="s"):
    return [event.type async for event in conn.read_stream(stream, require_master=True)]


async def append_in_order(conn, names, pause=0.0):
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(conn.append, "s", NewEvent(name))
            await trio.testing.wait_all_tasks_blocked()
            await trio.sleep(pause)


@pytest.mark.parametrize("expected", [ANY, STREAM_EXISTS, 0])
@pytest.mark.parametrize(("keep", "late"), [(True, 0), (True, 60), (False, 0)])
async def test_append_under_way_is_written_once(cluster, conn, expected, keep, late):
    await conn.append("s", NewEvent("Opened"))
    cluster.resign(keep=keep, late=late)
    result = await conn.append("s", NewEvent("Paid"), expected=expected)
    assert (result.last, await types(conn)) == (1, ["Opened", "Paid"])


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
@pytest.mark.parametrize("keep", [True, False])
async def test_first_append_of_a_stream_is_written_once(cluster, conn, expected, keep):
    cluster.resign(keep=keep, late=60)
    assert (await conn.append("s", NewEvent("Opened"), expected=expected)).last == 0
    assert await types(conn) == ["Opened"]


async def test_appends_keep_their_order_through_an_election(cluster):
    names = [str(number) for number in range(40)]
    async with open_connection(keeping_order(seeds(cluster)), connect=cluster.connect) as conn:
        cluster.resign(late=60)
        await append_in_order(conn, names, pause=0.04)
        assert await types(conn) == names
        assert_nothing_left(conn)


async def test_append_that_the_next_leader_commits_is_found_just_behind_a_page(cluster, conn):
    """The first page of a search has eight events."""
    await conn.append("s", NewEvent("Opened"))
    async with open_connection(seeds(cluster), connect=cluster.connect) as other, trio.open_nursery() as nursery:
        cluster.resign(keep=True, late=60)
        nursery.start_soon(conn.append, "s", NewEvent("Paid"))
        await trio.testing.wait_all_tasks_blocked()
        with trio.move_on_after(0.1):
            await other.append("s", [NewEvent("Other") for _ in range(8)])
    assert await types(conn) == ["Opened", "Paid", *["Other"] * 8]


async def test_appends_keep_their_order_after_not_ready(version):
    names = [str(number) for number in range(20)]
    async with (
        open_service_node(port=None, version=version) as node,
        open_connection(keeping_order(node.settings), connect=node.connect) as conn,
    ):
        node.faults.not_ready(0.6)
        await append_in_order(conn, names, pause=0.04)
        assert await types(conn) == names


async def test_search_needs_no_limit_after_an_acknowledged_append(cluster, conn):
    """More than 4,096 recent events would otherwise leave the outcome unknown."""
    await conn.append("s", [NewEvent("Old") for _ in range(4200)])
    cluster.resign(keep=False)
    assert (await conn.append("s", NewEvent("New"))).last == 4200


# --- followers


@pytest.mark.parametrize("mode", ["read", "any"])
async def test_slow_answer_of_a_follower_is_waited_for(cluster, mode):
    async with open_connection(seeds(cluster).replace(mode=mode), connect=cluster.connect) as conn:
        await trio.sleep(60)
        for node in cluster.nodes:
            node.faults.delay(1.5)
        assert (await conn.append("s", NewEvent("E"))).position is not None


@pytest.mark.parametrize("keep", [True, False])
async def test_append_through_a_follower_is_written_once(cluster, conn, keep):
    follower, successor = cluster.replicas
    await conn.append("s", NewEvent("Opened"))
    async with open_connection(follower.settings.replace(mode="read"), connect=cluster.connect) as other:
        cluster.lag(follower, 1)
        cluster.resign(successor=successor, keep=keep, late=60)
        assert (await other.append("s", NewEvent("Paid"))).last == 1
    assert await types(conn) == ["Opened", "Paid"]


async def test_single_address_of_a_follower_leads_to_the_leader(cluster):
    async with open_connection(cluster.replicas[0].settings, connect=cluster.connect) as conn:
        with pytest.raises(NotMaster):
            await conn.append("s", NewEvent("Refused"), require_master=True)
        await conn.append("s", NewEvent("E"))
        settings = cluster.master.settings
        assert await anext(conn.changes()) == Connected(settings.host, settings.port)
        assert await types(conn) == ["E"]


async def test_follower_passes_appends_on_if_the_leader_cannot_be_reached(cluster, conn):
    settings = keeping_order(cluster.replicas[0].settings).replace(max_attempts=1)
    names = [str(number) for number in range(10)]

    async def through_load_balancer(host, port):
        if port != settings.port:
            raise ConnectionRefusedError
        return await cluster.connect(host, port)

    async with open_connection(settings, connect=through_load_balancer) as other:
        await append_in_order(other, names)
        await other.update_metadata("s", max_count=100, credentials=ADMIN)
        await other.delete_stream("other", expected=ANY, credentials=ADMIN)
        assert not await other.keeps_order()
        assert other.statistics().reconnects == 1
        with pytest.raises(NotMaster):
            await other.create_persistent("s", "g", credentials=ADMIN)
    assert await types(conn) == names


def through_firewall(cluster, reachable):
    async def connect(host, port):
        if port not in reachable:
            raise ConnectionRefusedError
        return await cluster.connect(host, port)

    return connect


async def test_leader_that_could_not_be_reached_is_tried_again_in_the_next_session(cluster):
    follower, reachable = cluster.replicas[0], {cluster.replicas[0].settings.port}

    async with open_connection(keeping_order(follower.settings), connect=through_firewall(cluster, reachable)) as conn:
        await conn.append("s", NewEvent("Forwarded"))
        leader = cluster.master.settings
        reachable.add(leader.port)
        follower.faults.kill_connections()
        await trio.sleep(5)
        await conn.append("s", NewEvent("Direct"))
        assert await anext(conn.changes()) == Connected(leader.host, leader.port)
        assert await conn.keeps_order()
        assert_nothing_left(conn)


async def test_group_reaches_a_leader_that_was_unreachable_a_while_ago(cluster):
    follower, reachable = cluster.replicas[0], {cluster.replicas[0].settings.port}

    async with open_connection(follower.settings, connect=through_firewall(cluster, reachable)) as conn:
        for _ in range(3):
            with pytest.raises(NotMaster):
                await conn.create_persistent("s", "g", credentials=ADMIN)
        assert conn.statistics().reconnects == 1
        reachable.add(cluster.master.settings.port)
        await trio.sleep(follower.settings.attempt_timeout + 0.001)
        await conn.create_persistent("s", "g", credentials=ADMIN)


@pytest.mark.parametrize("version", ["26.1"])
async def test_atomic_append_to_one_address_waits_for_the_successor_of_a_dead_leader(cluster):
    async with open_connection(cluster.replicas[0].settings, connect=cluster.connect) as conn:
        cluster.kill()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(conn.append_atomically, [NewAppend("s", NewEvent("First"))])
            await trio.sleep(0.01)
            await conn.append("s", NewEvent("Second"))
        assert await types(conn) == ["First", "Second"]
        assert_nothing_left(conn)


@pytest.mark.parametrize("version", ["26.1"])
async def test_atomic_append_is_refused_at_its_deadline_if_the_leader_stays_unreachable(cluster):
    settings = cluster.replicas[0].settings

    async def through_load_balancer(host, port):
        if port != settings.port:
            raise ConnectionRefusedError
        return await cluster.connect(host, port)

    async with open_connection(settings, connect=through_load_balancer) as conn:
        began = trio.current_time()
        with pytest.raises(NotMaster):
            await conn.append_atomically([NewAppend("s", NewEvent("E"))])
        assert trio.current_time() - began == pytest.approx(settings.operation_timeout, abs=1)
        assert conn.statistics().reconnects <= settings.operation_timeout / settings.attempt_timeout + 1
        assert_nothing_left(conn)


# --- a new cluster


async def test_right_password_waits_for_the_first_leader(version):
    async with open_cluster(port=None, version=version, elected=False, failover_time=6) as cluster:
        for settings in (cluster.nodes[0].settings, seeds(cluster)):
            async with open_connection(settings, connect=cluster.connect):
                assert cluster.master is not None


async def test_cluster_that_never_elects_is_blamed_instead_of_the_password(version):
    async with open_cluster(port=None, version=version, elected=False, failover_time=600) as cluster:
        with pytest.raises(ConnectFailed, match="no master yet"):
            async with open_connection(cluster.nodes[0].settings, connect=cluster.connect):
                pass


@pytest.mark.parametrize("address", ["cluster", "follower"])
async def test_wrong_password_fails_quickly(cluster, address):
    settings = seeds(cluster) if address == "cluster" else cluster.replicas[0].settings
    with trio.fail_after(2), pytest.raises(NotAuthenticated):
        async with open_connection(settings.replace(password="wrong"), connect=cluster.connect):
            pass


# --- other decisions that rest on a read


async def test_update_of_metadata_is_not_skipped_for_a_stale_read(cluster, conn, nursery):
    await conn.update_metadata("s", max_count=1, credentials=ADMIN)
    async with open_connection(seeds(cluster), connect=cluster.connect) as other:
        cluster.resign(keep=True)
        with trio.move_on_after(0.2):
            await other.update_metadata("s", max_count=2, credentials=ADMIN)
    await conn.update_metadata("s", max_count=1, credentials=ADMIN)
    await cluster.wait_for_master()
    assert (await conn.get_metadata("s", require_master=True)).max_count == 1


async def test_read_that_another_node_answers_is_repeated_after_a_new_check_for_the_leader(peer, second, third):
    def metadata(version, max_count):
        answer = event_read(version, b'{"$maxCount":%d}' % max_count)
        answer.event.event.data_content_type = 1
        return answer

    async with open_over(peer, second, third) as conn, trio.open_nursery() as nursery:
        await peer.disconnect()
        nursery.start_soon(lambda: conn.update_metadata("s", max_count=1))
        second.reply(await second.receive(READ), metadata(0, 1))
        # This node has passed the check, and the read behind it goes to one that is still electing.
        await second.receive(READ)
        second.hang_up()
        with trio.fail_after(5):
            third.reply(await third.receive(READ), metadata(0, 1))
            third.reply(await third.receive(READ), metadata(1, 2))
            third.reply(await third.receive(WRITE), written(2, 2))


@pytest.mark.parametrize("moment", [0, 0.2, 0.45, 0.7])
async def test_group_is_there_after_ensure_persistent(cluster, conn, moment):
    cluster.resign(keep=False)
    await trio.sleep(moment)
    assert await conn.ensure_persistent("s", "g", credentials=ADMIN)
    assert not await conn.ensure_persistent("s", "g", credentials=ADMIN)
    async with conn.subscribe_persistent("s", "g"):
        assert cluster.master is not None


@pytest.mark.parametrize("keep", [True, False])
async def test_checkpoint_is_beyond_the_end_only_if_the_new_leader_says_so(cluster, conn, keep):
    await conn.append("s", NewEvent("0"))
    cluster.resign(keep=keep)
    async with open_connection(seeds(cluster), connect=cluster.connect) as other:
        with trio.move_on_after(0.2):
            await other.append("s", [NewEvent("1"), NewEvent("2")])
    async with conn.subscribe("s", after=1, on_ahead="raise") as events:
        if keep:
            assert (await anext(events)).type == "2"
        else:
            with pytest.raises(CheckpointBeyondEnd):
                await anext(events)
