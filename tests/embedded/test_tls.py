"""A node behind TLS."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import ADMIN, RawClient, append, new_event, pack, read_stream
from tests.embedded.securing import make_tls_contexts, over_tls
from tests.embedded.web.visiting import document, get
from trio_extreme.embedded import open_node
from trio_extreme.errors import ConnectionLost
from trio_extreme.wire.commands import Command

CONTEXTS = make_tls_contexts("node.example", "127.0.0.1")


@pytest.fixture
async def node(autojump_clock):
    async with open_node(port=None, tls=CONTEXTS.server) as node:
        yield node


async def talk_securely(node):
    return RawClient(await over_tls(node.connect, CONTEXTS.client)(node.host, node.port))


async def test_tls_encrypts_the_tcp_port_and_gossip_advertises_it(autojump_clock):
    async with open_node(port=None, tls=CONTEXTS.server, version="20.10") as node:
        raw = await talk_securely(node)
        # More than one record of TLS, and more than a stream in memory holds.
        await raw.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(600_000))]))
        page = await raw.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream("people"))
        assert len(page.message.events[0].event.data) == 600_000
        (member,) = document(await get(node, "/gossip"))["members"]
        assert (member["externalTcpPort"], member["externalSecureTcpPort"]) == (0, 1113)
        (connection,) = document(await get(node, "/stats/tcp"))
        assert connection["isSslConnection"] is True
        assert node.traffic()[0].received > 600_000


async def test_http_tls_encrypts_only_the_web_interface(autojump_clock):
    async with open_node(port=None, http_tls=CONTEXTS.server, gossip_on_single_node=True) as node:
        gossip = document(await get(node, "/gossip", over_tls(node.connect, CONTEXTS.client)))
        (member,) = gossip["members"]
        assert (member["externalTcpPort"], member["externalSecureTcpPort"]) == (1113, 0)
        with pytest.raises(ConnectionLost):
            await get(node, "/ping")


async def test_both_ports_speak_tls_over_sockets():
    secure = over_tls(trio.open_tcp_stream, CONTEXTS.client, "127.0.0.1")
    async with open_node(tls=CONTEXTS.server, http_tls=CONTEXTS.server) as node:
        raw = RawClient(await secure(node.host, node.port))
        pong = await raw.ask(Command.PING, b"echo")
        assert pong.message == b"echo"
        (connection,) = document(await get(node, "/stats/tcp", secure))
        assert connection["localEndPoint"] == f"127.0.0.1:{node.port}"
        await trio.aclose_forcefully(raw.stream)


async def test_a_client_that_does_not_speak_tls_is_cut_off(node):
    plain, silent = [await node.connect(node.host, node.port) for _ in range(2)]
    await plain.send_all(pack(Command.PING))
    assert await plain.receive_some() == b""
    assert trio.current_time() < 1
    # The heartbeat timeout also applies during the handshake.
    assert await silent.receive_some() == b""
    assert trio.current_time() == pytest.approx(3)
    await wait_all_tasks_blocked()
    assert node.traffic() == []


async def test_a_failed_handshake_does_not_affect_other_clients(node):
    raw = await talk_securely(node)
    with pytest.raises(trio.BrokenResourceError):
        await over_tls(node.connect, make_tls_contexts().client)(node.host, node.port)
    await wait_all_tasks_blocked()
    assert len(node.traffic()) == 1
    assert await raw.ask(Command.PING, b"echo") is not None


async def test_a_paused_node_does_not_answer_handshakes(autojump_clock):
    async with open_node(port=None, tls=CONTEXTS.server, http_tls=CONTEXTS.server) as node:
        with node.faults.pause():
            for port in (node.port, node.http_port):
                with trio.move_on_after(5) as scope:
                    await over_tls(node.connect, CONTEXTS.client)(node.host, port)
                assert scope.cancelled_caught
        assert (await (await talk_securely(node)).ask(Command.PING, b"", ADMIN)) is not None


async def test_kill_connections_cuts_tls_connections(node):
    raws = [await talk_securely(node) for _ in range(2)]
    for raw in raws:
        await raw.ask(Command.PING)
    node.faults.kill_connections()
    for raw in raws:
        assert await raw.receive() is None
    before_handshake = await node.connect(node.host, node.port)
    node.faults.kill_connections()
    assert await before_handshake.receive_some() == b""
