"""A request that is alone is written by its caller's task, as far as the socket takes it."""

import socket
from contextlib import asynccontextmanager
from random import Random

import trio
import trio.testing

from tests.engine.test_limiter import Sized
from tests.support.peer import ANONYMOUS
from trio_extreme.engine.pending import PendingRequest, RequestLimiter
from trio_extreme.engine.session import Session
from trio_extreme.errors import ConnectionLost
from trio_extreme.model.notices import Counters
from trio_extreme.wire.framing import FrameBuffer

LARGE = 60_000


class Connected:
    """A session, and the other end of its socket."""

    def __init__(self):
        ours, self.theirs = socket.socketpair()
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 10_000)
        self.theirs.settimeout(0)
        self.counters = Counters()
        self.session = Session(
            trio.SocketStream(trio.socket.from_stdlib_socket(ours)), ANONYMOUS, self.counters, Random()
        )
        self._limiter = RequestLimiter()

    def start(self, size):
        request = PendingRequest(Sized(size), b"", 30, self._limiter)
        request.wait()
        self.session.submit(request)
        return request

    async def receive(self, frames):
        """Return the sizes of the next frames."""
        buffer, sizes = FrameBuffer(), []
        while len(sizes) < frames:
            await trio.testing.wait_all_tasks_blocked()
            for _, _, _, bodies in buffer.feed_batches(self.theirs.recv(1_000_000)):
                sizes += [len(body) + 22 for body in bodies]
        return sizes


@asynccontextmanager
async def connected():
    connection = Connected()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.session.run)
        await trio.testing.wait_all_tasks_blocked()
        with connection.theirs:
            yield connection
        nursery.cancel_scope.cancel()


async def test_it_is_sent_before_another_task_runs():
    async with connected() as connection:
        connection.start(30)
        assert len(connection.theirs.recv(1000)) == 30
        assert (connection.counters.frames_sent, connection.counters.bytes_sent) == (1, 30)


async def test_others_are_sent_together():
    async with connected() as connection:
        for size in (30, 40, 50):
            connection.start(size)
        assert len(connection.theirs.recv(1000)) == 30
        await trio.testing.wait_all_tasks_blocked()
        assert len(connection.theirs.recv(1000)) == 90


async def test_a_caller_who_goes_cuts_no_frame():
    async with connected() as connection:
        request = connection.start(LARGE)
        assert 0 < connection.counters.bytes_sent < LARGE
        connection.session.forget(request)
        request.abandon()
        connection.start(30)
        assert await connection.receive(2) == [LARGE, 30]
        assert (connection.counters.frames_sent, connection.counters.bytes_sent) == (2, LARGE + 30)


async def test_the_session_ends_if_the_socket_is_broken():
    async with connected() as connection:
        connection.theirs.close()
        connection.start(30)
        await connection.session.ended.wait()
        assert isinstance(connection.session.cause, ConnectionLost)
