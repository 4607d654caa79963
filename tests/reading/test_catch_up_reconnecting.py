"""Catch-up subscriptions across reconnects: wherever the connection breaks, each event comes once, and in order."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.following import (
    MOMENTS,
    SUBSCRIBE,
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
from tests.support.peer import ANONYMOUS, Call, Peer
from trio_extreme import (
    CaughtUp,
    ConnectionClosed,
    ProtocolError,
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
        # Who had nothing yet was not interrupted.
        assert consumer.notices == ([CaughtUp()] if moment == "the first page" else [BACK, CaughtUp()])
    assert len(unsubscribed(second)) == 1
    assert second.commands().count(SUBSCRIBE) == 1


async def test_what_an_earlier_session_pushed_ends_no_later_one():
    """Garbage that waited in the mailbox until its session was gone: the one there is has nothing to do with it."""
    first, second = Peer(), Peer()
    play(first)
    async with open_to_each(first, second) as conn:
        subscription = await open_on(first, conn, "catching up")
        subscription.send(Command.STREAM_EVENT_APPEARED, b"\xff\xff")
        await wait_all_tasks_blocked()
        first.hang_up()
        await trio.sleep(1)
        assert isinstance(await subscription.end(), ProtocolError)
        await trio.sleep(1)
        assert not second.closed
        assert conn.statistics().reconnects == 1
        await subscription.events.__aexit__(None, None, None)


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


# --- there is no connection any more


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
