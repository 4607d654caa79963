"""The addresses of a node for gRPC clients."""

import ssl

import pytest
import trio

from tests.grpc.client import GrpcClient, proposed, read_options
from tests.support.http2_client import Http2Client
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.errors import InvalidArgument


async def test_a_server_without_tcp_answers_on_its_web_port(nursery):
    async with open_node(version="26.1", insecure=True) as node:
        assert node.port == 0
        assert node.connection_string == f"esdb://admin:changeit@127.0.0.1:{node.http_port}?tls=false"
        connection = Http2Client(await trio.open_tcp_stream(node.host, node.http_port))
        await nursery.start(connection.run)
        client = GrpcClient(connection, nursery)
        await client.append("people", proposed(b'"Ann"'))
        call = await client.ask("Streams/Read", **read_options("people"))
        assert [answer["event"]["event"]["data"] for answer in call.answers] == ['"Ann"']
        assert node.settings.grpc
        with pytest.raises(ConnectionRefusedError, match="only has its port"):
            await node.connect("node", 1113)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"port": 1113}, r"port: 1113 leads nowhere, since a server 26\.1\.0 has no TCP port; give `http_port`"),
        ({"tls": ssl.create_default_context()}, r"tls: a server 26\.1\.0 has no TCP port; give `http_tls` instead"),
    ],
)
@pytest.mark.parametrize("open_server", [open_node, open_cluster])
async def test_tcp_options_are_refused_by_a_version_without_tcp(open_server, arguments, message):
    with pytest.raises(InvalidArgument, match=message):
        async with open_server(version="26.1", **arguments):
            pass


async def test_a_server_without_any_port_is_refused():
    with pytest.raises(InvalidArgument, match="http_port: None leaves no port at all"):
        async with open_node(version="26.1", http_port=None):
            pass
