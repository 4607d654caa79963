"""A request that is alone is written by its caller's task, as far as the socket takes it."""

import socket

import pytest
import trio

from tests.support.lost import settle
from tests.support.systems import WINDOWS
from tests.tcp.bare_session import BareSession
from trio_extreme.errors import ConnectionLost
from trio_extreme.wire.framing import FrameBuffer

LARGE = 60_000
not_on_windows = pytest.mark.skipif(WINDOWS, reason="on Windows, the writer's task sends every request")


@pytest.fixture
async def pair(nursery):
    """A session, and the other end of its socket."""
    ours, theirs = socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 10_000)
    theirs.settimeout(0)
    session = BareSession(trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
    nursery.start_soon(session.run)
    await settle()
    with theirs:
        yield session, theirs


@not_on_windows
async def test_first_request_is_written_at_once_and_the_others_together(pair):
    session, theirs = pair
    for size in (30, 40, 50):
        session.start(size)
    assert len(theirs.recv(1000)) == 30
    assert (session.counters.frames_sent, session.counters.bytes_sent) == (1, 30)
    await settle()
    assert len(theirs.recv(1000)) == 90


@not_on_windows
async def test_cancelled_caller_cuts_no_frame(pair):
    session, theirs = pair
    request = session.start(LARGE)
    assert 0 < session.counters.bytes_sent < LARGE
    session.forget(request)
    request.abandon()
    session.start(30)
    buffer, sizes = FrameBuffer(), []
    while len(sizes) < 2:
        await settle()
        sizes += [len(body) + 22 for *_, body in buffer.feed(theirs.recv(1_000_000))]
    assert sizes == [LARGE, 30]
    assert (session.counters.frames_sent, session.counters.bytes_sent) == (2, LARGE + 30)


async def test_the_session_ends_if_the_socket_is_broken(pair):
    session, theirs = pair
    theirs.close()
    session.start(30)
    await session.ended.wait()
    assert isinstance(session.cause, ConnectionLost)
