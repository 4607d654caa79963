"""The node resets a request whose `:scheme` is not that of its port, as servers do."""

import ssl

import h2.connection
import h2.events
import pytest
import trio
import trustme

from trio_extreme.embedded import open_node


async def ask_for_gossip(stream, scheme):
    """Return "answered", or the code of the reset."""
    http = h2.connection.H2Connection()
    http.initiate_connection()
    origin = [(":method", "POST"), (":scheme", scheme), (":authority", "node")]
    call = [(":path", "/event_store.client.gossip.Gossip/Read"), ("content-type", "application/grpc")]
    http.send_headers(1, [*origin, *call])
    http.send_data(1, bytes(5), end_stream=True)
    await stream.send_all(http.data_to_send())
    async for data in stream:
        for event in http.receive_data(data):
            if isinstance(event, h2.events.ResponseReceived):
                return "answered"
            if isinstance(event, h2.events.StreamReset):
                return event.error_code.name
    return "closed"


@pytest.mark.parametrize("port_is", ["http", "https"])
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_only_the_scheme_of_the_port_is_served(port_is, scheme):
    server, client, authority = None, ssl.create_default_context(), trustme.CA()
    if port_is == "https":
        server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        authority.issue_cert("node").configure_cert(server)
        authority.configure_trust(client)
    async with open_node(port=None, version="26.1", http_tls=server) as node:
        stream = await node.connect(node.host, node.http_port)
        if server:
            stream = trio.SSLStream(stream, client, server_hostname="node")
        answer = await ask_for_gossip(stream, scheme)
        await trio.aclose_forcefully(stream)
    assert answer == ("answered" if scheme == port_is else "PROTOCOL_ERROR")
