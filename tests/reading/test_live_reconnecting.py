"""Live subscriptions across reconnects: the notice of the gap, and the answers of the next session."""

import pytest
import trio
import trio.testing

from tests.support.answers import Drop, confirm, confirmed, dropped, pushed
from tests.support.following import (
    CONFIRMATION,
    DROPPED,
    SUBSCRIBE,
    UNSUBSCRIBE,
    append,
    assert_silent,
    followed,
    open_on,
    open_to_each,
    opened,
    play,
    push,
    take,
    unsubscribed,
)
from tests.support.peer import ANONYMOUS, Call, Peer, encode
from trio_extreme import (
    AccessDenied,
    BadRequest,
    DropReason,
    ProtocolError,
    Reconnected,
)
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

GAP = Reconnected(gap_possible=True)


# --- the connection is lost, and comes back


async def open_live(peer, conn):
    play(peer)
    return await open_on(peer, conn, "live")


async def test_it_goes_on_in_the_next_session(caplog):
    """The notice stands between the right events, even if the consumer reads them later."""
    first, second = Peer(), Peer()
    play(second, 8, then=(9,))
    async with open_to_each(first, second) as conn:
        live = await open_live(first, conn)
        await live.push(5, 6)
        first.hang_up()
        await trio.sleep(1)
        assert await take(live.events.with_notices(), 4) == [5, 6, GAP, 9]
        assert unsubscribed(first) == []
        await live.events.__aexit__(None, None, None)
    # The gap is not logged if the consumer receives notices.
    assert "events may be missing" not in caplog.text
    assert unsubscribed(second) == [second.log[-2].correlation]
    assert first.log[-1].correlation != second.log[-2].correlation


async def test_each_gap_is_told_where_it_is():
    peers = [Peer() for _ in range(4)]
    for number, peer in enumerate(peers):
        # The third session brings nothing.
        play(peer, then=() if number == 2 else (number * 10,))
    async with open_to_each(*peers) as conn:
        live = await open_on(peers[0], conn, "live")
        items = live.events.with_notices()
        assert await take(items, 1) == [0]
        for peer in peers[:3]:
            peer.hang_up()
            await trio.sleep(1)
        # Two gaps without events between them are reported once.
        assert await take(items, 4) == [GAP, 10, GAP, 30]
        await assert_silent(items)
        await live.events.__aexit__(None, None, None)


async def test_lost_while_entering(nursery):
    """There is no gap before the first confirmation."""
    first, second = Peer(), Peer()
    play(second, then=(7,))
    async with open_to_each(first, second) as conn:
        events = conn.subscribe_live("s")
        entering = Call(nursery, events.__aenter__)
        await first.receive(SUBSCRIBE)
        first.hang_up()
        await entering.value()
        assert await take(events.with_notices(), 1) == [7]
        await events.__aexit__(None, None, None)


async def test_lost_right_after_it_was_confirmed(nursery):
    """Both arrive in one chunk, before the entering task runs."""
    first, second = Peer(), Peer()
    play(second, then=(7,))
    async with open_to_each(first, second) as conn:
        events = conn.subscribe_live("s")
        entering = Call(nursery, events.__aenter__)
        request = await first.receive(SUBSCRIBE)
        first.send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + b"\xff" * 21)
        await entering.value()
        assert await take(events.with_notices(), 2) == [GAP, 7]
        await events.__aexit__(None, None, None)


@pytest.mark.parametrize("chunks", [1, 2])
async def test_a_server_that_stops_says_unsubscribed(chunks):
    """The subscription is opened again, in the same session if that stays alive."""
    async with opened("live", ANONYMOUS) as live:
        drop = encode(DROPPED, live.request.correlation, dropped(Drop.Unsubscribed))
        if chunks == 1:
            live.peer.send_bytes(pushed(live.request, 5, 6) + drop)
        else:
            await live.push(5, 6)
            live.peer.send_bytes(drop)
        play(live.peer, then=(9,))
        assert await take(live.events.with_notices(), 4) == [5, 6, GAP, 9]
        assert live.conn.statistics().reconnects == 0
        assert live.unsubscribed() == []


async def test_unsubscribed_in_one_chunk_with_a_later_confirmation():
    first, second = Peer(), Peer()
    async with open_to_each(first, second) as conn:
        live = await open_live(first, conn)
        first.hang_up()
        request = await second.receive(SUBSCRIBE)
        drop = encode(DROPPED, request.correlation, dropped(Drop.Unsubscribed))
        second.send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + pushed(request, 5) + drop)
        play(second, then=(9,))
        assert await take(live.events.with_notices(), 4) == [GAP, 5, GAP, 9]
        await live.events.__aexit__(None, None, None)
    assert second.commands().count(SUBSCRIBE) == 2


# --- the next session does not confirm it at once


async def lose(first, second, consumer):
    """Cut the connection, and return the request that reopens the subscription."""
    first.hang_up()
    request = await second.receive(SUBSCRIBE)
    assert consumer.seen == []
    return request


async def test_a_next_session_that_does_not_answer():
    """The retry has a new correlation id, and late events under the old one are ignored."""
    first, second = Peer(), Peer()
    play(first)
    async with open_to_each(first, second) as conn, followed(conn.subscribe_live("s")) as consumer:
        request = await lose(first, second, consumer)
        again = await confirm(second)
        assert trio.current_time() >= ANONYMOUS.attempt_timeout
        assert unsubscribed(second) == [request.correlation]
        await push(second, request, 7)
        await push(second, again, 9)
        assert consumer.seen == [GAP, 9]


@pytest.mark.parametrize(
    ("command", "answer", "kind"),
    [
        (DROPPED, dropped(Drop.AccessDenied), AccessDenied),
        (Command.BAD_REQUEST, b"no", BadRequest),
    ],
)
async def test_a_next_session_that_refuses(command, answer, kind):
    first, second = Peer(), Peer()
    play(first)
    async with open_to_each(first, second) as conn, followed(conn.subscribe_live("s")) as consumer:
        request = await lose(first, second, consumer)
        second.send(command, request.correlation, answer)
        await trio.sleep(60)
        assert isinstance(consumer.error, kind)
        assert consumer.seen == []
    assert second.commands() == [SUBSCRIBE]


async def test_a_next_session_whose_confirmation_is_none():
    """It ends this one and that session; the connection goes on with another."""
    first, second, third = Peer(), Peer(), Peer()
    play(first)
    async with open_to_each(first, second, third) as conn, followed(conn.subscribe_live("s")) as consumer:
        request = await lose(first, second, consumer)
        second.send(CONFIRMATION, request.correlation, b"\xff\xff")
        await trio.sleep(1)
        assert isinstance(consumer.error, ProtocolError)
        assert conn.statistics().reconnects == 2
    assert third.commands() == []


async def test_lost_again_when_it_was_just_confirmed():
    """Both arrive in one chunk, before any task has seen the confirmation."""
    peers = [Peer() for _ in range(3)]
    play(peers[0])
    play(peers[2], then=(9,))
    async with open_to_each(*peers) as conn, followed(conn.subscribe_live("s")) as consumer:
        request = await lose(peers[0], peers[1], consumer)
        peers[1].send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + pushed(request, 7) + b"\xff" * 21)
        await trio.sleep(1)
        assert consumer.seen == [GAP, 7, GAP, 9]


# --- leaving it, or the connection, meanwhile


async def test_left_while_it_is_opened_again():
    first, second = Peer(), Peer()
    async with open_to_each(first, second) as conn:
        live = await open_live(first, conn)
        first.hang_up()
        request = await second.receive(SUBSCRIBE)
        await live.events.__aexit__(None, None, None)
        # The late confirmation is ignored.
        second.send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + pushed(request, 5))
        await trio.sleep(60)
        assert unsubscribed(second) == [request.correlation]
        assert conn.statistics().stray_frames == 2
    assert second.commands() == [SUBSCRIBE, UNSUBSCRIBE]


async def test_overflow_while_offline_and_after():
    """Events from before the reconnect still count towards the limit, and the notice follows them."""
    first, second = Peer(), Peer()
    play(second, then=(8, 9, 10))
    async with open_to_each(first, second, settings=ANONYMOUS.replace(live_buffer_events=3)) as conn:
        live = await open_live(first, conn)
        await live.push(5, 6)
        first.hang_up()
        await trio.sleep(1)
        assert await take(live.events.with_notices(), 3) == [5, 6, GAP]
        assert (await live.end()).reason is DropReason.OVERFLOW
        assert len(unsubscribed(second)) == 1
        await live.events.__aexit__(None, None, None)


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
async def test_after_each_fault(conn, node, fault, options):
    """It outlasts the fault and reports one gap."""
    await append(conn, 1)
    async with conn.subscribe_live("s") as events:
        items = events.with_notices()
        await append(conn, 2)
        assert await take(items, 2) == [1, 2]
        getattr(node.faults, fault)(**options)
        assert await take(items, 1) == [GAP]
        await append(conn, 2)
        assert await take(items, 2) == [3, 4]
        await assert_silent(items)
