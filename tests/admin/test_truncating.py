"""`Admin.truncate_parked` discards parked events without delivering them."""

from contextlib import asynccontextmanager

import pytest

from tests.support.administering import admin_of
from tests.support.draining import drain, drain_numbers
from tests.support.grpc_nodes import KATE, open_over_grpc
from tests.support.helpers import new_events
from trio_extreme import (
    ALL,
    START,
    AccessDenied,
    ConnectFailed,
    GroupNotFound,
    InvalidArgument,
    NakAction,
    PersistentSettings,
    Unsupported,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def park_three(conn):
    await conn.create_persistent("jobs", "g", PersistentSettings(start_from=START))
    await conn.append("jobs", new_events(3))
    await drain(conn, "jobs", park=True)


@asynccontextmanager
async def three_parked():
    async with open_over_grpc("26.2") as (node, conn), admin_of(node, "grpc") as admin:
        await park_three(conn)
        yield conn, admin


async def replayed(conn, admin, stream="jobs"):
    await admin.replay_parked(stream, "g")
    return await drain_numbers(conn, stream, of="jobs")


@pytest.mark.parametrize(("stop_at", "left"), [(None, []), (0, [0, 1, 2]), (2, [2]), (3, []), (100, [])])
async def test_events_before_stop_at_are_discarded_and_later_ones_never(stop_at, left):
    async with three_parked() as (conn, admin):
        assert await admin.truncate_parked("jobs", "g", stop_at=stop_at) is None
        assert (await admin.group("jobs", "g")).parked == len(left)
        await conn.append("jobs", new_events(1))
        assert [event.number for event in await drain(conn, "jobs", park=True)] == [3]
        assert await replayed(conn, admin) == [*left, 3]
        assert [event.number async for event in conn.read_stream("jobs")] == [0, 1, 2, 3]


async def test_a_lower_number_brings_nothing_back():
    async with three_parked() as (conn, admin):
        await admin.truncate_parked("jobs", "g", stop_at=2)
        await admin.truncate_parked("jobs", "g", stop_at=1)
        assert await replayed(conn, admin) == [2]


async def test_it_succeeds_with_nothing_parked():
    async with open_over_grpc("26.2") as (node, conn), admin_of(node, "grpc") as admin:
        await conn.create_persistent("jobs", "g")
        await admin.truncate_parked("jobs", "g")
        await conn.append("jobs", new_events(1))
        await drain(conn, "jobs", park=True)
        assert await replayed(conn, admin) == [0]


async def test_a_group_of_the_log():
    async with open_over_grpc("26.2") as (node, conn), admin_of(node, "grpc") as admin:
        await conn.create_persistent(ALL, "g")
        await conn.append("jobs", new_events(3))
        async with conn.subscribe_persistent(ALL, "g") as events:
            async for event in events:
                await (events.nak(event, action=NakAction.PARK) if event.stream == "jobs" else events.ack(event))
                if (event.stream, event.number) == ("jobs", 2):
                    break
        await admin.truncate_parked(ALL, "g", stop_at=1)
        assert await replayed(conn, admin, ALL) == [1, 2]


async def test_a_refusal_discards_nothing():
    async with three_parked() as (conn, admin):
        with pytest.raises(GroupNotFound):
            await admin.truncate_parked("jobs", "missing")
        with pytest.raises(AccessDenied):
            await admin.truncate_parked("jobs", "g", credentials=KATE)
        with pytest.raises(InvalidArgument, match="stop_at"):
            await admin.truncate_parked("jobs", "g", stop_at=-1)
        assert await replayed(conn, admin) == [0, 1, 2]


@pytest.mark.parametrize(
    ("version", "protocol", "reason"),
    [("4.1.1", "http", "26.1.1"), ("23.10", "grpc", "26.1.1"), ("26.1", "grpc", "26.1.1"), ("26.2", "http", "gRPC")],
)
async def test_a_server_or_a_protocol_without_the_call_is_unsupported(version, protocol, reason):
    async with (
        open_node(port=None, version=version) as node,
        admin_of(node, protocol) as admin,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await park_three(conn)
        with pytest.raises(Unsupported, match=reason):
            await admin.truncate_parked("jobs", "g")
        assert await replayed(conn, admin) == [0, 1, 2]


async def test_it_finds_the_leader_from_a_follower():
    async with (
        open_cluster(port=None, version="26.2") as cluster,
        open_connection(cluster.master.settings, connect=cluster.connect) as conn,
        open_admin(cluster.replicas[0].settings, connect=cluster.connect) as admin,
    ):
        await park_three(conn)
        await admin.truncate_parked("jobs", "g", stop_at=2)
        assert await replayed(conn, admin) == [2]


async def test_the_web_interface_is_no_way_around_a_grpc_port_that_refuses():
    async def connect(host, port):
        if port == 1:
            raise ConnectionRefusedError
        return await node.connect(host, port)

    async with (
        open_node(port=None, version="26.2") as node,
        open_admin(node.settings.replace(port=1, http_port=node.http_port), connect=connect) as admin,
    ):
        assert await admin.groups() == []
        with pytest.raises(ConnectFailed):
            await admin.truncate_parked("jobs", "g")
