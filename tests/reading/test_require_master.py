"""Every read and subscription honours `require_master=True`, at a follower that lacks an event."""

from contextlib import asynccontextmanager

import pytest
import trio

from trio_extreme import END, CaughtUp, Filter, NewEvent, NotMaster, Settings, open_connection
from trio_extreme.embedded import open_cluster

pytestmark = pytest.mark.usefixtures("autojump_clock")

ORDERS = Filter.by_stream("order-")
INDEX = Filter.by_index("$idx-ce-order")


@asynccontextmanager
async def lagging_cluster(version):
    async with open_cluster(port=None, version=version) as cluster:
        leader = await cluster.wait_for_master()
        async with open_connection(leader.settings, connect=cluster.connect) as conn:
            await conn.append("order-1", NewEvent("Placed"))
            await trio.sleep(1)
            cluster.lag(cluster.replicas[0], 600)
            await conn.append("order-1", NewEvent("Cancelled"))
        yield cluster


async def read(reader):
    return [event.type async for event in reader]


async def catch_up(subscription):
    types = []
    async with subscription as events:
        async for item in events.with_notices():
            if isinstance(item, CaughtUp):
                break
            if hasattr(item, "type"):
                types.append(item.type)
    return types


def calls_of(conn, filters, **options):
    """Return a function for each way to read."""
    calls = [
        lambda: conn.read_event("order-1", 0, **options),
        lambda: conn.last_number("order-1", **options),
        lambda: conn.head(**options),
        lambda: conn.get_metadata("order-1", **options),
        lambda: conn.get_default_acl(**options),
        lambda: read(conn.read_stream("order-1", **options)),
        lambda: read(conn.read_stream("order-1", backwards=True, **options)),
        lambda: catch_up(conn.subscribe("order-1", **options)),
        lambda: catch_up(conn.subscribe("order-1", start=END, **options)),
        lambda: catch_up(conn.subscribe("missing", **options)),
    ]
    for each in filters:
        calls += [
            lambda each=each: read(conn.read_all(filter=each, **options)),
            lambda each=each: read(conn.read_all(filter=each, backwards=True, **options)),
            lambda each=each: catch_up(conn.subscribe_all(filter=each, **options)),
            lambda each=each: catch_up(conn.subscribe_all(filter=each, start=END, **options)),
        ]
    return calls


@pytest.mark.parametrize(
    ("version", "grpc", "filters"),
    [
        ("23.10", False, [None, ORDERS]),
        ("22.10", True, [None, ORDERS]),
        ("23.10", True, [None, ORDERS]),
        ("26.1", True, [None, ORDERS, INDEX]),
    ],
)
async def test_a_follower_answers_only_without_require_master(version, grpc, filters):
    async with lagging_cluster(version) as cluster:
        follower = cluster.replicas[0]
        settings = Settings.from_url(follower.connection_string) if grpc else follower.settings
        async with open_connection(settings.replace(mode="read"), connect=cluster.connect) as conn:
            for call in calls_of(conn, filters):
                await call()
            for call in calls_of(conn, filters, require_master=True):
                with pytest.raises(NotMaster):
                    await call()


@pytest.mark.parametrize("wanted", [ORDERS, INDEX])
async def test_a_filtered_subscription_moves_to_a_new_leader(wanted):
    async with open_cluster(port=None, version="26.1") as cluster:
        former = await cluster.wait_for_master()
        settings = Settings(nodes=[(node.host, node.http_port) for node in cluster.nodes], grpc=True)
        settings = settings.replace(username="admin", password="changeit")
        async with open_connection(settings, connect=cluster.connect) as conn:
            await conn.append("order-1", NewEvent("Placed"))
            await trio.sleep(1)
            cluster.resign(successor=cluster.replicas[0], keep=True)
            leader = await cluster.wait_for_master()
            assert leader is not former
            await trio.sleep(1)
            cluster.lag(former, 600)
            async with open_connection(leader.settings, connect=cluster.connect) as writer:
                await writer.append("order-1", NewEvent("Cancelled"))
            await trio.sleep(1)
            assert await catch_up(conn.subscribe_all(filter=wanted, require_master=True)) == ["Placed", "Cancelled"]
