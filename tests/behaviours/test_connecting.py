"""Opening connections, and not being able to."""

from functools import partial

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import read_numbers
from tests.support.helpers import new_events
from tests.support.peer import ANONYMOUS, Network, Peer
from trio_extreme import ConnectFailed, InvalidArgument, NotAuthenticated, Settings, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.wire.commands import Command


async def test_a_connection_works_over_a_real_port():
    async with open_node() as node, open_connection(node.settings) as conn:
        await conn.append("people", new_events(2))
        assert await read_numbers(conn) == [0, 1]


async def test_a_wrong_password_is_refused(node):
    """When opening, or over gRPC by the first request."""
    with pytest.raises(NotAuthenticated):
        async with open_connection(node.settings.replace(password="wrong"), connect=node.connect) as conn:
            await conn.append("people", new_events(1))


async def test_an_idle_connection_stays_open(conn):
    assert await conn.ping() >= 0
    before = conn.statistics().bytes_received
    await trio.sleep(60)
    # More than ten heartbeats, of at least 17 bytes.
    assert conn.statistics().bytes_received > before + 10 * 17
    await conn.ping()


async def test_each_test_has_an_empty_node(conn):
    assert await conn.last_number("people") is None


# --- failures


async def test_a_closed_port_raises_connect_failed():
    async with open_node() as node:
        settings = node.settings.replace(first_attempts=1)
    with pytest.raises(ConnectFailed) as info:
        async with open_connection(settings):
            pytest.fail("nothing listens there")
    assert len(info.value.attempts) == 1
    assert info.value.__cause__ is not None
    assert str(settings.port) in str(info.value)


async def test_a_reset_counts_as_a_failed_attempt(autojump_clock):
    peers = [Peer() for _ in range(5)]
    for peer in peers:
        peer.hang_up()
    network = Network(*peers)
    with pytest.raises(ConnectFailed) as info:
        async with open_connection(ANONYMOUS.replace(first_attempts=5), connect=network.connect):
            pytest.fail("nobody said a word")
    assert len(info.value.attempts) == 5
    assert len(set(network.times)) == 5, "there is a delay between attempts"


async def test_opening_can_wait_for_the_server(autojump_clock):
    network = Network(*[ConnectionRefusedError()] * 20, Peer())
    async with open_connection(ANONYMOUS.replace(first_attempts=None), connect=network.connect) as conn:
        await conn.ping()
    assert len(network.times) == 21


async def test_cancelling_the_handshake_closes_the_socket(autojump_clock):
    peer = Peer(mute=[Command.IDENTIFY_CLIENT])
    with trio.move_on_after(0.5) as scope:
        async with open_connection(ANONYMOUS, connect=peer.connect):
            pytest.fail("nobody answered")
    assert scope.cancelled_caught
    assert trio.current_time() < 1
    assert peer.closed


# --- settings


def test_numbers_in_a_url_are_parsed():
    settings = Settings.from_url(
        "eventstore://admin:changeit@db.example:1234?tls=false&page_size=100&connect_timeout=2.5"
    )
    assert (settings.port, settings.page_size, settings.connect_timeout) == (1234, 100, 2.5)
    with pytest.raises(InvalidArgument, match="port"):
        Settings.from_url("eventstore://db.example:many")
    with pytest.raises(InvalidArgument, match="page_size"):
        Settings.from_url("eventstore://db.example?page_size=many")


def test_a_too_long_user_name_is_refused():
    make = partial(Settings, password="changeit")
    assert make(username="n" * 255).username
    with pytest.raises(InvalidArgument, match="username"):
        make(username="n" * 300)
