"""Choosing a node of a cluster, with seeds that answer, fail, hang or are wrong."""

import re
import socket
from random import Random

import pytest
import trio
import trio.testing

from tests.engine.scripting import fail_to_open
from tests.support.peer import Peer
from tests.support.scripted_nodes import HOSTILE, THREE, Names, Web, answer, gossip, refusing
from trio_extreme import (
    Connected,
    ConnectFailed,
    ConnectionLost,
    InvalidArgument,
    NotAuthenticated,
    Settings,
    open_connection,
)
from trio_extreme.engine.nodes import Discovery
from trio_extreme.tcp.transport import TcpTransport

pytestmark = pytest.mark.usefixtures("autojump_clock")

SEEDS = Settings(nodes=["s1", "s2", "s3"])


async def find(web, settings=SEEDS, seed=1):
    found = await Discovery(settings, web.connect, Random(seed), TcpTransport()).find()
    return str(found.address)


async def test_the_mode_selects_master_or_slave(nursery):
    web = Web(nursery, dict.fromkeys(("s1", "s2", "s3"), answer(THREE)))
    assert {await find(web, seed=seed) for seed in range(9)} == {"n2:1113"}
    assert {await find(web, SEEDS.replace(mode="read"), seed) for seed in range(9)} == {"n1:1113", "n3:1113"}
    # Seeds are asked in random order, until one answers.
    assert set(web.log) == {"s1", "s2", "s3"}
    assert len(web.log) == 18


async def test_bad_seeds_are_skipped_and_reported(nursery):
    for outcome, words in HOSTILE.values():
        assert await find(Web(nursery, {"s1": outcome, "s2": outcome, "s3": answer(THREE)})) == "n2:1113"
        with pytest.raises(ConnectionLost) as caught:
            await find(Web(nursery, dict.fromkeys(("s1", "s2", "s3"), outcome)))
        text = str(caught.value)
        assert text.startswith("none of the cluster's 3 seeds names a node to connect to: ")
        assert text.count(words) == 3, text
        assert all(f"http://s{number}:2113: " in text for number in (1, 2, 3))


async def test_unknown_state_ranks_last_and_is_logged(nursery, caplog):
    outcome = answer(gossip(("Novel", "n1", 1113), ("ReadOnlyReplica", "n2", 1113)))
    assert await find(Web(nursery, {"s1": outcome, "s2": outcome, "s3": outcome})) == "n2:1113"
    assert "the unknown state 'Novel'" in caplog.text


async def test_advertised_addresses_are_mapped(nursery):
    web = Web(nursery, dict.fromkeys(("s1", "s2", "s3"), answer(THREE)))
    assert await find(web, SEEDS.replace(endpoint_map={("n2", 1113): ("localhost", 31112)})) == "localhost:31112"
    mapped = SEEDS.replace(endpoint_map=lambda host, port: ("::1", port + int(host[1:])))
    assert await find(web, mapped) == "[::1]:1115"
    with pytest.raises(InvalidArgument, match="endpoint_map"):
        await find(web, SEEDS.replace(endpoint_map=lambda _host, _port: "x"))


# --- DNS


DNS = Settings(cluster_dns="es.example", gossip_port=2114)
NO_NAME = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


async def test_every_address_of_a_name_is_a_seed(nursery):
    trio.socket.set_custom_hostname_resolver(Names(["10.0.0.1", "fe80::1", "10.0.0.1", "10.0.0.2"]))
    web = Web(nursery, {"fe80::1": answer(THREE)})
    for seed in range(9):
        assert await find(web, DNS, seed) == "n2:1113"
    assert set(web.log) == {"10.0.0.1", "10.0.0.2", "fe80::1"}


@pytest.mark.parametrize(
    ("outcome", "words"),
    [
        (NO_NAME, "cannot be looked up (Name or service not known): check cluster_dns"),
        (None, "not looked up within 10 s"),
    ],
    ids=["unknown", "hangs"],
)
async def test_failed_dns_lookup_says_why(nursery, outcome, words):
    trio.socket.set_custom_hostname_resolver(Names(outcome))
    with pytest.raises(ConnectionLost) as caught:
        await find(Web(nursery, {}), DNS)
    assert words in str(caught.value)


async def test_invalid_dns_name_is_refused(nursery):
    with pytest.raises(InvalidArgument, match=r"^cluster_dns: 'a\.\.b' cannot be the name of a cluster"):
        await find(Web(nursery, {}), Settings(cluster_dns="a..b"))


async def test_failed_dns_lookup_is_retried(nursery):
    trio.socket.set_custom_hostname_resolver(Names(NO_NAME, None, NO_NAME, ["10.0.0.1"]))
    web = Web(nursery, {"10.0.0.1": answer(THREE)}, {"n2": Peer()})
    async with open_connection(DNS, connect=web.connect) as conn:
        assert await conn.ping() == 0


# --- connections


async def test_gossip_is_asked_for_again_at_every_attempt(nursery):
    """The first master is unreachable, and then gossip names another."""
    other = gossip(("Master", "n1", 1113), ("Slave", "n2", 1113))
    web = Web(nursery, {"s": [*[answer(THREE)] * 3, answer(other)]}, {"n1": Peer(), "n2": OSError("gone")})
    async with open_connection(Settings(nodes=["s"]), connect=web.connect) as conn:
        assert await anext(conn.changes()) == Connected("n1", 1113)
        assert repr(conn) == "<Connection to the cluster of s:2113>"
    assert web.log == ["s", "n2"] * 3 + ["s", "n1"]


async def test_read_mode_avoids_an_unreachable_replica(nursery):
    listed = answer(gossip(("Slave", "n1", 1113), ("Master", "n2", 1113)))
    web = Web(nursery, {"s": listed}, {"n1": OSError("gone"), "n2": Peer()})
    async with open_connection(Settings(nodes=["s"], mode="read"), connect=web.connect) as conn:
        assert await anext(conn.changes()) == Connected("n2", 1113)


async def test_failed_gossip_counts_as_an_attempt(nursery, caplog):
    """Connecting is retried until a seed answers."""
    web = Web(nursery, {"s": [OSError("gone"), None, answer(b"", 500), answer(THREE)]}, {"n2": Peer()})
    async with open_connection(Settings(nodes=["s"]), connect=web.connect):
        assert trio.current_time() > 1
    assert re.findall(r"attempt (\d+) to", caplog.text) == ["1", "2", "3"]


async def test_connect_failed_names_the_cluster_and_the_last_error(nursery):
    web = Web(nursery, {"s": OSError("gone")})
    words = "could not connect to the cluster of s:2113 in 2 attempts; the last: none"
    await fail_to_open(Settings(nodes=["s"], first_attempts=2), web.connect, match=words)
    web = Web(nursery, {"s": answer(THREE)}, {"n2": OSError("gone")})
    words = r"in 1 attempts; the last \(n2:1113\): nothing accepts"
    error = await fail_to_open(Settings(nodes=["s"], first_attempts=1), web.connect, match=words)
    assert [type(error) for error in error.attempts] == [ConnectionLost]


async def test_invalid_advertised_host_is_a_failed_attempt(nursery):
    listed = [answer(gossip(("Master", "a..b", 1113))), answer(THREE)]
    web = Web(nursery, {"s": listed}, {"a..b": InvalidArgument("host: 'a..b' cannot be the name"), "n2": Peer()})
    async with open_connection(Settings(nodes=["s"]), connect=web.connect) as conn:
        assert await anext(conn.changes()) == Connected("n2", 1113)


@pytest.mark.parametrize(
    ("states", "attempts"),
    [
        (["Master"], 1),
        (["Slave", "Slave"], 2),
        # One node alone may be wrong about it.
        (["Slave"], None),
    ],
    ids=["master", "two slaves", "one slave"],
)
async def test_wrong_password_is_final_at_the_master_or_at_two_nodes(nursery, states, attempts):
    members = [(state, f"n{number}", 1113) for number, state in enumerate(states)]
    # A master without a port is never chosen. It shows that the cluster has its users.
    listed = answer(gossip(*members, ("Master", "m", 0)))
    nodes = {f"n{number}": [refusing() for _ in range(9)] for number in range(len(states))}
    web = Web(nursery, {"s": listed}, nodes)
    settings = Settings(nodes=["s"], username="admin", password="secret", tls=False, mode="read", first_attempts=4)
    error = await fail_to_open(settings, web.connect, NotAuthenticated if attempts else ConnectFailed)
    assert len([host for host in web.log if host != "s"]) == (attempts or 4)
    assert "secret" not in str(error)


async def test_discovery_can_be_cancelled(nursery):
    """The check after every test proves that no task or socket is left."""
    web = Web(nursery, {"s1": answer(THREE), "s2": None, "s3": answer(THREE)}, {"n2": Peer()})
    for seconds in (0, 0.5, 1.5):
        with trio.move_on_after(seconds) as scope:
            await Discovery(SEEDS.replace(nodes=["s2", "s2"]), web.connect, Random(1), TcpTransport()).find()
        assert scope.cancelled_caught


async def test_a_port_that_accepts_and_resets():
    """A load balancer has no server for half a minute."""

    async def connect(host, port):
        peer = Peer()
        if trio.current_time() < 30:
            peer.hang_up()
            peer.break_sending()
        return await peer.connect(host, port)

    async with open_connection(Settings(first_attempts=None), connect=connect) as conn:
        assert 30 <= trio.current_time() < 36
        assert await conn.ping() == 0
