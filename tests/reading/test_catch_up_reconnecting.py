"""Catch-up subscriptions across reconnects: wherever the connection breaks, each event comes once, and in order."""

import pytest
import trio

from tests.support.answers import NotHandled, not_handled
from tests.support.following import (
    MOMENTS,
    READ,
    SUBSCRIBE,
    append,
    assert_silent,
    confirm_now,
    followed,
    give,
    open_on,
    open_to_each,
    play,
    push,
    reach,
    take,
    take_until,
    unsubscribed,
)
from tests.support.helpers import assert_nothing_left
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from trio_extreme import (
    CaughtUp,
    ConnectionClosed,
    ConnectionLost,
    Reconnected,
    open_connection,
)
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

BACK = Reconnected(gap_possible=False)


# --- at each point


@pytest.mark.parametrize(
    ("moment", "pushed"), [*((moment, False) for moment in MOMENTS), ("the rest", True), ("patience", True)]
)
async def test_while_it_waits_for_the_server(moment, pushed):
    first, second = Peer(), Peer()
    play(second, 9, then=(10, 11))
    async with open_to_each(first, second) as conn, followed(conn.subscribe("s")) as consumer:
        await reach(first, moment)
        if pushed:
            [request] = [request for request in first.log if request.command == SUBSCRIBE]
            await push(first, request, 5, 6)
        first.hang_up()
        await trio.sleep(5)
        assert consumer.numbers == list(range(12))
        # A reconnect before the first page is not reported.
        assert consumer.notices == ([CaughtUp()] if moment == "the first page" else [BACK, CaughtUp()])
    assert len(unsubscribed(second)) == 1
    assert second.commands().count(SUBSCRIBE) == 1


async def test_a_consumer_that_hears_of_several_breaks_at_once():
    """While it worked the connection broke three times; to it that was one interruption."""
    peers = [Peer() for _ in range(4)]
    for peer in peers:
        play(peer)
    async with open_to_each(*peers) as conn:
        subscription = await open_on(peers[0], conn, "catching up")
        for peer in peers[:3]:
            peer.hang_up()
            await trio.sleep(1)
        items = subscription.events.with_notices()
        assert await take(items, 2) == [BACK, CaughtUp()]
        await assert_silent(items)
        await subscription.events.__aexit__(None, None, None)


# --- closed connections


@pytest.mark.parametrize("moment", [*MOMENTS, "live", "live with events"])
async def test_the_connections_block_is_left(moment, nursery):
    peer = Peer()
    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        events = await conn.subscribe("s").__aenter__()
        waiting = Call(nursery, take_until, events, None)
        await come_to(peer, moment)
    assert isinstance(await waiting.error(), ConnectionClosed)
    await events.__aexit__(None, None, None)
    assert_nothing_left(conn)


async def come_to(peer, moment):
    """The numbers that the consumer has seen then."""
    if moment in MOMENTS:
        await reach(peer, moment)
        return [] if moment == "the first page" else [0]
    await give(peer, 0, end=True)
    request = await confirm_now(peer, 0)
    if moment == "live":
        return [0]
    await push(peer, request, 1, 2)
    return [0, 1, 2]


# --- a server that does not answer


async def test_one_event_of_which_sessions_die_by_chance():
    """Fewer than ten in a row are no proof, and what comes makes up for them."""
    peers = [Peer() for _ in range(19)]
    play(peers[-1], 2)
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", page_size=1)) as consumer:
        await give(peers[0], 0)
        for peer in peers[:9]:
            await peer.receive(READ)
            peer.hang_up()
        await give(peers[9], 1)
        for peer in peers[9:-1]:
            await peer.receive(READ)
            peer.hang_up()
        await trio.sleep(30)
        assert [one for one in consumer.seen if one != BACK] == [0, 1, 2, CaughtUp()]


async def test_one_event_of_which_ten_sessions_die():
    """Then it is what breaks the server, and everybody else goes on."""
    peers = [Peer() for _ in range(11)]
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", page_size=1)) as consumer:
        await give(peers[0], 0)
        for peer in peers[:10]:
            await peer.receive(READ)
            peer.hang_up()
        await trio.sleep(30)
        assert consumer.seen == [0]
        assert type(consumer.error) is ConnectionLost
        assert "more than 10 MiB, read it on a connection of its own" in str(consumer.error)
        await conn.ping()


async def test_sessions_that_die_while_it_waits_behind_the_end(conn, node):
    """No event can be the cause. Five lost sessions in a row are tolerated, and each answer resets the count."""
    async with followed(conn.subscribe("s")) as consumer:
        await append(conn, 3)
        await trio.sleep(1)
        for deaths in (2, 2, 5):
            node.faults.drop_reply(READ, count=deaths, kill=True)
            node.faults.kill_connections()
            await trio.sleep(60)
        await append(conn, 1, first=3)
        await trio.sleep(1)
        assert consumer.numbers == [0, 1, 2, 3]


async def test_sessions_that_die_of_something_behind_the_end(conn, node):
    """After many lost sessions in a row it raises instead of waiting for ever."""
    async with followed(conn.subscribe("s")) as consumer:
        await append(conn, 3)
        await trio.sleep(1)
        node.faults.drop_reply(READ, count=30, kill=True)
        node.faults.kill_connections()
        await trio.sleep(60)
        assert type(consumer.error) is ConnectionLost
        assert consumer.numbers == [0, 1, 2]


async def test_a_confirmation_that_does_not_come():
    """It is asked for again, for as long as it takes, each time under another id; the earlier ones are taken back."""
    first, second = Peer(), Peer()
    async with open_to_each(first, second) as conn, followed(conn.subscribe("s")) as consumer:
        await give(first, 0, end=True)
        asked = [await first.receive(SUBSCRIBE) for _ in range(5)]
        assert trio.current_time() == 4 * ANONYMOUS.attempt_timeout
        assert unsubscribed(first) == [request.correlation for request in asked[:4]]
        first.hang_up()
        for _ in range(5):
            request = await second.receive(SUBSCRIBE)
        second.send(Command.NOT_HANDLED, request.correlation, not_handled(NotHandled.NotReady))
        await push(second, request, 1)
        await confirm_now(second, 0, then=[1])
        # The stream may have another end in the new session.
        await give(second, end=True)
        assert consumer.seen == [0, BACK, CaughtUp(), 1]


async def test_a_node_that_is_not_ready_for_long():
    peer = Peer()
    play(peer)
    play_read = peer.handlers[READ]
    peer.handlers[READ] = lambda request: peer.send(
        Command.NOT_HANDLED, request.correlation, not_handled(NotHandled.NotReady)
    )
    async with open_to(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await trio.sleep(ANONYMOUS.operation_timeout * 2)
        assert consumer.seen == []
        peer.handlers[READ] = play_read
        await trio.sleep(1)
        assert consumer.seen == [0, 1, 2, 3, 4, CaughtUp()]
