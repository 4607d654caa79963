"""A port that is not the one: the error says what it probably is. Real servers and sockets, so the real clock."""

import ssl
from functools import partial

import pytest
import trio
import trustme

from trio_extreme import ConnectFailed, Settings, open_connection

HASTE = {"first_attempts": 1, "identify_timeout": 0.2, "attempt_timeout": 0.5}


async def failure(port, host="127.0.0.1"):
    settings = Settings(host=host, port=port, username="admin", password="changeit", **HASTE)
    with pytest.raises(ConnectFailed) as caught:
        async with open_connection(settings):
            pass
    assert len(caught.value.attempts) == 1
    return str(caught.value)


@pytest.fixture
async def serve(nursery):
    """Serve each connection on a free port with a coroutine."""

    async def start(handler):
        listeners = await nursery.start(partial(trio.serve_tcp, handler, 0, host="127.0.0.1"))
        return listeners[0].socket.getsockname()[1]

    yield start
    nursery.cancel_scope.cancel()


async def test_a_web_server(serve):
    async def answer(stream):
        async with stream:
            await stream.receive_some()
            await stream.send_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")

    assert "it speaks HTTP, so this is the port of the web interface" in await failure(await serve(answer))


async def test_a_tls_port(serve):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("localhost").configure_cert(context)

    async def handshake(stream):
        secure = trio.SSLStream(stream, context, server_side=True)
        try:
            await secure.do_handshake()
        except trio.BrokenResourceError:
            await trio.aclose_forcefully(secure)

    assert "TLS" in await failure(await serve(handshake))


async def test_a_port_where_nobody_listens():
    with trio.socket.socket() as taken:
        await taken.bind(("127.0.0.1", 0))
        found = await failure(taken.getsockname()[1])
    assert "nothing accepts connections there" in found
    assert "is the server up, and its TCP port on?" in found
