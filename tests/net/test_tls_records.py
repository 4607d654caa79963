"""One read decrypts every record that has arrived, and loses none to an error that follows."""

import re
import ssl

import pytest
import trio
import trio.testing
import trustme

from trio_extreme.net.transport import READ_SIZE, start_tls

CA = trustme.CA()


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda version: version.name)
async def pair(request, nursery):
    """A client's stream, and a server's that has sent 100 records."""
    serving, trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    CA.issue_cert("es.example").configure_cert(serving)
    CA.configure_trust(trusting)
    serving.maximum_version = request.param
    ours, theirs = trio.testing.memory_stream_pair()
    server = trio.SSLStream(theirs, serving, server_side=True)
    nursery.start_soon(server.do_handshake)
    client = await start_tls(ours, trusting, "es.example")
    for _ in range(100):
        await server.send_all(b"0123456789")
    assert (type(client), trusting.sslobject_class) == (trio.SSLStream, ssl.SSLObject)
    return client, server


async def test_a_backlog_arrives_in_one_read(pair):
    assert await pair[0].receive_some(READ_SIZE) == b"0123456789" * 100


async def test_a_read_returns_no_more_than_was_asked_for(pair):
    client, server = pair
    await server.send_all(b"x" * 40_000)
    assert [len(await client.receive_some(size)) for size in (5, 990, 20_000, READ_SIZE)] == [5, 990, 20_000, 20_005]


async def test_half_a_record_holds_up_nothing(pair):
    client, server = pair
    await server.transport_stream.send_all(b"\x17\x03\x03\x00\x40 half")
    assert len(await client.receive_some(READ_SIZE)) == 1000


@pytest.mark.parametrize("is_notified", [True, False])
async def test_data_before_a_close_is_delivered_first(pair, is_notified):
    client, server = pair
    await (server if is_notified else server.transport_stream).aclose()
    assert [len(await client.receive_some(READ_SIZE)) for _ in range(2)] == [1000, 0]


@pytest.mark.parametrize("is_closed", [False, True])
async def test_data_before_a_bad_record_is_delivered_first_and_the_error_is_raised(pair, is_closed):
    client, server = pair
    await server.transport_stream.send_all(b"\x17\x03\x03\x00\x40" + bytes(64))
    if is_closed:
        await server.transport_stream.aclose()
    assert len(await client.receive_some(READ_SIZE)) == 1000
    with pytest.raises(trio.BrokenResourceError) as broken:
        await client.receive_some(READ_SIZE)
    # Newer releases of OpenSSL give the more general reason.
    assert re.search("bad record mac|record layer failure", broken.value.__cause__.strerror)
