"""The events that running servers lose when they load a group again, and the ways that avoid it."""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio

from tests.support.draining import drain, drain_numbers
from tests.support.helpers import new_events
from tests.support.other_clients import create_as_other_clients, update_as_other_clients
from trio_extreme import (
    ALL,
    START,
    BadRequest,
    Filter,
    Listener,
    MemoryCheckpoints,
    PersistentSettings,
    Position,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node

FROM_START = PersistentSettings(start_from=START)
ORDERS = Filter.by_stream("order-")
FIVE = [0, 1, 2, 3, 4]


@asynccontextmanager
async def serving(version, **options):
    async with (
        open_node(port=None, version=version, **options) as node,
        open_connection(node.connection_string, connect=node.connect) as conn,
        open_admin(node.connection_string, connect=node.connect) as admin,
    ):
        yield node, conn, admin


def over_grpc(node):
    return open_connection(node.settings.replace(grpc=True, port=node.http_port), connect=node.connect)


class Server:
    """A node, and one of the ways to make it load the group "g" again."""

    def __init__(self, node, conn, admin, how):
        self.node, self.conn, self.admin, self._how = node, conn, admin, how

    async def reload(self, stream, settings=FROM_START):
        # Time for a checkpoint.
        await trio.sleep(3)
        if self._how == "update":
            await update_as_other_clients(self.conn, stream, "g", settings)
        else:
            self.node.faults.restart(down=0.5)
            await trio.sleep(2)


@pytest.fixture(
    params=[
        ("26.1", "restart"),
        ("23.10", "update"),
        pytest.param(("26.1", "update"), marks=pytest.mark.slow),
        pytest.param(("23.10", "restart"), marks=pytest.mark.slow),
    ],
    ids=" ".join,
)
async def server(request, autojump_clock):
    version, how = request.param
    async with serving(version, projections=True) as opened:
        await opened[0].wait_for_projections()
        yield Server(*opened, how)


@pytest.mark.parametrize(
    ("stream", "filter", "delivered"), [(ALL, ORDERS, []), (ALL, None, FIVE), ("$ce-order", None, FIVE)]
)
async def test_only_a_filter_loses_events_that_others_have_followed(server, stream, filter, delivered):
    settings = FROM_START.replace(resolve_link_tos=stream != ALL)
    await server.conn.create_persistent(stream, "g", settings, filter=filter)
    await server.conn.append("order-1", new_events(5))
    await server.conn.append("other", new_events(10))
    await server.reload(stream, settings)
    assert await drain_numbers(server.conn, stream, of="order-1") == delivered


async def test_the_checkpoint_moves_back_to_waiting_events_that_are_handled(server):
    conn, eager = server.conn, FROM_START.replace(checkpoint_min_count=1, checkpoint_max_count=1)
    await conn.create_persistent(ALL, "g", eager, filter=ORDERS)
    await conn.append("order-1", new_events(5))
    await conn.append("other", new_events(1))
    await trio.sleep(1)
    async with conn.subscribe_persistent(ALL, "g") as events:
        await events.ack(await anext(events))
    await server.reload(ALL, eager)
    assert await drain_numbers(conn, ALL, of="order-1") == [1, 2, 3, 4]


async def test_a_filtered_group_drops_the_first_event_after_an_unmatched_checkpoint(server):
    conn = server.conn
    await conn.create_persistent(ALL, "g", FROM_START, filter=ORDERS)
    await conn.append("other", new_events(10))
    await trio.sleep(3)
    async with conn.subscribe_persistent(ALL, "g") as events:
        await conn.append("order-1", new_events(5))
        await anext(events)
        # Events that were sent hold the checkpoint back, also while they wait for a retry.
        await conn.append("other", new_events(10))
        await trio.sleep(3)
    await server.reload(ALL)
    assert await drain_numbers(conn, ALL, of="order-1") == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("metadata", "first"), [({"truncate_before": 20}, 21), ({"max_count": 5}, 21), ({"truncate_before": 19}, 20)]
)
async def test_an_event_is_lost_if_that_of_the_checkpoint_is_gone(server, metadata, first):
    conn = server.conn
    await conn.create_persistent("jobs", "g", FROM_START)
    await conn.append("jobs", new_events(20))
    await drain(conn, "jobs")
    await conn.update_metadata("jobs", **metadata)
    await conn.append("jobs", new_events(5))
    await server.reload("jobs")
    assert await drain_numbers(conn, "jobs") == list(range(first, 25))


async def handle_twenty(conn, stream):
    """Let a group store its checkpoint at the last of twenty events of "jobs"."""
    await conn.create_persistent(stream, "g", FROM_START.replace(checkpoint_min_count=1))
    await conn.append("jobs", new_events(20))
    await drain(conn, stream)
    await trio.sleep(3)


async def test_a_soft_delete_hides_the_event_of_the_checkpoint(server):
    await handle_twenty(server.conn, "jobs")
    await server.conn.delete_stream("jobs", expected=19)
    await server.conn.append("jobs", new_events(5))
    await server.reload("jobs")
    assert await drain_numbers(server.conn, "jobs") == [21, 22, 23, 24]


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_max_age_hides_the_event_of_the_checkpoint(version, autojump_clock):
    async with serving(version, now=lambda: 1_700_000_000 + trio.current_time()) as (node, conn, admin):
        await conn.update_metadata("jobs", max_age=timedelta(seconds=60))
        await handle_twenty(conn, "jobs")
        await trio.sleep(60)
        await conn.append("jobs", new_events(5))
        await Server(node, conn, admin, "restart").reload("jobs")
        assert await drain_numbers(conn, "jobs") == [21, 22, 23, 24]


@pytest.mark.parametrize("version", ["26.1", pytest.param("23.10", marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_scavenged", [False, True])
async def test_a_group_without_a_filter_loses_an_event_after_a_scavenge_and_a_listener_does_not(
    version, is_scavenged, autojump_clock
):
    async with serving(version) as (node, _, admin), over_grpc(node) as conn:
        store, heard = MemoryCheckpoints(), []

        async def hear(event):
            heard.append(event)

        async def listen():
            with trio.move_on_after(3):
                await Listener(conn, ALL, hear, name="l", checkpoints=store).run()

        await handle_twenty(conn, ALL)
        await listen()
        await conn.append("order-1", new_events(5))
        await conn.delete_stream("jobs", expected=19, hard=True)
        if is_scavenged:
            await conn.scavenge()
        await Server(node, conn, admin, "restart").reload(ALL)
        assert await drain_numbers(conn, ALL, of="order-1") == (FIVE[1:] if is_scavenged else FIVE)
        await listen()
        assert [event.number for event in heard if event.stream == "order-1"] == FIVE


async def test_a_group_that_starts_at_the_head_gets_the_last_old_event(autojump_clock):
    async with serving("26.1") as (_, conn, _):
        await conn.append("order-1", new_events(2))
        head = await conn.head()
        with pytest.raises(BadRequest, match="Invalid Start From position"):
            await conn.create_persistent(ALL, "g", PersistentSettings(start_from=Position(*[head.commit + 1] * 2)))
        await conn.create_persistent(ALL, "g", PersistentSettings(start_from=head))
        await conn.append("order-1", new_events(1))
        assert await drain_numbers(conn, ALL, of="order-1") == [1, 2]


async def test_a_group_without_a_checkpoint_starts_at_the_end_again(server):
    await create_as_other_clients(server.conn, "jobs", "g")
    await server.conn.append("jobs", new_events(5))
    await server.reload("jobs", PersistentSettings())
    assert await drain(server.conn, "jobs") == []


async def park(conn, count):
    await conn.create_persistent("jobs", "g", FROM_START)
    await conn.append("jobs", new_events(count))
    await drain(conn, "jobs", park=True)


async def test_replayed_events_are_only_in_memory(server):
    await park(server.conn, 10)
    await server.admin.replay_parked("jobs", "g")
    await server.reload("jobs")
    assert await drain(server.conn, "jobs") == []
    assert (await server.admin.group("jobs", "g")).parked == 0


async def test_a_replay_up_to_0_blocks_all_others_until_the_group_is_loaded(server):
    await park(server.conn, 10)
    # `Admin` does not send this.
    server.node._service.groups.find("jobs", "g").replay(0)
    await server.admin.replay_parked("jobs", "g")
    assert await drain(server.conn, "jobs") == []
    await server.reload("jobs")
    await server.admin.replay_parked("jobs", "g")
    assert await drain_numbers(server.conn, "jobs") == list(range(10))


async def test_a_smaller_stop_at_parks_events_again(server):
    await park(server.conn, 5)
    for stop_at, delivered in ((4, [0, 1, 2, 3]), (2, []), (None, [2, 3, 4])):
        await server.admin.replay_parked("jobs", "g", stop_at=stop_at)
        assert await drain_numbers(server.conn, "jobs") == delivered


async def test_26_1_drops_a_replayed_event_that_is_gone(server):
    await park(server.conn, 2)
    await server.conn.update_metadata("jobs", truncate_before=1)
    await server.admin.replay_parked("jobs", "g")
    resolved = [event.resolved for event in await drain(server.conn, "jobs")]
    assert resolved == ([True] if server.node.version.startswith("26.1") else [False, True])
    assert (await server.admin.group("jobs", "g")).parked == 0


async def test_checkpoints_for_unmatched_events_cause_no_more_of_them(autojump_clock):
    eager = PersistentSettings(checkpoint_min_count=1, checkpoint_max_count=1)
    async with serving("23.10", projections=True) as (_, conn, _):
        for group in ("g", "h"):
            await conn.create_persistent(ALL, group, eager, filter=ORDERS)
        await conn.append("other", new_events(1))
        await trio.sleep(5)
        head = await conn.head()
        await trio.sleep(5)
        assert await conn.head() == head


def connect_to(cluster):
    seeds = ",".join(f"{node.host}:{node.http_port}" for node in cluster.nodes)
    return open_connection(f"esdb://admin:changeit@{seeds}?tls=false", connect=cluster.connect)


@pytest.mark.slow
async def test_an_election_loses_them_too(autojump_clock):
    async with open_cluster(port=None, version="26.1") as cluster, connect_to(cluster) as conn:
        await conn.create_persistent(ALL, "filtered", FROM_START, filter=ORDERS)
        await conn.create_persistent(ALL, "g", FROM_START)
        await conn.append("order-1", new_events(5))
        await conn.append("other", new_events(10))
        await trio.sleep(3)
        cluster.kill()
        await trio.sleep(20)
        assert await drain(conn, ALL, "filtered") == []
        assert await drain_numbers(conn, ALL, of="order-1") == FIVE
