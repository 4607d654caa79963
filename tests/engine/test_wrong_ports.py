"""Errors for wrong ports, over real sockets and so with the real clock."""

from contextlib import suppress
from functools import partial

import pytest
import trio

from tests.engine.scripting import fail_to_open
from tests.support.peer import ADMIN
from tests.support.systems import refusing_port
from tests.support.tls import server
from trio_extreme.net.transport import connect_tcp

HASTY = ADMIN.replace(host="127.0.0.1", first_attempts=1, identify_timeout=0.2, attempt_timeout=0.5)


async def speak_http(stream):
    await stream.receive_some()
    await stream.send_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")


async def speak_tls(stream):
    with suppress(trio.BrokenResourceError):
        await trio.SSLStream(stream, server(), server_side=True).do_handshake()


@pytest.mark.parametrize(
    ("handler", "hint"), [(speak_http, "HTTP, so this is the port of the web"), (speak_tls, "TLS")]
)
async def test_error_names_the_protocol_of_the_port(handler, hint, nursery):
    (listener,) = await nursery.start(partial(trio.serve_tcp, handler, 0, host="127.0.0.1"))
    await fail_to_open(HASTY.replace(port=listener.socket.getsockname()[1]), connect_tcp, match=hint)


async def test_a_closed_port_is_explained():
    with refusing_port() as port:
        hint = r"nothing accepts connections there .* is the server up, and its TCP port on\?"
        await fail_to_open(HASTY.replace(port=port), connect_tcp, match=hint)
