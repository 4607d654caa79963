"""Opening, reopening and closing subscriptions in the engine.

Tests through the public interface are in tests/reading/test_live_reconnecting.py.
"""

import pytest
import trio

from tests.support.answers import Drop, NotHandled, confirm, confirmed, dropped, event_read
from tests.support.engine_subscriptions import (
    APPEARED,
    CONFIRMATION,
    SUBSCRIBE,
    UNSUBSCRIBE,
    commands,
    each_sort,
    open_feed,
    opened,
)
from tests.support.helpers import assert_nothing_left
from tests.support.lost import AT_ONCE, answer_all, asked, lose, not_handled_by, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Peer, encode, open_to
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


# --- opening


@each_sort
async def test_it_takes_no_place_in_the_limiter(lasting):
    """Only while it is being opened."""
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=1)) as conn, opened(conn, peer, lasting=lasting):
        await conn.ping()
        assert conn.statistics().in_flight == 0


# --- no session comes any more


# --- reopening


SOON = AT_ONCE.replace(reconnect_delay=1, max_reconnect_delay=1)


# --- the session ends


async def test_in_the_order_in_which_they_were_opened(nursery):
    peer, second = Peer(), Peer()
    answer_all(peer, SUBSCRIBE, (CONFIRMATION, confirmed()))
    answer_all(second, SUBSCRIBE, (CONFIRMATION, confirmed()))
    async with open_over(peer, second) as conn:
        feeds = [await open_feed(conn, stream=f"s-{number}") for number in range(50)]
        feeds.pop(20).close()
        await settle()
        await lose(peer)
        messages = [request.message for request in asked(second)]
        assert [message.event_stream_id for message in messages] == [f"s-{n}" for n in range(50) if n != 20]
        for feed in feeds:
            feed.close()


async def test_lost_again_before_it_is_confirmed():
    """Any number of sessions may be lost."""
    peers = [Peer() for _ in range(5)]
    async with open_over(*peers) as conn, opened(conn, peers[0]) as feed:
        await lose(peers[0])
        for peer in peers[1:-1]:
            await peer.receive(SUBSCRIBE)
            await lose(peer)
        await confirm(peers[-1])
        assert await feed.take() == [CONFIRMATION]
    for peer in peers[1:-1]:
        assert commands(peer) == [SUBSCRIBE]


async def test_lost_while_it_waits_to_be_asked_for_again(nursery):
    """The task that reopens it ends with the session, and the next session starts another."""
    peer, second, third = Peer(), Peer(), Peer()
    answer_all(third, Command.READ_EVENT, (Command.READ_EVENT_COMPLETED, event_read()))
    settings = AT_ONCE.replace(max_in_flight=1)
    async with open_over(peer, second, third, settings=settings) as conn, opened(conn, peer) as feed:
        await lose(peer)
        request = await second.receive(SUBSCRIBE)
        not_handled_by(second, request, NotHandled.NotReady)
        await settle()
        read = Call(nursery, conn.read_event, "s", 0)
        await second.receive(Command.READ_EVENT)
        await trio.sleep(2 * RETRY_DELAY)
        # The retry waits in the limiter, because the answer freed its room.
        assert conn.statistics().waiting == 1
        await lose(second)
        await confirm(third)
        assert await feed.take() == [CONFIRMATION]
        await read.value()


# --- the server ends it


async def test_a_server_that_stops_in_the_moment_it_confirmed(nursery):
    """The task that opens the subscription retries it."""
    peer = Peer()
    async with open_to(peer) as conn:
        opening = Call(nursery, open_feed, conn)
        first = await peer.receive(SUBSCRIBE)
        end = encode(Command.SUBSCRIPTION_DROPPED, first.correlation, dropped(Drop.Unsubscribed))
        peer.send_bytes(encode(CONFIRMATION, first.correlation, confirmed()) + end)
        feed = await opening.value()
        await confirm(peer, then=[9])
        await settle()
        assert await feed.take() == [CONFIRMATION, APPEARED]
        await trio.sleep(10 * RETRY_DELAY)
        feed.close()
    assert commands(peer) == [SUBSCRIBE, SUBSCRIBE, UNSUBSCRIBE]


# --- closing


async def test_closed_while_there_is_no_session():
    peer, second = Peer(), Peer()
    async with open_over(peer, second, settings=SOON) as conn:
        async with opened(conn, peer):
            await lose(peer)
        assert_nothing_left(conn)
        await conn.ping()
    assert commands(second) == [Command.PING]


async def test_closed_before_it_is_asked_for_again():
    peer = Peer()
    async with open_to(peer) as conn:
        async with opened(conn, peer):
            peer.send(Command.SUBSCRIPTION_DROPPED, asked(peer)[0].correlation, dropped(Drop.Unsubscribed))
            await settle()
        await trio.sleep(100)
    assert commands(peer) == [SUBSCRIBE]


async def test_closed_in_the_moment_it_was_opened_again():
    """The client unsubscribes even if the reopening task has not seen the confirmation yet."""
    for _ in range(10):
        peer, second = Peer(), Peer()
        async with open_over(peer, second) as conn:
            async with opened(conn, peer):
                await lose(peer)
                await confirm(second)
                await trio.lowlevel.checkpoint()
            await settle()
            assert_nothing_left(conn)
        assert commands(second) == [SUBSCRIBE, UNSUBSCRIBE]
