"""A service calls `ensure_persistent` for a group that an operator or another client has created."""

import re
from ast import literal_eval
from contextlib import asynccontextmanager

import pytest
import trio

from tests.admin.administering import http2_only
from tests.support.draining import drain_numbers
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.other_servers import switched_on
from trio_extreme import (
    ALL,
    START,
    AccessDenied,
    Connection,
    Credentials,
    OutcomeUnknown,
    PersistentSettings,
    ReadOnly,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import User, open_cluster, open_node
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

ADMIN = Credentials("admin", "changeit")
USERS = {"shop": User("changeit")}
SERVERS = [("26.1", "grpc"), ("23.10", "tcp")]
OLD_SERVERS = [
    pytest.param(*server, marks=pytest.mark.slow)
    for server in [("23.10", "grpc"), ("20.10", "grpc"), ("5.0", "tcp"), ("3.9.4", "tcp")]
]


@asynccontextmanager
async def connected(version, protocol, user="shop"):
    async with open_node(port=None, version=version, users=USERS) as node:
        settings = node.settings.replace(username=user)
        if protocol != "tcp":
            settings = settings.replace(grpc=True, port=node.http_port)
        connect = http2_only(node.connect) if protocol == "only grpc" else node.connect
        async with open_connection(settings, connect=connect) as conn:
            yield node, conn
            assert_nothing_left(conn)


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
@pytest.mark.parametrize(("name", "value"), [("max_retry_count", 1), ("start_from", START)])
async def test_a_needed_update_is_denied_without_a_warning(version, protocol, name, value, caplog):
    settings = PersistentSettings(**{name: value})
    async with connected(version, protocol) as (_, conn):
        await conn.create_persistent("orders", "g", settings, credentials=ADMIN)
        with pytest.raises(AccessDenied, match=f"group 'g' of 'orders' differs in {name}"):
            await conn.ensure_persistent("orders", "g", update=True)
        assert await conn.ensure_persistent("orders", "g", settings, update=True) is False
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
            return node.connect(host, {1114: node.port, 2114: node.http_port}[port])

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


# --- an update that resets settings

INHERITED = {
    "start_from": 1,
    "resolve_link_tos": True,
    "message_timeout": 1.5,
    "checkpoint_after_time": 0.25,
    "max_retry_count": 0,
    "named_consumer_strategy": "DispatchToSingle",
}


async def ensure_with_update(conn, *arguments):
    await conn.ensure_persistent(*arguments, update=True)


UPDATES = [ensure_with_update, Connection.update_persistent]


def resets(caplog):
    """Return the old values of each WARNING about a reset."""
    records = [one for one in caplog.records if getattr(one, "trio_extreme_code", None) == "group-settings-reset"]
    assert {record.levelname for record in records} <= {"WARNING"}
    return [
        {name: literal_eval(value) for name, value in re.findall(r"(\w+)=([^,]+)", record.message)}
        for record in records
    ]


@pytest.mark.parametrize(("version", "protocol"), SERVERS + OLD_SERVERS[:-1])
@pytest.mark.parametrize("user", ["admin", "ops"])
@pytest.mark.parametrize("update", UPDATES)
async def test_one_warning_has_the_values_that_restore_the_settings(version, protocol, user, update, caplog):
    inherited = PersistentSettings(**INHERITED, buffer_size=300)
    wanted = PersistentSettings(buffer_size=400)
    async with connected(version, protocol, user) as (node, conn):
        await conn.create_persistent("orders", "g", inherited)
        await update(conn, "orders", "g", wanted)
        if (update, protocol, user) == (Connection.update_persistent, "tcp", "ops"):
            # Only the web interface shows them to this user, and a firewall there must not delay a plain update.
            assert resets(caplog) == []
            return
        (old_values,) = resets(caplog)
        assert old_values == INHERITED
        await update(conn, "orders", "g", wanted.replace(**old_values))
        async with open_admin(node.settings, connect=node.connect) as admin:
            assert (await admin.group("orders", "g")).settings == inherited.replace(buffer_size=400)
    assert len(resets(caplog)) == 1


@pytest.mark.parametrize("update", UPDATES)
async def test_the_old_start_of_a_group_on_all_is_a_position(update, caplog):
    async with connected("26.1", "grpc", "admin") as (_, conn):
        position = (await conn.append("orders", new_events(1))).position
        await conn.create_persistent(ALL, "g", PersistentSettings(start_from=position))
        await update(conn, ALL, "g", PersistentSettings())
        await update(conn, ALL, "g", PersistentSettings())
    assert caplog.text.count("has reset") == 1
    assert f"start_from={position!r}" in caplog.text


@pytest.mark.parametrize(("version", "protocol"), SERVERS)
@pytest.mark.parametrize("update", UPDATES)
async def test_a_denied_update_reports_no_reset(version, protocol, update, caplog):
    async with connected(version, protocol) as (_, conn):
        await conn.create_persistent("orders", "g", PersistentSettings(**INHERITED), credentials=ADMIN)
        with pytest.raises(AccessDenied):
            await update(conn, "orders", "g", PersistentSettings())
    assert not caplog.records


async def test_an_update_does_not_wait_long_for_the_old_settings():
    async with connected("23.10", "tcp", "admin") as (node, conn):
        await conn.create_persistent("orders", "g")
        node.faults.drop_reply(Command.READ_EVENT, count=100)
        with trio.fail_after(2.5):
            await conn.update_persistent("orders", "g", PersistentSettings(max_retry_count=1))


async def test_a_read_only_connection_does_not_wait_for_the_old_settings():
    async with open_node(port=None, version="23.10") as node:
        node.faults.drop_reply(Command.READ_EVENT, count=100)
        async with open_connection(node.settings.replace(read_only=True), connect=node.connect) as conn:
            with trio.fail_after(1), pytest.raises(ReadOnly):
                await conn.update_persistent("orders", "g", PersistentSettings())
