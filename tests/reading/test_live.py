"""Live subscriptions: entering, overflows and reconnects. test_live_outages.py has the gaps."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import Drop, confirmed, dropped, pushed
from tests.support.following import (
    CONFIRMATION,
    DROPPED,
    NO_GAP,
    READ,
    READ_BACK,
    SUBSCRIBE,
    UNSUBSCRIBE,
    StreamServer,
    append,
    assert_silent,
    followed,
    open_to_each,
    opened,
    take,
)
from tests.support.peer import ANONYMOUS, Call, encode, ignore, open_to
from trio_extreme import (
    AccessDenied,
    BadRequest,
    Credentials,
    DropReason,
    FrameTooLarge,
    ProtocolError,
    StreamMissing,
    SubscriptionDropped,
)
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

# --- entering


async def test_options_and_credentials_are_sent(peer):
    ops = Credentials("ops", "secret")
    async with open_to(peer.serve()) as conn:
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


async def test_a_server_that_stops_is_asked_again(nursery, peer):
    """A stopping server answers new subscriptions with Unsubscribed."""
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=2)) as conn:
        peer.always(SUBSCRIBE, DROPPED, dropped(Drop.Unsubscribed))
        with pytest.raises(SubscriptionDropped) as info:
            await conn.subscribe_live("s").__aenter__()
        assert info.value.reason is DropReason.UNSUBSCRIBED
        assert trio.current_time() <= 2
        entering = Call(nursery, (events := conn.subscribe_live("s")).__aenter__)
        await trio.sleep(1)
        peer.serve()
        await entering.value()
        await events.__aexit__(None, None, None)


async def test_an_event_before_the_confirmation_is_a_protocol_error(nursery, peer):
    async with open_to_each(peer) as conn:
        entering = Call(nursery, conn.subscribe_live("s").__aenter__)
        request = await peer.receive(SUBSCRIBE)
        peer.send_bytes(pushed(request, 5))
        assert isinstance(await entering.error(), ProtocolError)


@pytest.mark.parametrize("how", ["cancelled", "refused", "at the same time"])
async def test_it_cannot_be_entered_again_after_an_unfinished_attempt(how, nursery, peer):
    """Otherwise late answers to the first attempt could be mistaken for those to the second."""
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
async def test_only_a_missing_stream_is_reported_as_missing(last_number, peer):
    async with open_to(peer.serve(last_number, then=(last_number + 1,))) as conn:
        events = conn.subscribe_live("s")
        items = events.with_notices()
        assert not events.missing
        with pytest.raises(RuntimeError, match="inside its block"):
            await anext(events)
        async with events:
            assert events.missing == (last_number == -1)
            seen = await take(items, 2 if events.missing else 1)
    assert seen == ([StreamMissing("s"), 0] if last_number == -1 else [5])


# --- a consumer that is too slow


async def test_an_overflow_with_the_confirmation_unsubscribes():
    async with opened("live", settings=ANONYMOUS.replace(buffer_events=2), then=(5, 6, 7)) as live:
        await wait_all_tasks_blocked()
        assert live.peer.unsubscribed() == [live.correlation]
        live.peer.serve(7)
        assert await live.items(3) == [5, 6, 7]


async def test_an_oversized_event_with_the_confirmation_raises_in_the_loop(peer):
    peer.serve()
    peer.handlers[SUBSCRIBE] = lambda request: peer.send_bytes(
        encode(CONFIRMATION, request.correlation, confirmed()) + pushed(request, 5, data=bytes(2000))
    )
    async with open_to(peer, ANONYMOUS.replace(max_frame_size=1024)) as conn, conn.subscribe_live("s") as events:
        with pytest.raises(FrameTooLarge):
            await anext(events)


async def test_the_first_error_is_raised_although_the_buffer_overflows_after_it():
    async with opened("live", settings=ANONYMOUS.replace(buffer_events=2, max_frame_size=1024)) as live:
        await live.push(5, data=bytes(2000))
        await live.push(6, 7, 8)
        assert isinstance(await live.error(), FrameTooLarge)


# --- the connection is lost, and comes back


async def test_the_missed_events_come_between_the_buffered_ones_of_two_sessions(second):
    async with opened("live", second.serve(8, then=(9,))) as live:
        await live.push(5, 6)
        await live.peer.disconnect()
        assert await live.items(6) == [5, 6, NO_GAP, 7, 8, 9]
        assert live.peer.unsubscribed() == []
    assert second.unsubscribed() == [second.requests(SUBSCRIBE)[0].correlation]


async def test_sessions_that_end_while_the_last_event_is_compared_do_not_end_it():
    *broken, good = (StreamServer().serve(6) for _ in range(4))
    for peer in broken:
        peer.handlers[READ_BACK] = lambda request, peer=peer: peer.hang_up()
    async with opened("live", *broken, good, then=(5,)) as live:
        assert await live.numbers(1) == [5]
        live.peer.hang_up()
        assert await live.numbers(1) == [6]


@pytest.mark.parametrize("expected", [[5], [NO_GAP, 5]])
async def test_a_reconnect_while_entering_is_reported_only_after_a_confirmation(expected, peer, second):
    def end_session(request):
        if NO_GAP in expected:
            # Both arrive in one chunk, before the entering task runs.
            peer.send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + b"\xff" * 21)
        else:
            peer.hang_up()

    peer.handlers[SUBSCRIBE] = end_session
    async with open_to_each(peer, second.serve(then=[5])) as conn, conn.subscribe_live("s") as events:
        assert await take(events.with_notices(), len(expected)) == expected


@pytest.mark.parametrize("chunks", [1, 2])
async def test_it_reopens_in_the_same_session_after_the_server_unsubscribes_it(chunks):
    async with opened("live") as live:
        live.peer.send_bytes(pushed(live, 5, 6))
        if chunks == 2:
            await wait_all_tasks_blocked()
        live.send(DROPPED, dropped(Drop.Unsubscribed))
        live.peer.serve(7, then=(8,))
        assert await live.items(5) == [5, 6, NO_GAP, 7, 8]
        assert live.conn.statistics().reconnects == 0
        assert live.peer.unsubscribed() == []


# --- the next session does not confirm it at once


async def reopening(first, second, consumer):
    """Cut the connection, and return the request that reopens the subscription."""
    first.hang_up()
    await second.send_page(end=True, last=4)
    request = await second.receive(SUBSCRIBE)
    assert consumer.seen == [NO_GAP]
    return request


async def test_an_unanswered_reopening_is_retried_and_its_late_events_are_ignored(peer, second):
    async with open_to_each(peer.serve(), second) as conn, followed(conn.subscribe_live("s")) as consumer:
        request = await reopening(peer, second, consumer)
        await second.confirm()
        assert trio.current_time() >= ANONYMOUS.attempt_timeout
        assert second.unsubscribed() == [request.correlation]
        second.send_bytes(pushed(request, 7))
        await second.push(5)
        assert consumer.seen == [NO_GAP, 5]


@pytest.mark.parametrize(
    ("command", "answer", "kind"),
    [(DROPPED, dropped(Drop.AccessDenied), AccessDenied), (Command.BAD_REQUEST, b"no", BadRequest)],
)
async def test_a_refused_reopening_raises_in_the_loop(command, answer, kind, peer, second):
    async with open_to_each(peer.serve(), second) as conn, followed(conn.subscribe_live("s")) as consumer:
        request = await reopening(peer, second, consumer)
        second.send(command, request.correlation, answer)
        await trio.sleep(60)
        assert isinstance(consumer.error, kind)
        assert consumer.seen == [NO_GAP]
    assert second.commands() == [READ, READ_BACK, SUBSCRIBE]


async def test_an_invalid_later_confirmation_ends_the_subscription_and_its_session():
    first, second, third = StreamServer(), StreamServer(), StreamServer()
    async with open_to_each(first.serve(), second, third) as conn, followed(conn.subscribe_live("s")) as consumer:
        request = await reopening(first, second, consumer)
        second.send(CONFIRMATION, request.correlation, b"\xff\xff")
        await trio.sleep(1)
        assert isinstance(consumer.error, ProtocolError)
        assert conn.statistics().reconnects == 2
    assert third.commands() == []


# --- faults of the embedded node


@pytest.mark.parametrize(
    ("fault", "options"),
    [
        ("kill_connections", {}),
        ("half_open", {}),
        ("restart", {"down": 100}),
        ("restart", {"graceful": True}),
        ("restart", {"graceful": True, "down": 100}),
        ("pause", {"seconds": 100}),
    ],
)
async def test_it_survives_each_fault_without_a_gap(conn, node, fault, options):
    await append(conn, 1)
    async with conn.subscribe_live("s") as events:
        items = events.with_notices()
        await append(conn, 2)
        assert await take(items, 2) == [1, 2]
        getattr(node.faults, fault)(**options)
        # After GOAWAY, the call goes on for a moment. Only the next one finds a new server, which may have other data.
        stays = node.settings.grpc and options == {"graceful": True}
        if not stays:
            assert await take(items, 1) == [NO_GAP]
        await append(conn, 2)
        assert await take(items, 2) == [3, 4]
        if stays:
            assert await take(items, 1) == [NO_GAP]
        await assert_silent(items)
