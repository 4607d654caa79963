"""Replies for scripted servers, and connections to them."""

from contextlib import asynccontextmanager

from trio.testing import wait_all_tasks_blocked

from tests.support.answers import event_read
from tests.support.helpers import assert_nothing_left
from tests.support.peer import Network, Peer, encode
from trio_extreme import Settings, open_connection
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

SETTINGS = Settings(
    host="played",
    tls=False,
    username="admin",
    password="changeit",
    first_attempts=1,
    reconnect_delay=0,
    max_reconnect_delay=1,
)
UNKNOWN_ID = b"nobody's id here"


def raw(data):
    """Return a reply that sends these bytes to any request."""
    return lambda peer, request: peer.send_bytes(data)


def answered(command, payload=b""):
    """A frame under the request's own id."""
    return lambda peer, request: peer.send(command, request.correlation, payload)


def garbage(peer, request):
    peer.send(request.command + 1, request.correlation, b"\xff")


def cut(peer, request):
    peer.send_bytes(encode(request.command + 1, request.correlation, b"12345678")[:-1])
    peer.hang_up()


def stop_talking(peer, request):
    peer.handlers.clear()


def answer_read(peer, request):
    number = schema.ReadEvent.FromString(request.payload).event_number
    peer.send(Command.READ_EVENT_COMPLETED, request.correlation, event_read(number))


@asynccontextmanager
async def open_scripted(settings=SETTINGS):
    """Yield a connection and its scripted server. The connection must not reconnect."""
    peer = Peer()
    async with open_connection(settings, connect=Network(peer, OSError("no other")).connect) as conn:
        yield conn, peer
        assert conn.statistics().reconnects == 0


@asynccontextmanager
async def open_in_turn(*peers, settings=SETTINGS):
    """Yield a connection that must use all of these servers, one after another."""
    async with open_connection(settings, connect=Network(*peers).connect) as conn:
        yield conn
        await wait_all_tasks_blocked()
        assert_nothing_left(conn)
        assert conn.statistics().reconnects == len(peers) - 1


def reply_to(peer, command, reply):
    peer.handlers[command] = lambda request: reply(peer, request)


async def check_alive(conn, peer):
    reply_to(peer, Command.READ_EVENT, answer_read)
    assert (await conn.read_event("s", 3)).number == 3
