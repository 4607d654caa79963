"""`protocol_version=3`: the client does not identify itself, and event numbers have 32 bits."""

import pytest
import trio

from tests.support.answers import appeared, confirmed, page
from tests.support.following import open_to_each
from tests.support.lost import answer_all
from tests.support.peer import ANONYMOUS, Peer, open_to
from tests.support.serving import Server
from trio_extreme import CaughtUp, ProtocolError
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

NARROW = ANONYMOUS.replace(protocol_version=3)
TOMBSTONE = 2**31 - 1


async def test_the_handshake_has_no_identify():
    peer = Peer()
    async with open_to(peer, NARROW) as conn:
        await conn.ping()
    assert [request.command for request in peer.log] == [Command.PING, Command.PING]


async def test_a_stream_that_grows_beyond_32_bits_ends_with_an_error(nursery):
    """Servers send the lower 32 bits. They look like an old number, so the event would be skipped."""
    peer = Server(Command.READ_STREAM_EVENTS_FORWARD, page([], TOMBSTONE - 1, end=True, last=TOMBSTONE - 2))
    back = Command.READ_STREAM_EVENTS_BACKWARD
    answer_all(peer, back, (Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED, page([], -1, end=True, last=TOMBSTONE - 2)))
    async with open_to_each(peer, settings=NARROW) as conn, conn.subscribe("s", after=TOMBSTONE - 3) as events:
        nursery.start_soon(push, peer)
        items = events.with_notices()
        assert await anext(items) == CaughtUp()
        assert getattr(await anext(items), "number", None) == TOMBSTONE - 1
        with pytest.raises(ProtocolError, match="event number -2147483648: this stream needs 64-bit numbers"):
            await anext(items)


async def push(peer):
    request = await peer.receive(Command.SUBSCRIBE_TO_STREAM)
    peer.send(Command.SUBSCRIPTION_CONFIRMATION, request.correlation, confirmed(TOMBSTONE - 2))
    await trio.sleep(1)
    peer.send(Command.STREAM_EVENT_APPEARED, request.correlation, appeared(TOMBSTONE - 1))
    await trio.sleep(1)
    peer.send(Command.STREAM_EVENT_APPEARED, request.correlation, appeared(-(2**31)))


async def test_a_stream_that_is_beyond_32_bits_is_not_followed():
    peer = Server(Command.READ_STREAM_EVENTS_FORWARD, page([7], 8, end=True, last=7))
    answer_all(peer, Command.SUBSCRIBE_TO_STREAM, (Command.SUBSCRIPTION_CONFIRMATION, confirmed(-(2**31) + 5)))
    async with open_to_each(peer, settings=NARROW) as conn, conn.subscribe("s", start=7) as events:
        assert (await anext(events)).number == 7
        with pytest.raises(ProtocolError, match="event number -2147483643"):
            await anext(events)
