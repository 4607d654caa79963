"""Opening and closing a node, and what a cluster has in common with it."""

import errno
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import (
    ADMIN,
    Clock,
    append,
    connect_raw,
    connect_raw_socket,
    delete,
    is_alive,
    new_event,
    read_stream,
    subscribe,
)
from tests.embedded.web.visiting import document, get
from trio_extreme import open_connection
from trio_extreme.embedded import VERSIONS, User, open_cluster, open_node
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import Credentials
from trio_extreme.wire.commands import Command


def count_tasks():
    return trio.lowlevel.current_statistics().tasks_living


@pytest.fixture(params=[open_node, open_cluster])
def open_nodes(request):
    """Opens a single node or a cluster, yields its nodes, and checks that no task outlives the block."""

    @asynccontextmanager
    async def open_checked(port=None, **options):
        before = count_tasks()
        try:
            async with request.param(port=port, **options) as opened:
                yield getattr(opened, "nodes", [opened])
        finally:
            assert count_tasks() == before

    return open_checked


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_node_without_sockets_is_reached_through_connect(node, version):
    assert await is_alive(await connect_raw(node))
    assert node.version == VERSIONS[version].name
    assert repr(node) == f"<Node {node.version} at in-memory.invalid:1113, 1 connections>"


async def test_nodes_listen_on_free_ports_until_they_are_closed(open_nodes):
    async with open_nodes(port=0) as nodes, open_node() as other:
        ports = [port for node in (*nodes, other) for port in (node.port, node.http_port)]
        assert len(set(ports)) == len(ports)
        assert document(await get(other, "/info", trio.open_tcp_stream))["state"] == "master"
        raw = await connect_raw_socket(nodes[0])
        assert await is_alive(raw)
    assert await raw.receive() is None
    await raw.stream.aclose()
    with pytest.raises(OSError, match="connect"):
        await connect_raw_socket(nodes[0])


@pytest.mark.parametrize("name", ["port", "http_port"])
async def test_a_node_listens_on_the_given_port_unless_it_is_in_use(name):
    async with open_node() as node:
        port = getattr(node, name)
        with pytest.raises(OSError, match=f"127.0.0.1:{port}") as caught:
            async with open_node(**{name: port}):
                pass
        assert caught.value.errno == errno.EADDRINUSE
    async with open_node(**{name: port}) as node:
        assert getattr(node, name) == port


@pytest.mark.parametrize("port", [0, None])
async def test_without_a_web_interface_nothing_points_at_the_default_http_port(port):
    async with open_node(version="23.10", port=port, http_port=None) as node:
        assert (node.http_port, node.endpoints.http) == (None, 0)
        assert node.settings.web_endpoint == ("in-memory.invalid", 2113)
        assert node.connection_string.endswith("?http_host=in-memory.invalid")


@pytest.mark.parametrize("options", [{}, {"version": "23.10"}, {"version": "23.10", "http_port": None}])
async def test_the_connection_string_works_with_and_without_grpc(options):
    async with open_node(**options) as node, open_connection(node.connection_string) as conn:
        assert await conn.last_number("people") is None


async def test_every_node_accepts_the_given_users_and_tokens(open_nodes, autojump_clock):
    users = {"jane": User("secret", ("$admins",)), "admin": User("other")}
    tokens = {"a.b.c": "jane", "d.e.f": "admin"}
    accepted = [Credentials("jane", "secret"), Credentials("admin", "other"), Credentials("ops", "changeit")]
    accepted += [Credentials(token=token) for token in tokens]
    async with open_nodes(version="20.10", users=users, tokens=tokens) as nodes:
        for node in nodes:
            assert node.settings.password == "other"
            raw = await connect_raw(node)
            for credentials in (*accepted, ADMIN, Credentials(token="x")):
                reply = await raw.ask(Command.PING, b"x", credentials)
                assert reply.command == (Command.PONG if credentials in accepted else Command.NOT_AUTHENTICATED)


@pytest.mark.parametrize(
    ("version", "tokens", "text"),
    [
        ("4", {}, "version.*not '4'"),
        ("5.0", {"sesame": "admin"}, "^tokens: version 5.0.11 does not support them; open .* with version='20.10'"),
        ("22.10", {"sesame": "jane"}, "^tokens: one belongs to the unknown user 'jane'; the users are admin, ops"),
        ("22.10", {"sésame": "admin"}, "^token.*must be ASCII"),
    ],
)
async def test_an_invalid_version_or_token_is_refused_without_showing_the_token(open_nodes, version, tokens, text):
    with pytest.raises(InvalidArgument, match=text) as info:
        async with open_nodes(version=version, tokens=tokens):
            pass
    assert "same" not in str(info.value)


async def test_the_same_seed_and_clock_give_the_same_events_links_and_gossip(autojump_clock):
    async def run():
        async with open_node(port=None, version="20.10", projections=True, now=Clock(), random=Random(7)) as node:
            raw = await connect_raw(node)
            await raw.ask(Command.WRITE_EVENTS, append("people-1", [new_event(id=b"1" * 16)]))
            await raw.ask(Command.DELETE_STREAM, delete("people-1"))
            await trio.sleep(1)
            (metadata,), links = node.store.records("$$people-1"), node.store.records("$ce-people")
            assert (metadata.event.data, len(links)) == (b'{"$tb":9223372036854775807}', 2)
            return [record.field for record in (metadata, *links)], document(await get(node, "/gossip"))

    assert await run() == await run()


async def test_closing_drops_subscriptions_and_ends_all_connections_at_once(open_nodes, autojump_clock):
    async with open_nodes() as nodes:
        raws = [await connect_raw(node) for node in nodes]
        idle = [await node.connect(node.host, port) for node in nodes for port in (node.port, node.http_port)]
        for raw in raws:
            await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    for raw in raws:
        assert ((await raw.receive()).command, await raw.receive()) == (Command.SUBSCRIPTION_DROPPED, None)
    assert {await stream.receive_some() for stream in idle} == {b""}
    assert trio.current_time() == 0
    with pytest.raises(ConnectionRefusedError):
        await connect_raw(nodes[0])


async def test_closing_waits_half_a_second_in_all_for_clients_that_do_not_read(open_nodes, autojump_clock):
    async with open_nodes() as nodes:
        raws = [await connect_raw(node) for node in nodes]
        await raws[0].ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(1_000_000))]))
        for raw in raws:
            await raw.send(Command.READ_STREAM_EVENTS_FORWARD, read_stream("people"))
        await wait_all_tasks_blocked()
        start = trio.current_time()
    assert trio.current_time() - start == pytest.approx(0.5)


async def test_nodes_keep_serving_until_a_cancelled_block_is_left(open_nodes, autojump_clock):
    with trio.move_on_after(1) as scope:
        async with open_nodes() as nodes:
            raw = await connect_raw(nodes[0])
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    assert (await raw.ask(Command.WRITE_EVENTS, append("people", [new_event()]))).message.result == 0
    assert scope.cancelled_caught


async def test_a_cancelled_opening_leaves_no_task(open_nodes):
    with trio.CancelScope() as scope:
        scope.cancel()
        async with open_nodes(port=0):
            pytest.fail("it was cancelled")


async def test_an_error_in_the_block_is_not_wrapped(open_nodes, autojump_clock):
    with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the error belongs to the block
        async with open_nodes() as nodes:
            await connect_raw(nodes[0])
            raise ZeroDivisionError


async def test_a_bug_in_the_node_is_raised_unwrapped_from_its_block(autojump_clock, monkeypatch):
    with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the error belongs to the block
        async with open_node(port=None) as node:
            monkeypatch.setattr(node._service, "receive", lambda *_: 1 // 0)
            raw = await connect_raw(node)
            await raw.send(Command.PING)
            await trio.sleep_forever()
