"""Opening, reopening and closing subscriptions in the engine.

Tests through the public interface are in tests/reading/test_persistent.py.
"""

from collections.abc import Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

import pytest
import trio

from tests.engine.scripting import READ, SOON, serve
from tests.support.answers import Drop, NotHandled, confirm, confirmed, dropped
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import AT_ONCE, asked, lose, not_handled_by, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Peer, encode, open_to
from trio_extreme import CaughtUp, PersistentSettings, open_connection
from trio_extreme.engine.mailbox import MIN_MARKS, Mailbox, Opened
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


SUBSCRIBE, UNSUBSCRIBE = Command.SUBSCRIBE_TO_STREAM, Command.UNSUBSCRIBE_FROM_STREAM
CONFIRMATION = Command.SUBSCRIPTION_CONFIRMATION
APPEARED = Command.STREAM_EVENT_APPEARED


class RecordingMailbox(Mailbox):
    """Also keeps each confirmation after an interruption."""

    def opened(self, opened, *, again):
        if again:
            self.mark(opened)


class Subscription(NamedTuple):
    mailbox: Mailbox
    close: Callable[[], None]

    async def take(self):
        """Return the commands of the frames that came."""
        commands = []
        for item in await self.mailbox.take():
            commands += [APPEARED] * len(item) if isinstance(item, list) else [{Opened: CONFIRMATION}[type(item)]]
        return commands


async def subscribe(conn, *, lasting=True, stream="s"):
    mailbox = RecordingMailbox(100, 100_000, lambda: pytest.fail("it overflowed"))
    operation = Subscribe(stream, resolve_links=False)
    _, close = await conn._engine.subscriptions.open(operation, mailbox, None, lasting=lasting)
    return Subscription(mailbox, close)


@asynccontextmanager
async def opened(conn, peer, *, lasting=True):
    """Open a subscription that this peer confirms."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(confirm, peer)
        subscription = await subscribe(conn, lasting=lasting)
    yield subscription
    subscription.close()


def commands(peer):
    """Return all requests after the handshake."""
    return [request.command for request in asked(peer)]


@pytest.mark.parametrize("lasting", [False, True])
async def test_open_subscription_takes_no_room_in_the_limiter(lasting, peer):
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=1)) as conn, opened(conn, peer, lasting=lasting):
        await conn.ping()
        assert conn.statistics().in_flight == 0


# --- the session ends


async def test_subscriptions_are_reopened_in_order(conn, peer, second):
    peer.always(SUBSCRIBE, CONFIRMATION, confirmed())
    second.always(SUBSCRIBE, CONFIRMATION, confirmed())
    subscriptions = [await subscribe(conn, stream=f"s-{number}") for number in range(50)]
    subscriptions.pop(20).close()
    await settle()
    await lose(peer)
    messages = [request.message for request in asked(second)]
    assert [message.event_stream_id for message in messages] == [f"s-{n}" for n in range(50) if n != 20]
    for subscription in subscriptions:
        subscription.close()


async def test_reopening_survives_any_number_of_lost_sessions():
    peers = [Peer() for _ in range(5)]
    async with open_over(*peers) as conn, opened(conn, peers[0]) as subscription:
        await lose(peers[0])
        for peer in peers[1:-1]:
            await peer.receive(SUBSCRIBE)
            await lose(peer)
        await confirm(peers[-1])
        assert await subscription.take() == [CONFIRMATION]
    for peer in peers[1:-1]:
        assert commands(peer) == [SUBSCRIBE]


async def test_retry_in_the_limiter_survives_a_lost_session(nursery, peer, second, third):
    """The task that reopens it ends with the session, and the next session starts another."""
    serve(third, READ)
    settings = AT_ONCE.replace(max_in_flight=1)
    async with open_over(peer, second, third, settings=settings) as conn, opened(conn, peer) as subscription:
        await lose(peer)
        request = await second.receive(SUBSCRIBE)
        not_handled_by(second, request, NotHandled.NotReady)
        await settle()
        read = Call(nursery, conn.read_event, "s", 0)
        await second.receive(READ)
        await trio.sleep(2 * RETRY_DELAY)
        # The retry waits in the limiter, because the answer freed its room.
        assert conn.statistics().waiting == 1
        await lose(second)
        await confirm(third)
        assert await subscription.take() == [CONFIRMATION]
        await read.value()


# --- the server ends it


async def test_subscription_dropped_with_its_confirmation_is_reopened(nursery, peer):
    async with open_to(peer) as conn:
        opening = Call(nursery, subscribe, conn)
        first = await peer.receive(SUBSCRIBE)
        end = encode(Command.SUBSCRIPTION_DROPPED, first.correlation, dropped(Drop.Unsubscribed))
        peer.send_bytes(encode(CONFIRMATION, first.correlation, confirmed()) + end)
        subscription = await opening.value()
        await confirm(peer, then=[9])
        await settle()
        assert await subscription.take() == [CONFIRMATION, APPEARED]
        await trio.sleep(10 * RETRY_DELAY)
        subscription.close()
    assert commands(peer) == [SUBSCRIBE, SUBSCRIBE, UNSUBSCRIBE]


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_old_consumer_that_is_dropped_waits_for_room_in_its_group(node):
    settings = PersistentSettings(subscriber_max_count=1)
    async with open_connection(node.settings, connect=node.connect) as conn:
        await conn.create_persistent("s", "g", settings)
        async with conn.subscribe_persistent("s", "g") as events:
            await trio.sleep(node.settings.operation_timeout + 1)
            # An update drops the consumers of a group.
            await conn.update_persistent("s", "g", settings)
            async with conn.subscribe_persistent("s", "g"):
                await trio.sleep(2)
            await trio.sleep(2)
            await conn.append("s", new_events(1))
            assert (await anext(events)).number == 0
        assert_nothing_left(conn)


async def test_marks_that_were_taken_do_not_fill_the_mailbox():
    mailbox = Mailbox(1, 1, lambda: pytest.fail("it overflowed"))
    for _ in range(MIN_MARKS + 1):
        mailbox.mark(CaughtUp())
        assert await mailbox.take() == [CaughtUp()]


# --- closing


async def test_subscription_closed_while_offline_is_not_reopened(peer, second):
    async with open_over(peer, second, settings=SOON) as conn:
        async with opened(conn, peer):
            await lose(peer)
        assert_nothing_left(conn)
        await conn.ping()
    assert commands(second) == [Command.PING]


async def test_subscription_closed_after_a_drop_is_not_reopened(peer):
    async with open_to(peer) as conn:
        async with opened(conn, peer):
            peer.send(Command.SUBSCRIPTION_DROPPED, asked(peer)[0].correlation, dropped(Drop.Unsubscribed))
            await settle()
        await trio.sleep(100)
    assert commands(peer) == [SUBSCRIBE]


async def test_subscription_closed_as_it_is_reopened_unsubscribes():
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
