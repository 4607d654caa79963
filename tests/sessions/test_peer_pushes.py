"""A scripted server that pushes invalid frames to subscriptions."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.sessions.scripted import SETTINGS, answered, check_alive, open_in_turn, open_scripted, reply_to
from tests.support import grouping
from tests.support.answers import Drop, appeared, confirmed, dropped, pushed
from tests.support.grouping import CONNECT
from tests.support.helpers import assert_nothing_left
from tests.support.lost import asked
from tests.support.peer import Peer, encode
from trio_extreme import AccessDenied, DropReason, FrameTooLarge, OperationTimedOut, ProtocolError, SubscriptionDropped
from trio_extreme.wire.commands import Command


def confirm_each(peer):
    """Confirm every subscription from now on; they are added to the list."""
    requests = []

    def confirm(request):
        requests.append(request)
        peer.send(Command.SUBSCRIPTION_CONFIRMATION, request.correlation, confirmed(-1))

    peer.handlers[Command.SUBSCRIBE_TO_STREAM] = confirm
    return requests


@pytest.mark.parametrize(
    ("command", "payload", "text"),
    [
        (Command.STREAM_EVENT_APPEARED, b"\xff", "an event that cannot be decoded"),
        (Command.STREAM_EVENT_APPEARED, b"", "an event that cannot be decoded"),
        (Command.STREAM_EVENT_APPEARED, appeared(1).SerializeToString() * 2, "an event that cannot be decoded"),
        (Command.PONG, b"", "PONG came to a subscription"),
        (0x99, b"", "0x99 came to a subscription"),
        (Command.SUBSCRIPTION_DROPPED, b"\xff", "no SubscriptionDropped"),
    ],
)
async def test_an_invalid_push_raises_protocol_error(command, payload, text, autojump_clock):
    """They end the subscription, and the session with it; the next one does not open it again."""
    peer, good = Peer(), Peer()
    async with open_in_turn(peer, good) as conn:
        requests = confirm_each(peer)
        async with conn.subscribe_live("s") as events:
            [request] = requests
            peer.send(Command.STREAM_EVENT_APPEARED, request.correlation, appeared(0))
            assert (await anext(events)).number == 0
            peer.send(command, request.correlation, payload)
            for _ in range(2):
                with trio.fail_after(1), pytest.raises(ProtocolError, match=text):
                    await anext(events)
            await check_alive(conn, good)
    assert good.commands() == [Command.READ_EVENT]


@pytest.mark.parametrize(
    ("reason", "error"),
    [(Drop.AccessDenied, AccessDenied), (Drop.NotFound, SubscriptionDropped), (99, SubscriptionDropped)],
)
async def test_a_drop_ends_only_its_subscription(reason, error, autojump_clock):
    """They end the subscription alone."""
    async with open_scripted() as (conn, peer):
        requests = confirm_each(peer)
        async with conn.subscribe_live("s") as events:
            [request] = requests
            peer.send(Command.SUBSCRIPTION_DROPPED, request.correlation, dropped(reason))
            for _ in range(2):
                with trio.fail_after(1), pytest.raises(error):
                    await anext(events)
            await check_alive(conn, peer)


async def test_a_session_that_ends_with_its_handshake_leaves_subscriptions_to_the_next(autojump_clock):
    first, broken, good = Peer(), Peer(), Peer()
    for peer in (first, good):
        peer.always(CONNECT, Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION, grouping.confirmed())
    reply_to(
        broken, Command.PING, lambda peer, ping: peer.send_bytes(encode(Command.PONG, ping.correlation) + bytes(4))
    )
    async with open_in_turn(first, broken, good) as conn, conn.subscribe_persistent("s", "g"):
        first.hang_up()
        await trio.sleep(10)
        assert len(good.requests(CONNECT)) == 1


async def test_a_second_confirmation_is_ignored(autojump_clock):
    """It means nothing the second time: in one chunk with the first, and apart."""

    def confirm_twice(peer, request):
        confirmation = encode(Command.SUBSCRIPTION_CONFIRMATION, request.correlation, confirmed(-1))
        peer.send_bytes(confirmation * 2 + pushed(request, 0))

    async with open_scripted() as (conn, peer):
        reply_to(peer, Command.SUBSCRIBE_TO_STREAM, confirm_twice)
        async with conn.subscribe_live("s") as events:
            assert (await anext(events)).number == 0
            [request] = asked(peer)
            peer.send_bytes(encode(Command.SUBSCRIPTION_CONFIRMATION, request.correlation))
            await wait_all_tasks_blocked()
            peer.send_bytes(pushed(request, 1))
            assert (await anext(events)).number == 1


@pytest.mark.parametrize(
    "bad",
    [b"\xff", b"", appeared(1).SerializeToString() * 2, appeared(1).SerializeToString()[:-1]],
    ids=["garbage", "none", "two", "cut"],
)
async def test_good_events_in_one_chunk_with_garbage(bad, autojump_clock):
    """The events before the garbage are delivered, and those after it are not."""
    peer, good = Peer(), Peer()
    async with open_in_turn(peer, good) as conn:
        requests = confirm_each(peer)
        async with conn.subscribe_live("s") as events:
            [request] = requests
            frames = [encode(Command.STREAM_EVENT_APPEARED, request.correlation, appeared(n)) for n in range(4)]
            frames[2] = encode(Command.STREAM_EVENT_APPEARED, request.correlation, bad)
            peer.send_bytes(b"".join(frames))
            assert [(await anext(events)).number for _ in range(2)] == [0, 1]
            for _ in range(2):
                with trio.fail_after(1), pytest.raises(ProtocolError, match="an event that cannot be decoded"):
                    await anext(events)
            await check_alive(conn, good)


@pytest.mark.parametrize("pieces", [1, 2, 100])
async def test_a_push_too_large_ends_its_subscription_alone(pieces, autojump_clock):
    """The events before it are delivered, and other requests continue."""
    async with open_scripted(SETTINGS.replace(max_frame_size=4096)) as (conn, peer):
        requests = confirm_each(peer)
        async with conn.subscribe_live("s") as events:
            [request] = requests
            data = pushed(request, 0, 1) + pushed(request, 2, data=bytes(10_000)) + pushed(request, 3)
            step = len(data) // pieces
            for at in range(0, len(data), step):
                peer.send_bytes(data[at : at + step])
                if pieces > 1:
                    await wait_all_tasks_blocked()
            assert [(await anext(events)).number for _ in range(2)] == [0, 1]
            for _ in range(2):
                with trio.fail_after(1), pytest.raises(FrameTooLarge, match="the limit is 4,096") as caught:
                    await anext(events)
                assert caught.value.size > 10_000
            assert (await peer.receive(Command.UNSUBSCRIBE_FROM_STREAM)).correlation == request.correlation
            await check_alive(conn, peer)


async def test_an_oversized_confirmation_fails_only_its_subscription(autojump_clock):
    async with open_scripted(SETTINGS.replace(max_frame_size=4096)) as (conn, peer):
        reply_to(peer, Command.SUBSCRIBE_TO_STREAM, answered(Command.SUBSCRIPTION_CONFIRMATION, bytes(10_000)))
        with pytest.raises(FrameTooLarge):
            await conn.subscribe_live("s").__aenter__()
        await check_alive(conn, peer)
        assert_nothing_left(conn)


async def test_events_in_one_chunk_with_the_confirmation(autojump_clock):
    """Pitfall 10."""

    def confirm_and_push(peer, request):
        peer.send(Command.SUBSCRIPTION_CONFIRMATION, request.correlation, confirmed(-1))
        for number in range(3):
            peer.send(Command.STREAM_EVENT_APPEARED, request.correlation, appeared(number))
        peer.send(Command.SUBSCRIPTION_DROPPED, request.correlation, dropped(Drop.NotFound))

    async with open_scripted() as (conn, peer):
        reply_to(peer, Command.SUBSCRIBE_TO_STREAM, confirm_and_push)
        async with conn.subscribe_live("s") as events:
            assert [(await anext(events)).number for _ in range(3)] == [0, 1, 2]
            with pytest.raises(SubscriptionDropped) as caught:
                await anext(events)
        assert caught.value.reason is DropReason.OTHER


async def test_events_after_leaving_are_dropped(autojump_clock):
    """Pitfall 11."""
    async with open_scripted() as (conn, peer):
        requests = confirm_each(peer)
        async with conn.subscribe_live("s"):
            pass
        [request] = requests
        assert (await peer.receive(Command.UNSUBSCRIBE_FROM_STREAM)).correlation == request.correlation
        peer.send(Command.STREAM_EVENT_APPEARED, request.correlation, appeared(0))
        peer.send(Command.SUBSCRIPTION_DROPPED, request.correlation)
        await check_alive(conn, peer)
        assert conn.statistics().stray_frames == 2


async def test_cancelling_before_the_confirmation_unsubscribes(autojump_clock):
    async with open_scripted() as (conn, peer):
        with trio.move_on_after(1):
            async with conn.subscribe_live("s"):
                pytest.fail("nobody confirmed")
        request = await peer.receive(Command.SUBSCRIBE_TO_STREAM)
        assert (await peer.receive(Command.UNSUBSCRIBE_FROM_STREAM)).correlation == request.correlation
        peer.send(Command.SUBSCRIPTION_CONFIRMATION, request.correlation)
        await check_alive(conn, peer)
        assert_nothing_left(conn)


@pytest.mark.parametrize("group", [None, "team"])
async def test_a_timeout_before_the_confirmation_unsubscribes(group, autojump_clock):
    """Otherwise a slow server keeps a consumer that never acks, and parks its events."""
    async with open_scripted(SETTINGS.replace(operation_timeout=0.5)) as (conn, peer):
        with pytest.raises(OperationTimedOut):
            await (conn.subscribe_persistent("s", group) if group else conn.subscribe_live("s")).__aenter__()
        await wait_all_tasks_blocked()
        request, last = asked(peer)
        assert (last.command, last.correlation) == (Command.UNSUBSCRIBE_FROM_STREAM, request.correlation)
