"""`ensure_persistent(update=True)` sends an update only if it may be needed, and a filter gets a warning."""

import json
import ssl
from contextlib import asynccontextmanager, nullcontext
from dataclasses import asdict

import pytest
import trio
import trustme

from tests.support.administering import http2_only
from tests.support.draining import drain_numbers
from tests.support.grpc_nodes import open_over_grpc
from tests.support.helpers import assert_nothing_left, new_events
from trio_extreme import (
    ALL,
    ConsumerStrategy,
    Credentials,
    Filter,
    InvalidArgument,
    NewEvent,
    OperationTimedOut,
    PersistentSettings,
    ServerError,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.operations.group_settings import read_page
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

CONFIGURATION = "$persistentSubscriptionConfig"
RETRYING = PersistentSettings(max_retry_count=3)
OPS = Credentials("ops", "changeit")
CHANGES = {
    "resolve_link_tos": False,
    "message_timeout": 1.2345,
    "record_statistics": True,
    "live_buffer_size": 400,
    "read_batch_size": 7,
    "buffer_size": 300,
    "max_retry_count": 0,
    "checkpoint_after_time": 0.0,
    "checkpoint_min_count": 3,
    "checkpoint_max_count": 30,
    "subscriber_max_count": 4,
    "named_consumer_strategy": ConsumerStrategy.PINNED,
}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@asynccontextmanager
async def connected(version, protocol, user="admin", **changes):
    async with open_node(port=None, version=version) as node:
        settings = node.settings.replace(username=user, **changes)
        if protocol != "tcp":
            settings = settings.replace(grpc=True, port=node.http_port)
        connect = http2_only(node.connect) if protocol == "only grpc" else node.connect
        async with open_connection(settings, connect=connect) as conn:
            yield node, conn
            assert_nothing_left(conn)


async def updates(node, conn, *arguments, **options):
    """Ensure a group that exists, and return whether the node has stored its settings again."""
    before = node.store.last_number(CONFIGURATION)
    assert await conn.ensure_persistent(*arguments, update=True, **options) is False
    return node.store.last_number(CONFIGURATION) > before


@pytest.mark.parametrize(
    ("version", "protocol", "user"),
    [
        ("26.1", "only grpc", "admin"),
        ("26.1", "only grpc", "ops"),
        ("23.10", "tcp", "admin"),
        ("23.10", "tcp", "ops"),
        slow("3.9.4", "tcp", "admin"),
        slow("5.0", "tcp", "ops"),
        slow("20.10", "tcp", "ops"),
        slow("20.10", "only grpc", "admin"),
        slow("20.10", "grpc", "ops"),
        slow("22.10", "only grpc", "ops"),
    ],
)
async def test_the_next_start_of_a_service_keeps_the_events_that_wait(version, protocol, user):
    async with connected(version, protocol, user) as (node, conn):
        assert await conn.ensure_persistent("mails", "g", RETRYING, update=True) is True
        await conn.append("mails", new_events(5))
        assert not await updates(node, conn, "mails", "g", RETRYING)
        assert await drain_numbers(conn, "mails") == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("protocol", "user"), [("tcp", "admin"), slow("tcp", "ops"), slow("only grpc", "ops")])
async def test_each_setting_is_compared(protocol, user):
    assert {*CHANGES, "start_from"} == asdict(PersistentSettings()).keys()
    settings = PersistentSettings()
    async with connected("23.10", protocol, user) as (node, conn):
        await conn.create_persistent("a/b ž", "other", settings.replace(**CHANGES))
        await conn.create_persistent("a/b ž", "g?", settings)
        for name, value in CHANGES.items():
            settings = settings.replace(**{name: value})
            assert [await updates(node, conn, "a/b ž", "g?", settings) for _ in range(2)] == [True, False], name


@pytest.mark.parametrize(
    ("version", "protocol"), [("26.1", "only grpc"), ("23.10", "tcp"), slow("23.10", "only grpc"), slow("5.0", "tcp")]
)
async def test_a_group_without_timed_checkpoints_is_not_updated(version, protocol):
    settings = PersistentSettings(checkpoint_after_time=0)
    async with connected(version, protocol, "ops") as (node, conn):
        await conn.ensure_persistent("jobs", "g", settings, update=True)
        await conn.append("jobs", new_events(5))
        assert not await updates(node, conn, "jobs", "g", settings)
        assert await drain_numbers(conn, "jobs") == [0, 1, 2, 3, 4]
        at = node.settings.replace(grpc=True, port=node.http_port) if protocol != "tcp" else node.settings
        async with open_admin(at, connect=node.connect) as admin:
            assert (await admin.group("jobs", "g")).settings == settings.replace(start_from=0)


@pytest.mark.parametrize(("shown", "is_same"), [(0, True), (2**31 - 1, True), (-(2**31), True), (2**31 - 2, False)])
def test_servers_show_no_timed_checkpoints_as_either_end_of_32_bits(shown, is_same):
    config = {
        "startFrom": -1,
        "messageTimeoutMilliseconds": 30_000,
        "liveBufferSize": 500,
        "readBatchSize": 20,
        "bufferSize": 500,
        "maxRetryCount": 10,
        "checkPointAfterMilliseconds": shown,
        "minCheckPointCount": 10,
        "maxCheckPointCount": 1000,
        "namedConsumerStrategy": "RoundRobin",
    }
    page = json.dumps({"eventStreamId": "s", "groupName": "g", "config": config}).encode()
    assert read_page("s", "g", page).settings["checkpoint_after_time"] == (0 if is_same else shown / 1000)


async def test_a_strategy_that_grpc_cannot_update_can_be_ensured_again():
    settings = PersistentSettings(named_consumer_strategy=ConsumerStrategy.PINNED_BY_CORRELATION)
    async with open_over_grpc() as (node, conn):
        await conn.create_persistent("s", "g", settings)
        assert not await updates(node, conn, "s", "g", settings)


async def test_the_credentials_of_the_call_are_used_to_look():
    async with connected("23.10", "tcp", "", password="") as (node, conn):
        await conn.create_persistent("s", "g", RETRYING, credentials=OPS)
        assert not await updates(node, conn, "s", "g", RETRYING, credentials=OPS)


@pytest.mark.slow
async def test_an_operator_sees_the_settings_in_a_cluster():
    async with open_cluster(port=None, version="23.10") as cluster:
        seeds = [(node.host, node.http_port) for node in cluster.nodes]
        settings = Settings(nodes=seeds, username="ops", password="changeit")
        async with open_connection(settings, connect=cluster.connect) as conn:
            await conn.create_persistent("s", "g", RETRYING)
            for _ in cluster.nodes:
                assert not await updates(cluster.master, conn, "s", "g", RETRYING)
                cluster.resign()
                await trio.sleep(10)


# --- if the settings cannot be seen


async def refuse(host, port):
    raise ConnectionRefusedError


async def hang(host, port):
    await trio.sleep_forever()


@pytest.mark.parametrize("connect_to_web", [refuse, hang])
async def test_without_the_web_interface_an_operator_cannot_update(connect_to_web):
    async with open_node(port=None, version="23.10") as node:

        def connect(host, port):
            return (connect_to_web if port == node.http_port else node.connect)(host, port)

        settings = node.settings.replace(username="ops", operation_timeout=0.5)
        async with open_connection(settings, connect=connect) as conn:
            await conn.create_persistent("s", "g")
            assert not await updates(node, conn, "s", "g")
            with pytest.raises(ServerError, match="set http_port"):
                await updates(node, conn, "s", "g", RETRYING)


async def test_the_usual_web_port_is_not_used_if_it_does_not_list_the_tcp_port():
    """It may belong to another server, which could show the wanted settings."""
    async with open_node(port=None, version="23.10") as node:

        def connect(host, port):
            return node.connect(host, node.port if port == 1114 else node.http_port)

        settings = node.settings.replace(username="ops", port=1114, http_port=Settings.http_port)
        async with open_connection(settings, connect=connect) as conn:
            await conn.create_persistent("s", "g")
            with pytest.raises(InvalidArgument, match=r"may be another server; set http_port .* or set http_host"):
                await updates(node, conn, "s", "g", RETRYING)
        async with open_connection(settings.replace(http_host=settings.host), connect=connect) as conn:
            assert await updates(node, conn, "s", "g", RETRYING)


@pytest.mark.slow
@pytest.mark.parametrize("web_has_tls", [True, False])
async def test_a_password_that_is_meant_for_tls_needs_it_on_the_web_too(web_has_tls):
    authority = trustme.CA()
    server, client = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), ssl.create_default_context()
    authority.issue_cert("in-memory.invalid").configure_cert(server)
    authority.configure_trust(client)
    async with open_node(port=None, version="23.10", tls=server, http_tls=server if web_has_tls else None) as node:
        settings = node.settings.replace(username="ops", tls=client, gossip_tls=web_has_tls and client)
        async with open_connection(settings, connect=node.connect) as conn:
            await conn.create_persistent("s", "g")
            with nullcontext() if web_has_tls else pytest.raises(ServerError, match="does not show"):
                assert await updates(node, conn, "s", "g", RETRYING)


async def test_a_read_without_an_answer_prevents_the_update():
    async with connected("23.10", "tcp", operation_timeout=4) as (node, conn):
        await conn.create_persistent("s", "g")
        node.faults.drop_reply(Command.READ_EVENT, count=100)
        with pytest.raises(OperationTimedOut):
            await updates(node, conn, "s", "g", RETRYING)
        assert node.store.last_number(CONFIGURATION) == 0


@pytest.mark.parametrize("data", [b"{", b"[]", b'{"entries":[1]}'])
async def test_stored_settings_that_make_no_sense_are_read_from_the_web_interface(data):
    async with connected("23.10", "tcp") as (node, conn):
        await conn.create_persistent("s", "g")
        await conn.append(CONFIGURATION, NewEvent("PersistentConfig1", data, is_json=True))
        assert await updates(node, conn, "s", "g", PersistentSettings(max_retry_count=1))


@pytest.mark.parametrize(
    "body",
    [
        b"<html>",
        b"\xff",
        b"[]",
        b"[" * 100_000,
        b'{"eventStreamId":"s","groupName":"g","config":1}',
        b'{"eventStreamId":"s","groupName":"other","config":{}}',
    ],
    ids=lambda body: repr(body[-20:]),
)
def test_a_page_that_makes_no_sense_says_nothing(body):
    assert read_page("s", "g", body) is None


# --- filters


@pytest.mark.parametrize("method", ["create_persistent", "ensure_persistent"])
async def test_creating_a_filtered_group_logs_one_warning(method, caplog):
    async with open_over_grpc() as (_, conn):
        await getattr(conn, method)(ALL, "unfiltered")
        await getattr(conn, method)(ALL, "g", filter=Filter.by_stream("order-"))
        await conn.ensure_persistent(ALL, "g", filter=Filter.by_stream("order-"), update=True)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "group 'g' of $all has a filter" in record.message
    assert "a Listener with the filter" in record.message
