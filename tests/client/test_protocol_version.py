"""`protocol_version=3`: never identified, and numbers of 32 bits, as clients of old had them."""

import pytest
import trio

from tests.support.answers import confirmed, page
from tests.support.following import open_to_each
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.kinds import EVENTS
from tests.support.peer import ANONYMOUS, Peer, open_to
from trio_extreme import (
    CaughtUp,
    DefaultAcl,
    InvalidArgument,
    ProtocolError,
    StreamDeleted,
    StreamMetadata,
    open_connection,
)
from trio_extreme.embedded.versions import ALL_VERSIONS
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

NARROW = ANONYMOUS.replace(protocol_version=3)
TOMBSTONE = 2**31 - 1
LAST_NUMBER = 2**63 - 1


# --- requests


async def test_it_never_identifies_itself():
    peer = Peer()
    async with open_to(peer, NARROW) as conn:
        await conn.ping()
    assert [request.command for request in peer.log] == [Command.PING, Command.PING]


BEYOND = {
    "expected of append": lambda conn, number: conn.append("s", EVENTS, expected=number),
    "expected of delete": lambda conn, number: conn.delete_stream("s", expected=number),
    "expected of transaction": lambda conn, number: conn.transaction("s", expected=number),
    "expected of metadata": lambda conn, number: conn.set_metadata("s", StreamMetadata(), expected=number),
    "expected of default rights": lambda conn, number: conn.set_default_acl(DefaultAcl(), expected=number),
    "number of an event": lambda conn, number: conn.read_event("s", number),
    "start of reading": lambda conn, number: conn.read_stream("s", start=number),
    "start of following": lambda conn, number: conn.subscribe("s", start=number),
    "after of following": lambda conn, number: conn.subscribe("s", after=number),
}


@pytest.mark.parametrize("name", BEYOND)
@pytest.mark.parametrize("number", [TOMBSTONE, 2**31, 2**62])
async def test_numbers_that_cannot_be_said_are_refused(name, number):
    peer = Peer()
    async with open_to(peer, NARROW) as conn:
        argument = name.partition(" ")[0]
        with pytest.raises(
            InvalidArgument, match=f"^{argument} must be at most 2,147,483,646 .*not {number}; .*protocol_version=4"
        ):
            await ask(BEYOND[name], conn, number)
    assert peer.commands() == []


async def ask(verb, conn, number):
    asked = verb(conn, number)
    assert hasattr(asked, "__await__"), "it was not refused"
    await asked


async def test_the_largest_number_that_can_be_said():
    async with open_to(Peer(), NARROW) as conn:
        conn.read_stream("s", start=TOMBSTONE - 1)
        conn.subscribe("s", after=TOMBSTONE - 1)


# --- answers


def pushed(number):
    record = schema.EventRecord(event_stream_id="s", event_number=number, event_id=bytes(range(16)), event_type="t")
    return schema.StreamEventAppeared(event=schema.ResolvedEvent(event=record, commit_position=1, prepare_position=1))


async def test_a_stream_that_grows_beyond_32_bits_ends_with_an_error(nursery):
    """Servers send the lower half: taken as it is it would be an old number, and the event be left out."""
    peer = Peer()
    peer.handlers[Command.READ_STREAM_EVENTS_FORWARD] = lambda request: peer.send(
        Command.READ_STREAM_EVENTS_FORWARD_COMPLETED,
        request.correlation,
        page([], TOMBSTONE - 1, end=True, last=TOMBSTONE - 2),
    )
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
    peer.send(Command.STREAM_EVENT_APPEARED, request.correlation, pushed(TOMBSTONE - 1))
    await trio.sleep(1)
    peer.send(Command.STREAM_EVENT_APPEARED, request.correlation, pushed(-(2**31)))


async def test_a_stream_that_is_beyond_32_bits_is_not_followed():
    peer = Peer()
    peer.handlers[Command.READ_STREAM_EVENTS_FORWARD] = lambda request: peer.send(
        Command.READ_STREAM_EVENTS_FORWARD_COMPLETED, request.correlation, page([7], 8, end=True, last=7)
    )
    peer.handlers[Command.SUBSCRIBE_TO_STREAM] = lambda request: peer.send(
        Command.SUBSCRIPTION_CONFIRMATION, request.correlation, confirmed(-(2**31) + 5)
    )
    async with open_to_each(peer, settings=NARROW) as conn, conn.subscribe("s", start=7) as events:
        assert (await anext(events)).number == 7
        with pytest.raises(ProtocolError, match="event number -2147483643"):
            await anext(events)


# --- against the embedded node


@pytest.fixture
async def narrow(node):
    async with open_connection(node.settings.replace(protocol_version=3), connect=node.connect) as conn:
        yield conn
        assert_nothing_left(conn)


async def test_a_tombstone_has_the_last_number_of_32_bits(narrow, version):
    """Servers up to 21.10 cut event numbers to 32 bits for clients that do not identify themselves."""
    last = TOMBSTONE if ALL_VERSIONS[version].narrows_numbers else LAST_NUMBER
    await narrow.append("s", new_events(1))
    async with narrow.subscribe_all_live() as pushes, narrow.subscribe_live("s") as live:
        await narrow.delete_stream("s", expected=0, hard=True)
        assert (await anext(pushes)).number == last
        with pytest.raises(StreamDeleted):
            await anext(live)
    (tombstone,) = [event async for event in narrow.read_all() if event.type == "$streamDeleted"]
    assert tombstone.number == last
    with pytest.raises(StreamDeleted):
        await narrow.last_number("s")
    with pytest.raises(StreamDeleted):
        async with narrow.subscribe_live("s"):
            pass
