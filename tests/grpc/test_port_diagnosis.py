"""The step of `doctor` that says who answers on a gRPC port. tests/proxies runs the command before real proxies."""

import ssl
from functools import partial

import pytest
import trio
import trustme

from tests.conftest import node
from tests.support.http2_peer import Peer
from tests.support.proxy import open_proxy
from trio_extreme import ConnectFailed, ConnectionLost, NewEvent, Settings, open_connection
from trio_extreme.cli.grpc_check import check_grpc
from trio_extreme.embedded import open_node
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.net.transport import start_tls

__all__ = ["node"]  # The node of this folder would ignore credentials.

pytestmark = pytest.mark.versions("26.1")

check = partial(check_grpc, authority="db", secure=False, seconds=7)


def serving(nursery, serve):
    async def connect():
        ours, theirs = memory_connection()
        nursery.start_soon(serve, theirs)
        return ours

    return connect


async def test_a_proxy_is_named_whether_or_not_it_reaches_the_server(node):
    assert (await check(partial(node.connect, "db", 2113))).startswith("the server speaks gRPC, and answers in")
    async with open_proxy(node.connect) as proxy:
        connect = partial(proxy.connect, "db", 2113)
        assert "through 'nginx/1.22.1'" in await check(connect)
        with node.faults.refuse(), pytest.raises(ConnectionLost, match=r"502 from 'nginx/1.22.1'.* cannot reach"):
            await check(connect)


@pytest.mark.parametrize(
    ("headers", "text"),
    [
        (None, "speaks HTTP/2, but answers no call within 7 s"),
        ({":status": "404"}, "HTTP status 404, .* does not pass gRPC calls"),
        (
            {":status": "200", "grpc-status": "14", "grpc-message": "no upstream", "server": "envoy"},
            "'envoy' .*upstream",
        ),
        ({":status": "two"}, "without an HTTP status"),
    ],
)
async def test_other_answers_are_shown(nursery, autojump_clock, headers, text):
    async def serve(stream):
        peer = Peer(stream, {})
        nursery.start_soon(peer.run)
        await trio.sleep(1)
        if headers is not None:
            peer.h2.send_headers(1, list(headers.items()), end_stream=True)
            await peer.flush()

    with pytest.raises(ConnectionLost, match=text):
        await check(serving(nursery, serve))


async def test_a_single_20_10_is_named_as_a_cause_of_silence_and_works_over_tcp(nursery, autojump_clock):
    async def connect(*_):
        return await serving(nursery, lambda stream: Peer(stream, {}).run())()

    remedy = r"A single server 20\.10 never answers.*over TCP, with eventstore://HOST:1113"
    with pytest.raises(ConnectionLost, match=remedy):
        await check(connect)
    # With 8 seconds, the deadline always interrupts the second attempt.
    for options in ({}, {"first_attempts": 1}, {"attempt_timeout": 5, "opening_timeout": 8}):
        with pytest.raises(ConnectFailed, match=remedy):
            async with open_connection(Settings(grpc=True, host="db", **options), connect=connect):
                pass
    async with (
        open_node(port=None, version="20.10") as node,
        open_connection("eventstore://db:1113", connect=node.connect) as conn,
    ):
        assert (await conn.append("people", NewEvent("Created"))).last == 0


async def test_silence_is_not_blamed_on_the_server_alone(nursery, autojump_clock):
    async def serve(_stream):
        await trio.sleep_forever()

    with pytest.raises(ConnectionLost, match="no answer within 7 s: a proxy needs HTTP/2"):
        await check(serving(nursery, serve))


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n"])
async def test_a_missing_alpn_is_named(nursery, answer):
    authority, server, client = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    authority.issue_cert("db").configure_cert(server)
    authority.configure_trust(client)

    async def serve(stream):
        async with trio.SSLStream(stream, server, server_side=True, https_compatible=True) as secure:
            await secure.receive_some()
            await secure.send_all(answer)

    async def connect():
        return await start_tls(await serving(nursery, serve)(), client, "db", http2=True)

    with pytest.raises(ConnectionLost, match=r"did not choose h2 in the TLS handshake \(ALPN\)"):
        await check(connect)
