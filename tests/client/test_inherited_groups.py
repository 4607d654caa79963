"""A service calls `ensure_persistent` for a group that an operator or another client has created."""

import pytest
import trio

from tests.support.draining import drain_numbers
from tests.support.group_users import ADMIN, OLD_SERVERS, SERVERS, USERS, connected
from tests.support.helpers import new_events
from tests.support.other_servers import switched_on
from trio_extreme import (
    ALL,
    START,
    AccessDenied,
    OutcomeUnknown,
    PersistentSettings,
    ReadOnly,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


# --- a user who may not create groups


@pytest.mark.parametrize(("version", "protocol"), SERVERS + OLD_SERVERS)
async def test_a_plain_user_ensures_a_group_that_needs_nothing(version, protocol, caplog):
    async with connected(version, protocol) as (_, conn):
        await conn.create_persistent("orders", "g", credentials=ADMIN)
        await conn.append("orders", new_events(3))
        assert await conn.ensure_persistent("orders", "g") is False
        assert await conn.ensure_persistent("orders", "g", PersistentSettings(max_retry_count=1)) is False
        assert await conn.ensure_persistent("orders", "g", update=True) is False
        assert await drain_numbers(conn, "orders") == [0, 1, 2]
    assert not caplog.records


async def test_a_plain_user_ensures_a_group_on_all():
    async with connected("26.1", "grpc") as (_, conn):
        await conn.create_persistent(ALL, "g", credentials=ADMIN)
        assert await conn.ensure_persistent(ALL, "g") is False


@pytest.mark.parametrize(("version", "protocol"), SERVERS)
async def test_a_needed_update_is_denied_without_a_warning(version, protocol, caplog):
    settings = PersistentSettings(max_retry_count=1)
    async with connected(version, protocol) as (_, conn):
        await conn.create_persistent("orders", "g", settings, credentials=ADMIN)
        with pytest.raises(AccessDenied, match="group 'g' of 'orders' differs in max_retry_count"):
            await conn.ensure_persistent("orders", "g", PersistentSettings(max_retry_count=10), update=True)
        with pytest.raises(AccessDenied):
            await conn.update_persistent("orders", "g", settings)
        assert await conn.ensure_persistent("orders", "g", settings.replace(start_from=START), update=True) is False
    assert not caplog.records


@pytest.mark.parametrize(("version", "protocol"), SERVERS + OLD_SERVERS)
async def test_a_missing_group_is_denied(version, protocol):
    async with connected(version, protocol) as (_, conn):
        await conn.create_persistent("orders", "other", credentials=ADMIN)
        with pytest.raises(AccessDenied, match="does not show group 'g' of 'orders'"):
            await conn.ensure_persistent("orders", "g")


async def test_over_tcp_the_error_names_the_setting_that_makes_the_call_succeed():
    async with open_node(port=None, version="23.10", users=USERS) as node:

        def connect(host, port):
            return node.connect(host, {1114: node.port, 2114: node.http_port}.get(port, 9))

        settings = node.settings.replace(username="shop", port=1114, http_port=Settings.http_port)
        async with open_connection(settings, connect=connect) as conn:
            await conn.create_persistent("orders", "g", credentials=ADMIN)
            with pytest.raises(AccessDenied, match="set http_port"):
                await conn.ensure_persistent("orders", "g")
        async with open_connection(settings.replace(http_port=2114), connect=connect) as conn:
            assert await conn.ensure_persistent("orders", "g") is False


@pytest.mark.slow
@pytest.mark.parametrize(("version", "protocol"), SERVERS)
async def test_a_plain_user_ensures_a_group_during_elections(version, protocol):
    async with open_cluster(port=None, version=version, users=USERS) as cluster:
        seeds = [(node.host, node.http_port) for node in cluster.nodes]
        settings = Settings(nodes=seeds, username="admin", password="changeit", grpc=protocol == "grpc")
        async with open_connection(settings, connect=cluster.connect) as conn:
            await conn.create_persistent("orders", "g")
        settings = settings.replace(username="shop")
        async with open_connection(settings, connect=cluster.connect) as conn:
            for _ in cluster.nodes:
                assert await conn.ensure_persistent("orders", "g") is False
                cluster.resign()
                assert await conn.ensure_persistent("orders", "g") is False
                await trio.sleep(10)


@pytest.mark.parametrize(("version", "protocol"), SERVERS)
async def test_a_plain_user_ensures_a_group_while_the_server_restarts(version, protocol):
    async with connected(version, protocol) as (node, conn):
        await conn.create_persistent("orders", "g", credentials=ADMIN)
        node.faults.restart()
        assert await conn.ensure_persistent("orders", "g") is False
        node.faults.restart()
        with pytest.raises((AccessDenied, OutcomeUnknown)):
            await conn.ensure_persistent("orders", "missing")


@pytest.mark.parametrize(("version", "protocol"), [("26.1", "only grpc"), ("23.10", "tcp")])
async def test_a_plain_user_waits_until_the_server_has_loaded_its_groups(version, protocol):
    with switched_on(version, restarts_for=3):
        async with connected(version, protocol) as (node, conn):
            await conn.create_persistent("orders", "g", credentials=ADMIN)
            async with open_admin(node.settings, connect=node.connect) as admin, trio.open_nursery() as nursery:
                nursery.start_soon(admin.restart_groups)
                await trio.sleep(1)
                assert await conn.ensure_persistent("orders", "g") is False


# --- a connection that may not write


async def test_a_read_only_connection_reads_nothing_first():
    async with open_node(port=None, version="23.10") as node:
        for command in (Command.READ_EVENT, Command.READ_STREAM_EVENTS_BACKWARD):
            node.faults.drop_reply(command, count=100)
        async with open_connection(node.settings.replace(read_only=True), connect=node.connect) as conn:
            with trio.fail_after(1), pytest.raises(ReadOnly):
                await conn.update_persistent("orders", "g", PersistentSettings())
            with trio.fail_after(1), pytest.raises(ReadOnly):
                await conn.create_persistent("orders", "g")
