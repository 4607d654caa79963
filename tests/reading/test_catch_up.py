"""Catch-up subscriptions to a stream: pages, the switch to live events, slow consumers and gaps."""

from functools import partial

import pytest
import trio

from tests.support.answers import page
from tests.support.following import (
    NO_GAP,
    READ,
    READ_BACK,
    READ_BACK_COMPLETED,
    READ_COMPLETED,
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
from tests.support.helpers import new_events
from tests.support.leaks import tasks_below
from tests.support.peer import ANONYMOUS
from trio_extreme import END, START, CaughtUp, Credentials, FellBehind, StreamDeleted, StreamMissing, StreamNotFound
from trio_extreme.reading.catch_up import END_TIMEOUT, GAP_TIMEOUT
from trio_extreme.reading.paging import Pager
from trio_extreme.wire import schema

FEW = ANONYMOUS.replace(buffer_events=3)


# --- pages, then live


async def test_events_between_the_last_page_and_the_confirmation_are_read(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, 1, end=True)
        await peer.confirm(4)
        assert consumer.seen == [0, 1]
        await peer.send_page(2, 3)
        await peer.send_page(4, end=True)
        assert consumer.seen == [0, 1, 2, 3, 4, CaughtUp()]
    assert peer.page_starts() == [0, 2, 4]


async def test_events_that_are_both_read_and_pushed_come_once(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, 1, end=True)
        await peer.confirm(4, then=[5, 6])
        await peer.send_page(2, 3, 4, 5)
        await peer.push(7)
        assert consumer.seen == [0, 1, 2, 3, 4, 5, CaughtUp(), 6, 7]
    # Live, it asks for no page ahead.
    assert peer.page_starts() == [0, 2]


async def test_the_read_is_retried_with_delays_until_the_confirmed_event_is_readable(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, end=True)
        await peer.confirm(2)
        await peer.send_page(1, end=True)
        # Readable events are delivered at once.
        assert consumer.seen == [0, 1]
        assert trio.current_time() == 0
        for _ in range(5):
            await peer.send_page(end=True, last=1)
        assert 0 < trio.current_time() < 0.1
        await peer.send_page(2, end=True)
        assert consumer.seen == [0, 1, 2, CaughtUp()]


async def test_it_goes_live_without_an_unreadable_event_and_fills_the_gap_later(peer):
    nothing = page((), 1, end=True, last=0)
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, end=True)
        peer.always(READ, READ_COMPLETED, nothing)
        await peer.confirm(1)
        await trio.sleep(END_TIMEOUT + 0.3)
        assert consumer.seen == [0, CaughtUp()]
        assert len(peer.page_starts()) < 25
        del peer.handlers[READ]
        await peer.push(2)
        await peer.send_page(1, 2, end=True)
        await peer.push(3)
        assert consumer.seen == [0, CaughtUp(), 1, 2, 3]
    assert peer.commands().count(SUBSCRIBE) == 1


# --- start positions


async def test_entering_sends_no_request(peer):
    async with open_to_each(peer) as conn:
        for options in ({}, {"start": 7}, {"start": START}, {"after": 6}, {"after": None}):
            async with conn.subscribe("s", **options):
                await trio.sleep(1)
    assert peer.commands() == []


async def test_the_end_is_asked_for_once(peer):
    ops = Credentials("ops", "secret")
    peer.always(READ_BACK, READ_BACK_COMPLETED, page([41], 40, last=41))
    async with open_to_each(peer) as conn:
        events = conn.subscribe("s", start=END, require_master=True, credentials=ops)
        async with followed(events):
            await peer.send_page(end=True)
            await peer.confirm(41)
    (asked, *_) = peer.requests(READ_BACK)
    assert asked.credentials == ops
    assert asked.message == schema.ReadStreamEvents(
        event_stream_id="s", from_event_number=-1, max_count=1, resolve_link_tos=False, require_master=True
    )
    assert [request.message.from_event_number for request in peer.requests(READ_BACK)] == [-1, 41]
    assert peer.commands() == [READ_BACK, READ, READ_BACK, SUBSCRIBE, UNSUBSCRIBE]
    assert peer.page_starts() == [42]


# --- options and credentials


async def test_options_and_credentials_go_with_every_request(peer):
    ops = Credentials("ops", "secret")
    async with open_to_each(peer) as conn:
        events = conn.subscribe("s", resolve_links=False, require_master=True, page_size=7, credentials=ops)
        async with followed(events):
            first = await peer.send_page(0)
            ahead = await peer.send_page(1, end=True)
            await peer.confirm(1)
    for number, asked in enumerate((first, ahead)):
        assert asked == schema.ReadStreamEvents(
            event_stream_id="s", from_event_number=number, max_count=7, resolve_link_tos=False, require_master=True
        )
    requests = {request.command: request for request in peer.log}
    assert requests[SUBSCRIBE].message == schema.SubscribeToStream(event_stream_id="s", resolve_link_tos=False)
    assert requests[READ].credentials == requests[SUBSCRIBE].credentials == ops


async def test_requests_have_the_default_options(peer):
    async with open_to_each(peer, settings=ANONYMOUS.replace(page_size=3)) as conn, followed(conn.subscribe("s")):
        asked = await peer.send_page(end=True)
        await peer.confirm(-1)
    assert (asked.max_count, asked.resolve_link_tos, asked.require_master) == (3, True, False)
    assert [request.credentials for request in peer.log if request.command == SUBSCRIBE] == [None]


# --- the next page


async def test_one_page_is_prefetched_while_the_consumer_works(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s"), pace=5) as consumer:
        await peer.send_page(0, 1)
        assert consumer.seen == [0]
        assert peer.page_starts() == [0, 2]
        await peer.send_page(2, 3, end=True)
        await trio.sleep(9)
        assert consumer.seen == [0, 1]
        # One is enough.
        assert peer.page_starts() == [0, 2]
        await trio.sleep(2)
        assert consumer.seen == [0, 1, 2]


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_a_subscription_starts_no_task(conn):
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


async def test_statistics_report_the_lag(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s"), pace=5):

        def now():
            (statistics,) = conn.statistics().subscriptions
            assert statistics.stream == "s"
            return statistics.buffered_events, statistics.lag

        assert now() == (0, 0)
        await peer.send_page(0, 1, last=9)
        assert now() == (0, 8)
        await peer.send_page(2, 3, following=10, end=True, last=9)
        await trio.sleep(20)
        await peer.confirm(9)
        await peer.push(10, 11)
        assert now() == (2, 2)
        await trio.sleep(6)
        assert now() == (0, 0)


# --- missing and deleted streams


MISSING = StreamMissing("s")


async def test_a_missing_stream_is_reported_again_if_it_existed_in_between(peer, second):
    async with open_to_each(peer, second) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_no_stream()
        await peer.confirm(0)
        await peer.send_page(0, end=True)
        peer.hang_up()
        await second.send_no_stream(0)
        await second.confirm(0)
        assert consumer.seen == [MISSING, 0, CaughtUp(), NO_GAP, MISSING, CaughtUp()]


async def test_a_hard_delete_just_before_the_confirmation_raises(peer):
    async with open_to_each(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, end=True)
        request = await peer.confirm(2**63 - 1)
        assert consumer.seen == [0]
        assert isinstance(consumer.error, StreamDeleted)
        assert peer.unsubscribed() == [request.correlation]


# --- a consumer that is slow


@pytest.mark.parametrize(
    ("settings", "data"),
    [pytest.param(FEW, b"", id="events"), pytest.param(ANONYMOUS.replace(buffer_bytes=600), bytes(130), id="bytes")],
)
async def test_an_overflow_falls_back_to_pages_and_catches_up_again(settings, data):
    async with opened("catching up", settings=settings) as subscription:
        peer = subscription.peer
        await subscription.push_each(5, 6, 7, data=data)
        assert subscription.peer.unsubscribed() == []
        await subscription.push_each(8, 9, data=data)
        # It unsubscribes at once, without waiting for the consumer.
        assert subscription.peer.unsubscribed() == [subscription.correlation]
        (held,) = subscription.conn.statistics().subscriptions
        assert held.buffered_events == 3
        assert held.buffered_bytes <= 600
        peer.serve(9, then=[10])
        assert await subscription.items(8) == [5, 6, 7, FellBehind(), 8, 9, CaughtUp(), 10]
        assert peer.page_starts() == [5, 8]


async def test_an_overflow_before_it_is_live_is_not_reported(peer):
    async with open_to_each(peer, settings=FEW) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, end=True)
        request = await peer.confirm(2, then=[3, 4])
        await peer.push(5, 6)
        assert peer.unsubscribed() == [request.correlation]
        await peer.send_page(1, 2)
        assert peer.page_starts() == [0, 1, 3]
        await peer.send_page(3, 4, 5, 6, end=True)
        await peer.confirm(6)
        await peer.push(7)
        assert consumer.seen == [0, 1, 2, 3, 4, 5, 6, CaughtUp(), 7]


@pytest.mark.parametrize("last", [0, 1])
async def test_an_overflow_with_the_confirmation_unsubscribes_at_once(last, peer):
    async with open_to_each(peer, settings=FEW) as conn, followed(conn.subscribe("s")) as consumer:
        await peer.send_page(0, end=True)
        request = await peer.confirm(last, then=[2, 3, 4, 5])
        assert peer.unsubscribed() == [request.correlation]
        await peer.send_page(1, 2, 3, 4, 5, end=last == 0)
        if last:
            await peer.send_page(end=True, last=5)
        await peer.confirm(5)
        assert consumer.seen == [0, 1, 2, 3, 4, 5, CaughtUp()]


# --- duplicates and gaps


async def test_pushed_duplicates_are_skipped():
    async with opened("catching up") as subscription:
        await subscription.push(3, 4, 5, 6)
        await subscription.push(5, 6, 7)
        assert await subscription.numbers(3) == [5, 6, 7]
        await assert_silent(subscription.events, 5)


async def test_a_gap_is_filled_from_pages_without_unsubscribing():
    async with opened("catching up") as subscription:
        peer = subscription.peer
        del peer.handlers[READ]
        await subscription.push(5, 8)
        await subscription.push(9)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(peer.send_page, 6, 7, 8, end=True))
            assert await subscription.items(4) == [5, 6, 7, 8]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(peer.send_page, 9, 10, end=True))
            assert await subscription.items(2) == [9, 10]
        await subscription.push(10, 11)
        assert await subscription.items(1) == [11]
        assert subscription.peer.unsubscribed() == []
        assert peer.commands().count(SUBSCRIBE) == 1


async def test_an_unreadable_gap_is_skipped_with_a_warning_after_a_while(caplog):
    async with opened("catching up") as subscription:
        await subscription.push(5, 8, 9)
        assert await subscription.items(1) == [5]
        began = trio.current_time()
        assert await subscription.items(2) == [8, 9]
        assert GAP_TIMEOUT <= trio.current_time() - began < GAP_TIMEOUT + 1
        [record] = caplog.records
        assert record.message.startswith("stream 's': events may have been skipped before 8")
        await subscription.push(10)
        assert await subscription.items(1) == [10]


async def test_events_behind_a_gap_do_not_hide_those_of_a_restored_server(caplog):
    original, restored = StreamServer().serve(4), StreamServer().serve(6)
    async with open_to_each(original, restored) as conn, followed(conn.subscribe("s", after=3)) as consumer:
        await trio.sleep(1)
        await original.push(8, 9)
        await trio.sleep(1)
        await original.disconnect()
        await trio.sleep(2 * GAP_TIMEOUT)
        assert consumer.numbers == [4, 5, 6]
        await restored.push(7, 8, 9, 10)
        assert consumer.numbers == [4, 5, 6, 7, 8, 9, 10]
    assert "may have been skipped" not in caplog.text


async def test_a_gap_in_a_deleted_stream_is_skipped():
    async def answer_every_read(peer):
        while True:
            await peer.send_no_stream(9)

    async with opened("catching up") as subscription:
        peer = subscription.peer
        del peer.handlers[READ]
        await subscription.push(8, 9)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer_every_read, peer)
            assert await subscription.items(3) == [StreamMissing("s"), 8, 9]
            nursery.cancel_scope.cancel()
        assert GAP_TIMEOUT <= trio.current_time() - began < GAP_TIMEOUT + 1
        await subscription.push(10)
        assert await subscription.items(1) == [10]


@pytest.mark.parametrize("version", ["4.1.1", "23.10"])
async def test_a_recreated_stream_that_still_reads_as_missing_is_delivered(conn, monkeypatch):
    async def fetch(pager, *args, fetch=Pager.fetch):
        page = await fetch(pager, *args)
        if trio.current_time() < visible_at:
            raise StreamNotFound("cart")
        return page

    await conn.append("cart", new_events(1))
    await conn.delete_stream("cart", expected=0)
    await conn.append("cart", new_events(3))
    visible_at = trio.current_time() + 0.02
    monkeypatch.setattr(Pager, "fetch", fetch)
    with trio.fail_after(1):
        async with conn.subscribe("cart") as events:
            assert [(await anext(events)).number for _ in range(3)] == [1, 2, 3]
