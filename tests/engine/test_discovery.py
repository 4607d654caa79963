"""Choosing a node of a cluster, with seeds that answer, fail, hang or are wrong."""

import json
import re
import socket
from contextlib import suppress
from random import Random

import pytest
import trio
import trio.testing

from tests.engine.scripting import NOT_AUTHENTICATED, answering_ping, fail_to_open
from tests.support.peer import Peer
from trio_extreme import (
    Connected,
    ConnectFailed,
    ConnectionLost,
    InvalidArgument,
    NotAuthenticated,
    Settings,
    open_connection,
)
from trio_extreme.engine.gossip import MAX_GOSSIP
from trio_extreme.engine.nodes import Discovery
from trio_extreme.tcp.transport import TcpTransport

pytestmark = pytest.mark.usefixtures("autojump_clock")

SEEDS = Settings(nodes=["s1", "s2", "s3"])
_HEAD = "HTTP/1.1 {} X\r\ncontent-length: {}\r\n{}\r\n"


def gossip(*members):
    """A document, of (state, host, port) and whether it is alive."""
    listed = [
        {"state": state, "isAlive": (*rest, True)[0], "externalTcpIp": host, "externalTcpPort": port}
        for state, host, port, *rest in members
    ]
    return json.dumps({"members": listed, "serverIp": "x", "serverPort": 1}).encode()


def answer(body, status=200, headers=""):
    return _HEAD.format(status, len(body), headers).encode() + body


THREE = gossip(("Slave", "n1", 1113), ("Master", "n2", 1113), ("Slave", "n3", 1113))


class Web:
    """A network of seeds with scripted answers, and of nodes that accept connections."""

    def __init__(self, nursery, seeds, nodes=None):
        self._nursery = nursery
        #: The answer of each seed: bytes, an error instead of a connection, or None for silence.
        self.seeds = seeds
        #: A peer, or an error.
        self.nodes = nodes or {}
        self.log = []

    async def connect(self, host, port):
        await trio.lowlevel.checkpoint()
        self.log.append(host)
        outcome = self.nodes.get(host, self.seeds.get(host, OSError(f"no {host}")))
        if isinstance(outcome, list):
            outcome = outcome.pop(0) if len(outcome) > 1 else outcome[0]
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, Peer):
            return outcome.stream
        ours, theirs = trio.testing.memory_stream_pair()
        self._nursery.start_soon(self._serve, theirs, outcome)
        return ours

    async def _serve(self, stream, outcome):
        async with stream:
            with suppress(trio.BrokenResourceError):
                await stream.receive_some()
                if outcome is None:
                    await trio.sleep_forever()
                await stream.send_all(outcome)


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


HOSTILE = {
    "refused": (OSError("[Errno 111] Connection refused"), "nothing accepts connections there ([Errno 111]"),
    "hangs": (None, "no answer within 1 s (gossip_timeout); up to 5.0, a single node needs the option Gossip"),
    "500": (answer(b"oops", 500), "it answers 500 to /gossip"),
    "all addresses": (answer(gossip(("Master", "0.0.0.0", 1113))), "says that it is at 0.0.0.0"),  # noqa: S104
    "all IPv6": (answer(gossip(("Master", "::", 1113))), "the node says that it is at ::"),
    "401": (answer(b"", 401), "it is not open to everybody"),
    "redirect": (answer(b"", 302, "location: http://elsewhere/\r\n"), "which was not followed"),
    "half": (answer(THREE)[:-100], "in the middle of its HTTP answer"),
    "half a JSON": (answer(THREE[:-100]), "the answer is not valid JSON"),
    "50 MB": (_HEAD.format(200, 50_000_000, "").encode(), "the limit is 1,048,576"),
    "50 MB of unknown length": (b"HTTP/1.1 200 X\r\n\r\n" + b" " * (MAX_GOSSIP + 1), "the limit is 1,048,576"),
    "no HTTP": (b"\x16\x03\x01\x02\x00", "does not answer in HTTP"),
    "nothing": (b"", "without an HTTP answer"),
    "no members": (answer(b"{}"), "without a list of members"),
    "nobody": (answer(gossip(("Master", "n", 1113, False), ("Manager", "n", 1))), "1 Manager, 1 dead Master"),
    "no port": (answer(gossip(("Master", "n", 0))), "has an external TCP port"),
}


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


class Names(trio.abc.HostnameResolver):
    def __init__(self, *answers):
        self._answers = list(answers)

    async def getaddrinfo(self, host, port, *_, **__):
        await trio.lowlevel.checkpoint()
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if answer is None:
            await trio.sleep_forever()
        if isinstance(answer, Exception):
            raise answer
        families = [(socket.AF_INET6 if ":" in address else socket.AF_INET, address) for address in answer]
        return [(family, socket.SOCK_STREAM, 6, "", (address, port)) for family, address in families]

    async def getnameinfo(self, *_):
        raise NotImplementedError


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


def refusing():
    return answering_ping(NOT_AUTHENTICATED)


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
