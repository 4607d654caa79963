"""Live subscriptions: entering, and what is pushed from then on. Reconnecting is in test_live_reconnecting.py."""

import pytest
import trio
import trio.testing
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import Drop, confirmed, dropped, pushed
from tests.support.following import (
    CONFIRMATION,
    DROPPED,
    SUBSCRIBE,
    UNSUBSCRIBE,
    ignore,
    open_to_each,
    opened,
    play,
    take,
)
from tests.support.peer import ANONYMOUS, Call, Peer, answering, encode, open_to
from trio_extreme import Credentials, DropReason, FrameTooLarge, ProtocolError, StreamMissing, SubscriptionDropped
from trio_extreme.wire import schema

pytestmark = pytest.mark.usefixtures("autojump_clock")


# --- entering


async def test_what_is_sent():
    peer = Peer()
    play(peer)
    ops = Credentials("ops", "secret")
    async with open_to(peer) as conn:
        async with conn.subscribe_live("s", resolve_links=False, credentials=ops) as events:
            assert repr(events) == "<LiveSubscription to stream 's': 0 events buffered>"
        async with conn.subscribe_all_live() as everything:
            assert "the log of all streams" in repr(everything)
    first, left, second, _ = [request for request in peer.log if request.command in {SUBSCRIBE, UNSUBSCRIBE}]
    assert first.message == schema.SubscribeToStream(event_stream_id="s", resolve_link_tos=False)
    assert first.credentials == ops
    assert second.message == schema.SubscribeToStream(event_stream_id="", resolve_link_tos=False)
    # Unsubscribing needs no credentials.
    assert (left.command, left.credentials) == (UNSUBSCRIBE, None)


async def test_a_server_that_stops_is_asked_again(nursery):
    """A stopping server answers new subscriptions with Unsubscribed."""
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=2)) as conn:
        peer.handlers[SUBSCRIBE] = answering(DROPPED, dropped(Drop.Unsubscribed))(peer)
        with pytest.raises(SubscriptionDropped) as info:
            await conn.subscribe_live("s").__aenter__()
        assert info.value.reason is DropReason.UNSUBSCRIBED
        assert trio.current_time() <= 2
        entering = Call(nursery, (events := conn.subscribe_live("s")).__aenter__)
        await trio.sleep(1)
        play(peer)
        await entering.value()
        await events.__aexit__(None, None, None)


async def test_an_event_before_any_confirmation(nursery):
    peer = Peer()
    async with open_to_each(peer) as conn:
        entering = Call(nursery, conn.subscribe_live("s").__aenter__)
        request = await peer.receive(SUBSCRIBE)
        peer.send_bytes(pushed(request, 5))
        assert isinstance(await entering.error(), ProtocolError)


@pytest.mark.parametrize("how", ["cancelled", "refused", "at the same time"])
async def test_entered_once_however_that_ended(how, nursery):
    """Otherwise late answers to the first attempt could be mistaken for those to the second."""
    peer = Peer()
    peer.handlers[UNSUBSCRIBE] = ignore
    async with open_to(peer) as conn:
        events = conn.subscribe_live("s")
        entering = Call(nursery, events.__aenter__)
        request = await peer.receive(SUBSCRIBE)
        if how == "cancelled":
            entering.scope.cancel()
        elif how == "refused":
            peer.send(DROPPED, request.correlation, dropped(Drop.AccessDenied))
        await wait_all_tasks_blocked()
        again = Call(nursery, events.__aenter__)
        await wait_all_tasks_blocked()
        assert "entered once" in str(await again.error())
        entering.scope.cancel()
        await wait_all_tasks_blocked()
    assert peer.commands().count(SUBSCRIBE) == 1


# --- events


@pytest.mark.parametrize("last_number", [-1, 4])
async def test_a_stream_that_is_missing_and_one_that_is_there(last_number):
    peer = Peer()
    play(peer, last_number, then=(last_number + 1,))
    async with open_to(peer) as conn:
        events = conn.subscribe_live("s")
        items = events.with_notices()
        assert not events.missing
        async with events:
            assert events.missing == (last_number == -1)
            seen = await take(items, 2 if events.missing else 1)
    assert seen == ([StreamMissing("s"), 0] if last_number == -1 else [5])


# --- a consumer that is too slow


async def test_too_many_events_with_the_confirmation():
    async with opened("live", ANONYMOUS.replace(live_buffer_events=2), then=(5, 6, 7)) as live:
        await wait_all_tasks_blocked()
        assert live.unsubscribed() == [live.request.correlation]
        assert (await live.end()).reason is DropReason.OVERFLOW


async def test_an_event_above_the_limit_comes_with_the_confirmation():
    peer = Peer()
    play(peer)
    peer.handlers[SUBSCRIBE] = lambda request: peer.send_bytes(
        encode(CONFIRMATION, request.correlation, confirmed()) + pushed(request, 5, data=bytes(2000))
    )
    async with open_to(peer, ANONYMOUS.replace(max_frame_size=1024)) as conn, conn.subscribe_live("s") as events:
        with pytest.raises(FrameTooLarge):
            await anext(events)


async def test_the_first_error_is_raised_although_the_buffer_overflows_after_it():
    async with opened("live", ANONYMOUS.replace(live_buffer_events=2, max_frame_size=1024)) as live:
        await live.push(5, data=bytes(2000))
        await live.push(6, 7, 8)
        assert isinstance(await live.end(), FrameTooLarge)
