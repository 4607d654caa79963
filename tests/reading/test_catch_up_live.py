"""Catch-up subscriptions once they are live: slow consumers, numbers that are not the next, streams that change."""

import pytest
import trio

from tests.support.following import (
    READ,
    SUBSCRIBE,
    asked_from,
    assert_silent,
    confirm_now,
    followed,
    give,
    miss,
    open_to_each,
    opened,
    push,
    take,
    unsubscribed,
)
from tests.support.peer import ANONYMOUS, Peer
from trio_extreme import (
    CaughtUp,
    FellBehind,
    StreamMissing,
)
from trio_extreme.reading.catch_up import PUSH_PATIENCE

pytestmark = pytest.mark.usefixtures("autojump_clock")

FEW = ANONYMOUS.replace(buffer_events=3)


# --- a consumer that is slow


@pytest.mark.parametrize(
    ("settings", "data"),
    [pytest.param(FEW, b"", id="events"), pytest.param(ANONYMOUS.replace(buffer_bytes=600), bytes(130), id="bytes")],
)
async def test_it_goes_back_to_pages_and_is_live_again(settings, data):
    async with opened("catching up", settings) as subscription:
        peer, items = subscription.peer, subscription.events.with_notices()
        await subscription.push_each(5, 6, 7, data=data)
        assert subscription.unsubscribed() == []
        await subscription.push_each(8, 9, data=data)
        # The server hears of it at once, not when the consumer comes to it.
        assert subscription.unsubscribed() == [subscription.request.correlation]
        (held,) = subscription.conn.statistics().subscriptions
        assert held.buffered_events == 3
        assert held.buffered_bytes <= 600
        del peer.handlers[READ], peer.handlers[SUBSCRIBE]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_the_rest, peer)
            assert await take(items, 8) == [5, 6, 7, FellBehind(), 8, 9, CaughtUp(), 10]
        assert asked_from(peer) == [5, 8]


async def give_the_rest(peer):
    await give(peer, 8, 9, end=True)
    await confirm_now(peer, 9, then=[10])


async def test_too_much_is_pushed_while_the_rest_is_read():
    """It was not live yet, so it has not fallen behind: it reads on."""
    peer = Peer()
    async with open_to_each(peer, settings=FEW) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, end=True)
        request = await confirm_now(peer, 2, then=[3, 4])
        await push(peer, request, 5, 6)
        assert unsubscribed(peer) == [request.correlation]
        await give(peer, 1, 2)
        assert asked_from(peer) == [0, 1, 3]
        await give(peer, 3, 4, 5, 6, end=True)
        request = await confirm_now(peer, 6)
        await push(peer, request, 7)
        assert consumer.seen == [0, 1, 2, 3, 4, 5, 6, CaughtUp(), 7]


@pytest.mark.parametrize("last", [0, 1])
async def test_too_much_comes_with_the_confirmation(last):
    peer = Peer()
    async with open_to_each(peer, settings=FEW) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, end=True)
        request = await confirm_now(peer, last, then=[2, 3, 4, 5])
        # At once, and not when what comes before it was read.
        assert unsubscribed(peer) == [request.correlation]
        await give(peer, 1, 2, 3, 4, 5, end=last == 0)
        if last:
            await give(peer, end=True, last=5)
        await confirm_now(peer, 5)
        assert consumer.seen == [0, 1, 2, 3, 4, 5, CaughtUp()]


# --- numbers that are not the next


async def test_what_was_seen_already_is_left_out():
    async with opened("catching up") as subscription:
        await subscription.push(3, 4, 5, 6)
        await subscription.push(5, 6, 7)
        assert await subscription.take(3) == [5, 6, 7]
        await assert_silent(subscription.events, 5)


async def test_a_gap_is_read():
    """The subscription stays open, and its later events are delivered after the missing ones."""
    async with opened("catching up") as subscription:
        peer, items = subscription.peer, subscription.events.with_notices()
        del peer.handlers[READ]
        await subscription.push(5, 8)
        await subscription.push(9)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_more, peer, 6, 7, 8)
            assert await take(items, 4) == [5, 6, 7, 8]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_more, peer, 9, 10)
            assert await take(items, 2) == [9, 10]
        await subscription.push(10, 11)
        assert await take(items, 1) == [11]
        assert subscription.unsubscribed() == []
        assert peer.commands().count(SUBSCRIBE) == 1


async def test_a_gap_that_can_never_be_read(caplog):
    """Pages bring neither that nor what was pushed: after a while the latter is handed out, and the log says so."""
    async with opened("catching up") as subscription:
        items = subscription.events.with_notices()
        await subscription.push(5, 8, 9)
        assert await take(items, 1) == [5]
        began = trio.current_time()
        assert await take(items, 2) == [8, 9]
        assert PUSH_PATIENCE <= trio.current_time() - began < PUSH_PATIENCE + 1
        [record] = caplog.records
        assert record.message.startswith("stream 's': pages do not come as far as what is pushed; going on with 8")
        await subscription.push(10)
        assert await take(items, 1) == [10]


async def test_a_gap_in_a_stream_that_is_gone():
    async with opened("catching up") as subscription:
        peer, items = subscription.peer, subscription.events.with_notices()
        del peer.handlers[READ]
        await subscription.push(8, 9)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(miss, peer, 9)
            assert await take(items, 3) == [StreamMissing("s"), 8, 9]
        await subscription.push(10)
        assert await take(items, 1) == [10]


async def give_more(peer, *numbers):
    await give(peer, *numbers, end=True)
