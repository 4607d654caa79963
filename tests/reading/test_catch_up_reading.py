"""Catch-up subscriptions: their start, their pages, and the switch to live events without a gap."""

import pytest
import trio

from tests.support.answers import page
from tests.support.following import (
    READ,
    READ_BACK,
    READ_BACK_COMPLETED,
    READ_COMPLETED,
    SUBSCRIBE,
    UNSUBSCRIBE,
    append,
    asked_from,
    confirm_now,
    followed,
    give,
    miss,
    open_to_each,
    push,
    take,
    unsubscribed,
)
from tests.support.leaks import tasks_below
from tests.support.peer import ANONYMOUS, Peer
from trio_extreme import (
    END,
    START,
    CaughtUp,
    Credentials,
    Reconnected,
    StreamDeleted,
    StreamMissing,
)
from trio_extreme.reading.catch_up import PATIENCE
from trio_extreme.wire import schema

pytestmark = pytest.mark.usefixtures("autojump_clock")


# --- pages, then live


async def test_written_between_the_last_page_and_the_confirmation():
    """These events are neither in the page nor pushed, so they must be read."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, 1, end=True)
        await confirm_now(peer, 4)
        assert consumer.seen == [0, 1]
        await give(peer, 2, 3)
        await give(peer, 4, end=True)
        assert consumer.seen == [0, 1, 2, 3, 4, CaughtUp()]
    assert asked_from(peer) == [0, 2, 4]


async def test_pushed_while_the_rest_is_read():
    """Pages bring some of it too: each comes once."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, 1, end=True)
        request = await confirm_now(peer, 4, then=[5, 6])
        await give(peer, 2, 3, 4, 5)
        await push(peer, request, 7)
        assert consumer.seen == [0, 1, 2, 3, 4, 5, CaughtUp(), 6, 7]
    # Live, it asks for no page ahead.
    assert asked_from(peer) == [0, 2]


async def test_the_end_cannot_be_read_yet():
    """Servers count an event a little before they show it: it is asked for again, and not without a pause."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, end=True)
        await confirm_now(peer, 2)
        await give(peer, 1, end=True)
        # Readable events are delivered at once.
        assert consumer.seen == [0, 1]
        assert trio.current_time() == 0
        for _ in range(5):
            await give(peer, end=True, last=1)
        assert 0 < trio.current_time() < 0.1
        await give(peer, 2, end=True)
        assert consumer.seen == [0, 1, 2, CaughtUp()]


async def test_the_end_can_never_be_read():
    """It goes live after a while. The number of the next event reveals the gap, which is then read."""
    peer = Peer()
    nothing = page((), 1, end=True, last=0)
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, end=True)
        peer.handlers[READ] = lambda asked: peer.send(READ_COMPLETED, asked.correlation, nothing)
        request = await confirm_now(peer, 1)
        await trio.sleep(PATIENCE + 0.3)
        assert consumer.seen == [0, CaughtUp()]
        assert len(asked_from(peer)) < 25
        del peer.handlers[READ]
        await push(peer, request, 2)
        await give(peer, 1, 2, end=True)
        await push(peer, request, 3)
        assert consumer.seen == [0, CaughtUp(), 1, 2, 3]
    assert peer.commands().count(SUBSCRIBE) == 1


# --- start positions


async def test_entering_asks_for_nothing():
    peer = Peer()
    async with open_to_each(peer) as conn:
        for place in ({}, {"start": 7}, {"start": START}, {"after": 6}, {"after": None}):
            async with conn.subscribe("s", **place):
                await trio.sleep(1)
    assert peer.commands() == []


async def test_the_end_is_asked_for_once():
    ops = Credentials("ops", "secret")
    peer = Peer()
    peer.handlers[READ_BACK] = lambda request: peer.send(
        READ_BACK_COMPLETED, request.correlation, page([41], 40, last=41)
    )
    async with open_to_each(peer) as conn:
        events = conn.subscribe("s", start=END, require_master=True, credentials=ops)
        async with followed(events):
            await give(peer, end=True)
            await confirm_now(peer, 41)
    (asked, *_) = [request for request in peer.log if request.command == READ_BACK]
    assert asked.credentials == ops
    assert asked.message == schema.ReadStreamEvents(
        event_stream_id="s", from_event_number=-1, max_count=1, resolve_link_tos=False, require_master=True
    )
    assert peer.commands() == [READ_BACK, READ, SUBSCRIBE, UNSUBSCRIBE]
    assert asked_from(peer) == [42]


# --- options and credentials


async def test_what_was_said_goes_with_every_request():
    peer, ops = Peer(), Credentials("ops", "secret")
    async with open_to_each(peer) as conn:
        events = conn.subscribe("s", resolve_links=False, require_master=True, page_size=7, credentials=ops)
        async with followed(events):
            first = await give(peer, 0)
            ahead = await give(peer, 1, end=True)
            await confirm_now(peer, 1)
    for number, asked in enumerate((first, ahead)):
        assert asked == schema.ReadStreamEvents(
            event_stream_id="s", from_event_number=number, max_count=7, resolve_link_tos=False, require_master=True
        )
    requests = {request.command: request for request in peer.log}
    assert requests[SUBSCRIBE].message == schema.SubscribeToStream(event_stream_id="s", resolve_link_tos=False)
    assert requests[READ].credentials == requests[SUBSCRIBE].credentials == ops


async def test_what_is_asked_where_nothing_was_said():
    peer = Peer()
    async with open_to_each(peer, settings=ANONYMOUS.replace(page_size=3)) as conn, followed(conn.subscribe("s")):
        asked = await give(peer, end=True)
        await confirm_now(peer, -1)
    assert (asked.max_count, asked.resolve_link_tos, asked.require_master) == (3, True, False)
    assert [request.credentials for request in peer.log if request.command == SUBSCRIBE] == [None]


# --- the next page


async def test_the_next_page_is_under_way_while_the_consumer_works():
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s"), pace=5) as consumer:
        await give(peer, 0, 1)
        assert consumer.seen == [0]
        assert asked_from(peer) == [0, 2]
        await give(peer, 2, 3, end=True)
        await trio.sleep(9)
        assert consumer.seen == [0, 1]
        # One is enough.
        assert asked_from(peer) == [0, 2]
        await trio.sleep(2)
        assert consumer.seen == [0, 1, 2]


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_no_task_of_its_own(conn):
    """Over TCP. Over gRPC, each call has a task in the translator."""
    await append(conn, 3)
    root = trio.lowlevel.current_root_task()
    assert root is not None
    before = len(list(tasks_below(root)))
    subscriptions = [conn.subscribe("s") for _ in range(10)]
    for events in subscriptions:
        await events.__aenter__()
        assert await take(events.with_notices(), 4) == [0, 1, 2, CaughtUp()]
    assert len(list(tasks_below(root))) == before
    for events in subscriptions:
        await events.__aexit__(None, None, None)


# --- statistics


async def test_how_far_behind_it_is():
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s"), pace=5):

        def now():
            (statistics,) = conn.statistics().subscriptions
            assert statistics.stream == "s"
            return statistics.buffered_events, statistics.lag

        assert now() == (0, 0)
        await give(peer, 0, 1, last=9)
        assert now() == (0, 8)
        await give(peer, 2, 3, following=10, end=True, last=9)
        await trio.sleep(20)
        request = await confirm_now(peer, 9)
        await push(peer, request, 10, 11)
        assert now() == (2, 2)
        await trio.sleep(6)
        assert now() == (0, 0)


# --- missing and deleted streams


MISSING = StreamMissing("s")


# --- streams that are not there, or not all of them


async def test_a_stream_that_is_missing_twice():
    """The stream existed in between, so the notice is repeated."""
    first, second = Peer(), Peer()
    async with open_to_each(first, second) as conn, followed(conn.subscribe("s")) as consumer:
        await miss(first)
        await confirm_now(first, 0)
        await give(first, 0, end=True)
        first.hang_up()
        await miss(second, 0)
        await confirm_now(second, 0)
        assert consumer.seen == [MISSING, 0, CaughtUp(), Reconnected(gap_possible=False), MISSING, CaughtUp()]


async def test_soft_deleted_and_written_again_after_it_was_confirmed():
    """The pages say that it is missing, and what is pushed begins beyond all of them."""
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await miss(peer, 4)
        request = await confirm_now(peer, 4)
        await miss(peer, 4)
        assert consumer.seen == [MISSING, CaughtUp()]
        await push(peer, request, 5)
        await give(peer, following=5, last=5)
        await give(peer, 5, end=True)
        await push(peer, request, 6)
        assert consumer.seen == [MISSING, CaughtUp(), 5, 6]


async def test_hard_deleted_just_before_it_is_subscribed_to():
    peer = Peer()
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await give(peer, 0, end=True)
        request = await confirm_now(peer, 2**63 - 1)
        assert consumer.seen == [0]
        assert isinstance(consumer.error, StreamDeleted)
        assert unsubscribed(peer) == [request.correlation]
