"""HTTP over a stream: client and server with each other, and each with invalid peers."""

import re
from contextlib import suppress
from functools import partial

import pytest
import trio
from hypothesis import given, settings, strategies as st

from tests.sessions.steps import cancelled_at
from tests.sessions.streams import ByteByByte, Wrapped
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.errors import ConnectionLost, InvalidArgument, ProtocolError, ServerError
from trio_extreme.net.http import MAX_HEAD, Request, Response, exchange, serve
from trio_extreme.net.nursery import open_plain_nursery

pytestmark = pytest.mark.usefixtures("autojump_clock")

GET = Request("GET", "/gossip?format=json")
CHUNKED_PUT = b"PUT / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n"


async def echo(request):
    await trio.lowlevel.checkpoint()
    return Response(200, (("x-asked", f"{request.method} {request.target}"),), request.body)


async def round_trip(handler, request, *, wrap=Wrapped):
    ours, theirs = memory_connection()
    async with open_plain_nursery() as nursery, ours:
        nursery.start_soon(serve, wrap(theirs), handler)
        return await exchange(wrap(ours), "node:2113", request, max_body=1000)


async def parse_response(*data, request=GET, wrap=Wrapped):
    """Return the response of a peer that sends these chunks and closes."""
    ours, theirs = memory_connection()
    async with open_plain_nursery() as nursery, ours:
        nursery.start_soon(send_and_close, theirs, data)
        return await exchange(wrap(ours), "node:2113", request, max_body=1000)


async def send_and_close(stream, data):
    async with stream:
        await stream.receive_some()
        with suppress(trio.BrokenResourceError):
            for part in data:
                await stream.send_all(part)
                await trio.testing.wait_all_tasks_blocked()


async def send_to_server(*data, handler=echo):
    """Send these bytes to a server, and return its whole answer."""
    ours, theirs = memory_connection()
    received = b""
    async with open_plain_nursery() as nursery, ours:
        nursery.start_soon(lambda: serve(theirs, handler, max_body=1000))
        for part in data:
            await ours.send_all(part)
            await trio.testing.wait_all_tasks_blocked()
        async for chunk in ours:
            received += chunk
    return received


# --- both sides


names = st.text("abcxyz09-", min_size=1, max_size=20).map("x-{}".format)
values = st.text(st.characters(min_codepoint=0x21, max_codepoint=0x7E), max_size=30)
headers = st.lists(st.tuples(names, values), max_size=5).map(tuple)
requests = st.builds(
    Request,
    st.sampled_from(["GET", "POST", "PUT", "DELETE"]),
    values.map("/{}".format),
    headers,
    st.binary(max_size=300),
)
responses = st.builds(Response, st.sampled_from([200, 201, 400, 401, 404, 500, 503, 599]), headers, st.binary())


@settings(max_examples=settings().max_examples // 5)
@given(requests, responses, st.sampled_from([ByteByByte, Wrapped]))
def test_any_request_and_response_arrive_unchanged(request, response, wrap):
    asked = []

    async def handler(request):
        await trio.lowlevel.checkpoint()
        asked.append(request)
        return response

    received = trio.run(lambda: round_trip(handler, request, wrap=wrap))
    assert (received.status, received.body) == (response.status, response.body)
    assert received.headers[: len(response.headers)] == response.headers
    (got,) = asked
    assert (got.method, got.target, got.body) == (request.method, request.target, request.body)
    assert got.headers[2 : 2 + len(request.headers)] == request.headers


@pytest.mark.parametrize("value", [GET, Request("GET", "/", (("authorization", "secret"),), b"secret")])
def test_no_secret_is_shown(value):
    assert "secret" not in repr(value)
    assert "secret" not in repr(Response(200, (("set-cookie", "secret"),), b"secret"))


async def test_cancelling_at_any_checkpoint_leaves_nothing():
    for of_all in (False, True):
        for step in range(1, 200):
            with cancelled_at(step, of_all=of_all) as instrument:
                await round_trip(echo, Request("POST", "/", (), b"body"))
            if not instrument.reached:
                break
        else:
            pytest.fail("it never ends")


# --- the client


@pytest.mark.parametrize(
    "data",
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", b"o", b"k"),
        # More bytes than announced.
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokay",),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n",),
        # Without a length the body ends when the stream ends.
        (b"HTTP/1.1 200 OK\r\n\r\no", b"k"),
        (b"HTTP/1.0 200 OK\r\n\r\nok",),
        (b"HTTP/1.1 200\r\nContent-Length: 2\r\n\r\nok",),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\n\r\n", b"HTTP/1.1 200 OK\r\n\r\nok"),
    ],
)
async def test_valid_responses(data):
    response = await parse_response(*data)
    assert (response.status, response.body) == (200, b"ok")


@pytest.mark.parametrize(
    "data",
    [
        (),
        (b"HTTP/1.1 200 OK\r\nContent-Le",),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok",),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nok",),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n",),
        (b"HTTP/1.1 100 Continue\r\n\r\n",),
    ],
)
async def test_incomplete_response_raises_connection_lost(data):
    where = "in the middle of its" if data else "without an"
    with pytest.raises(ConnectionLost, match=f"closed the connection {where} HTTP answer"):
        await parse_response(*data)


@pytest.mark.parametrize(
    "data",
    [
        b"\x00\x01\x02\x03 garbage \r\n\r\n",
        b"SSH-2.0-OpenSSH_9.6\r\n\r\n",
        # Event Store's TCP port.
        b"\x12\x00\x00\x00\x01\x00" + bytes(16) + b"\r\n\r\n",
        b"HTTP/1.1 abc OK\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: two\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: -2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Length: " + b"9" * 5000 + b"\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\nok",
        b"HTTP/1.1 101 Switching Protocols\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nno colon\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX: " + b"x" * (MAX_HEAD + 70_000),
    ],
)
async def test_invalid_response_raises_protocol_error(data):
    with pytest.raises(ProtocolError, match="does not answer in HTTP"):
        await parse_response(data)


@pytest.mark.parametrize("data", [b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf", b"HTTP/1.1 200 OK\r\n\r\nhalf"])
async def test_a_broken_connection_does_not_end_a_body(data):
    class Breaking(Wrapped):
        async def receive_some(self, max_bytes=None):
            if chunk := await self.inner.receive_some(max_bytes):
                return chunk
            raise trio.BrokenResourceError from ConnectionResetError("Connection reset by peer")

    with pytest.raises(ConnectionLost, match=r"broke \(Connection reset by peer\)"):
        await parse_response(data, wrap=Breaking)


async def test_a_body_at_the_limit_and_above_it():
    head = b"HTTP/1.1 200 OK\r\n"
    for framed in (b"Content-Length: %d\r\n\r\n" % 1000, b"\r\n"):
        assert len((await parse_response(head + framed + bytes(1000))).body) == 1000
    announced = head + b"Content-Length: 50000000\r\n\r\n"
    with pytest.raises(ProtocolError, match="body of 50,000,000 bytes or more; the limit is 1,000"):
        await parse_response(announced)
    chunked = b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 1001
    for unannounced in (b"\r\n" + bytes(1001), chunked):
        with pytest.raises(ProtocolError, match="body of 1,001 bytes or more; the limit is 1,000"):
            await parse_response(head + unannounced)


@pytest.mark.parametrize("piece", [b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 103 Early\r\nX: y\r\n\r\n"])
async def test_a_response_without_end_uses_no_memory(piece):
    ours, theirs = memory_connection()

    async def wait_unpaused():
        with suppress(trio.BrokenResourceError):
            while True:
                await theirs.send_all(piece)
                await trio.sleep(0.01)

    async with open_plain_nursery() as nursery:
        nursery.start_soon(wait_unpaused)
        with trio.move_on_after(5) as scope:  # noqa: ASYNC912 - the exchange waits
            async with ours:
                await exchange(ours, "h", GET)
        assert scope.cancelled_caught


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_a_redirect_is_named_and_not_followed(status):
    data = f"HTTP/1.1 {status} Elsewhere\r\nLocation: https://other:2113/gossip\r\nContent-Length: 0\r\n\r\n"
    with pytest.raises(
        ServerError, match=f"answers {status} and redirects to 'https://other:2113/gossip', which was not followed"
    ):
        await parse_response(data.encode())


async def test_response_is_read_if_the_server_closes_while_we_send():
    request = Request("PUT", "/", (), bytes(3_000_000))
    assert (await parse_response(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n", request=request)).status == 413


@pytest.mark.parametrize(
    "request_",
    [
        Request("GET", "/with space"),
        Request("GET", "/\r\nX: y"),
        Request("G T", "/"),
        Request("GET", "/\u0161"),
        Request("GET", "/", (("authorization", "secret\r\nX: y"),)),
        Request("GET", "/", (("secret key", "v"),)),
    ],
)
async def test_invalid_characters_are_refused_before_anything_is_sent(request_):
    ours, theirs = memory_connection()
    with pytest.raises(InvalidArgument, match=r"^request: .* a character that HTTP does not allow") as info:
        await exchange(ours, "h", request_)
    assert "secret" not in str(info.value)
    assert info.value.__suppress_context__
    await ours.aclose()
    assert await theirs.receive_some() == b""


@settings(max_examples=50)
@given(
    st.lists(st.sampled_from([b"HTTP/1.1 200 OK\r\n", b"\r\n", b"Content-Length: 2\r\n", b"\0", b"ok"]) | st.binary())
)
def test_any_bytes_are_an_answer_or_an_error(data):
    async def main():
        with suppress(ConnectionLost, ProtocolError, ServerError):
            assert (await parse_response(*data)).status

    trio.run(main)


# --- the server


async def test_requests_one_after_another_on_one_stream():
    received = await send_to_server(
        # A request to switch protocols is ignored.
        b"GET /1 HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n",
        # Two in one piece.
        b"POST /2 HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\n\r\nbody"
        b"GET /3 HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n",
    )
    assert re.findall(rb"200 OK\r\nx-asked: (.*)\r", received) == [b"GET /1", b"POST /2", b"GET /3"]


def responding(response):
    async def handler(request):
        await trio.lowlevel.checkpoint()
        return response

    return handler


@pytest.mark.parametrize(
    ("line", "response", "head"),
    [
        (b"GET / HTTP/1.0", Response(200), b"200 OK\r\ncontent-length: 0"),
        (b"HEAD / HTTP/1.0", Response(200, (), b"text"), b"200 OK\r\ncontent-length: 4"),
        (b"GET / HTTP/1.0", Response(204), b"204 No Content"),
        (b"GET / HTTP/1.0", Response(304), b"304 Not Modified"),
        (b"GET / HTTP/1.0", Response(599), b"599 \r\ncontent-length: 0"),
        # The handler ignores the method, and its 200 would open a tunnel.
        (b"CONNECT other:443 HTTP/1.0", Response(200), b"501 Not Implemented\r\ncontent-length: 0"),
    ],
)
async def test_responses_without_a_body(line, response, head):
    received = await send_to_server(line + b"\r\n\r\n", handler=responding(response))
    assert received == b"HTTP/1.1 " + head + b"\r\nConnection: close\r\n\r\n"


async def test_expect_100_continue():
    received = await send_to_server(
        b"PUT / HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 4\r\nConnection: close\r\n\r\n", b"body"
    )
    assert received.startswith(b"HTTP/1.1 100 \r\n\r\nHTTP/1.1 200 OK\r\n")
    assert received.endswith(b"body")


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"nonsense\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nContent-Length: x\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nContent-Length: " + b"9" * 5000 + b"\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: gzip\r\n\r\n", b"501"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nX: " + b"x" * 200_000, b"431"),
        (b"PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 1001\r\n\r\n" + bytes(1001), b"413"),
        (b"HEAD / HTTP/1.1\r\nHost: h\r\nContent-Length: 1001\r\n\r\n", b"413"),
        # A request that will be refused gets no 100 Continue.
        (b"PUT / HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 1001\r\n\r\n", b"413"),
        (CHUNKED_PUT + b"1\r\nx\r\n" * 1001 + b"0\r\n\r\n", b"413"),
        (CHUNKED_PUT + b"zz\r\n", b"400"),
    ],
)
async def test_an_invalid_request_is_refused(data, status):
    received = await send_to_server(data)
    assert received.startswith(b"HTTP/1.1 " + status)
    assert received.count(b"HTTP/1.1") == 1
    assert b"connection: close\r\n" in received


async def test_a_silent_client_is_disconnected():
    for data in (b"", b"GET / HT", b"PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\n\r\nbo"):
        ours, theirs = memory_connection()
        started = trio.current_time()
        await ours.send_all(data)
        await serve(theirs, echo, patience=7)
        assert trio.current_time() - started == 7
        assert await ours.receive_some() == b""


async def test_a_client_that_does_not_read_is_disconnected():
    ours, theirs = memory_connection()
    await ours.send_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")
    await serve(theirs, responding(Response(200, (), bytes(3_000_000))), patience=7)
    assert trio.current_time() == 7


@pytest.mark.parametrize(
    "data",
    [b"", b"GET / HT", b"GET / HTTP/1.1\r\nHost: h\r\n\r\n", b"PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n"],
)
async def test_serve_returns_if_the_client_has_closed(data):
    ours, theirs = memory_connection()
    await ours.send_all(data)
    await ours.aclose()
    await serve(theirs, echo)


@pytest.mark.parametrize("data", [b"", b"GET / HT", b"nonsense\r\n\r\n"])
async def test_serve_returns_if_the_connection_breaks(data):
    class Breaking(Wrapped):
        async def receive_some(self, max_bytes=None):
            nonlocal data
            await trio.lowlevel.checkpoint()
            now, data = data, b""
            if not now:
                raise trio.BrokenResourceError
            return now

    ours, theirs = memory_connection()
    await serve(Breaking(theirs), echo)
    async for _ in ours:
        pass


async def test_error_of_the_handler_is_raised():
    async def handler(_):
        await trio.lowlevel.checkpoint()
        raise ZeroDivisionError

    ours, theirs = memory_connection()
    await ours.send_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")
    with pytest.raises(ZeroDivisionError):
        await serve(theirs, handler)
    assert await ours.receive_some() == b""


async def test_cancelled_server_closes_the_stream():
    ours, theirs = memory_connection()
    with trio.move_on_after(1) as scope:
        await serve(theirs, echo)
    assert scope.cancelled_caught
    assert await ours.receive_some() == b""


async def test_a_refusal_arrives_over_a_real_socket(nursery):
    """Closing while the client still sends would reset the connection and lose the refusal."""
    (listener,) = await nursery.start(partial(trio.serve_tcp, partial(serve, handler=echo), 0, host="127.0.0.1"))
    async with await trio.testing.open_stream_to_socket_listener(listener) as stream:
        refused = await exchange(stream, "h", Request("PUT", "/", (), bytes(20_000_000)))
    assert refused.status == 413


@settings(max_examples=50)
@given(
    st.lists(
        st.sampled_from([b"GET / HTTP/1.1\r\n", b"\r\n", b"Host: h\r\n", b"Content-Length: 2\r\n", b"\0"]) | st.binary()
    )
)
def test_any_bytes_are_a_request_or_refused(data):
    async def main():
        ours, theirs = memory_connection()
        async with open_plain_nursery() as nursery:
            nursery.start_soon(serve, theirs, echo)
            with suppress(trio.BrokenResourceError):
                for part in data:
                    await ours.send_all(part)
            await ours.aclose()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
