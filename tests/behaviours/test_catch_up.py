"""Catch-up subscriptions: stored events, then new ones, on every kind of stream."""

from functools import partial

import pytest
import trio

from tests.behaviours.consuming import (
    assert_server_pushes_nothing,
    assert_silent,
    connected,
    next_item,
    next_number_in,
    read_numbers,
    take,
    take_items,
    take_items_until,
    take_slowly,
    take_until_caught_up,
    take_user_streams,
    write_singly,
)
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.peer import Call
from tests.support.server import promptly, unique
from trio_extreme import (
    ANY,
    END,
    AccessDenied,
    AheadOfServer,
    CaughtUp,
    CheckpointBeyondEnd,
    DropReason,
    InvalidArgument,
    NewEvent,
    StreamDeleted,
    StreamMissing,
    SubscriptionDropped,
)
from trio_extreme.grpc.channel import WINDOW

# --- on every kind of stream


@pytest.mark.parametrize(("stored", "page_size"), [(3, 2), (101, None)])
@pytest.mark.server
async def test_stored_events_come_before_live_ones(conn, stored, page_size):
    await conn.append(unique("people"), new_events(stored))
    async with conn.subscribe(unique("people"), page_size=page_size) as events:
        assert await take_items(events, stored + 1) == [*range(stored), CaughtUp()]
        await write_singly(conn, 100)
        assert await take_items(events, 100) == list(range(stored, stored + 100))
        assert await read_numbers(conn) == list(range(stored + 100))
        await assert_silent(events)


@pytest.mark.server
async def test_a_missing_stream_is_reported_and_followed(conn):
    async with conn.subscribe(unique("people"), page_size=20) as events:
        with promptly():
            assert await take_items(events, 2) == [StreamMissing(unique("people")), CaughtUp()]
        await conn.append(unique("people"), new_events(100))
        assert await take_items(events, 100) == list(range(100))
        await assert_silent(events)


@pytest.mark.parametrize("page_size", [1, 2, None])
@pytest.mark.server
async def test_a_soft_deleted_stream_yields_only_new_events(conn, page_size, soft_deleted):
    async with conn.subscribe(unique("people"), page_size=page_size) as events:
        assert await take_items(events, 2) == [StreamMissing(unique("people")), CaughtUp()]
        await assert_silent(events)
        await conn.append(unique("people"), new_events(100))
        assert await take_items(events, 100) == list(range(3, 103))
        await assert_silent(events)


@pytest.mark.server
async def test_a_recreated_stream_starts_after_the_deletion(conn, soft_deleted):
    await conn.append(unique("people"), new_events(3))
    async with conn.subscribe(unique("people"), page_size=3) as events:
        assert await take_items(events, 4) == [3, 4, 5, CaughtUp()]
        await conn.append(unique("people"), new_events(100))
        assert await take_items(events, 100) == list(range(6, 106))


@pytest.mark.parametrize("page_size", [1, None])
@pytest.mark.server
async def test_a_hard_deleted_stream_raises(conn, page_size, hard_deleted):
    async with conn.subscribe(unique("people"), page_size=page_size) as events:
        for _ in range(2):
            with pytest.raises(StreamDeleted), promptly():
                await anext(events)
    assert_nothing_left(conn)


@pytest.mark.server
async def test_events_of_two_writers_stay_in_order(conn, node, three_events):
    async with connected(node) as other, conn.subscribe(unique("people"), page_size=2) as events:
        assert await take_items(events, 4) == [0, 1, 2, CaughtUp()]
        for writer in (conn, other) * 4:
            await writer.append(unique("people"), new_events(3))
        assert await take_items(events, 24) == list(range(3, 27))


async def test_access_denied_is_raised_by_iterating(node):
    async with connected(node, username="", password="") as conn, conn.subscribe_all() as events:
        with pytest.raises(AccessDenied):
            await next_item(events)


# --- while events are written


@pytest.mark.parametrize("pause", [0, 0.001])
@pytest.mark.parametrize("head_start", [0, pytest.param(0.1, marks=pytest.mark.long)])
@pytest.mark.slow
@pytest.mark.server
async def test_concurrent_appends_arrive_in_order(pause, head_start, conn):
    await conn.append(unique("people"), new_events(200))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(write_singly, conn, 200, pause=pause))
        await trio.sleep(head_start)
        async with conn.subscribe(unique("people"), page_size=2) as events:
            received = await take_items(events, 401)
            assert [number for number in received if number != CaughtUp()] == list(range(400))
            await assert_silent(events)


async def test_continuous_appends_while_going_live_are_not_lost(conn, node, three_events):
    """Each answer takes ten milliseconds, and there is an event in each of them."""
    async with trio.open_nursery() as nursery, conn.subscribe("people") as events:
        with node.faults.delay(0.01):
            nursery.start_soon(write_without_waiting, conn, 150)
            assert await take(events, 153) == list(range(153))


async def write_without_waiting(conn, count):
    async with trio.open_nursery() as nursery:
        for event in new_events(count):
            nursery.start_soon(conn.append, unique("people"), event)
            await trio.sleep(0.001)


@pytest.mark.slow
async def test_an_append_at_any_moment_of_going_live_is_not_lost(conn, node):
    """While a page is read, while it subscribes, while it reads again, and live: each takes ten milliseconds."""
    await conn.append("people", new_events(1))
    for number in range(1, 41):
        end = await conn.head()
        with node.faults.delay(0.01):
            async with (
                conn.subscribe("people", after=number - 1) as events,
                conn.subscribe_all(after=end) as log,
                trio.open_nursery() as nursery,
            ):
                received = [Call(nursery, next_number_in, each, "people") for each in (events, log)]
                await trio.sleep(number / 1000)
                await conn.append("people", new_events(1))
                assert [await call.value() for call in received] == [number, number]


# --- at the consumer's pace


async def test_a_slow_first_event_loses_nothing(conn, three_events):
    async with conn.subscribe("people", page_size=2) as events:
        assert await take_slowly(events, 1, 5.001) == [0]
        assert await take_items(events, 3) == [1, 2, CaughtUp()]
        await conn.append("people", new_events(100))
        assert await take_items(events, 100) == list(range(3, 103))


@pytest.mark.slow
async def test_pages_come_at_the_consumers_pace(node, conn):
    """One page is worked on and one is ahead: no more. Over gRPC, two windows of HTTP/2 can follow them."""
    windows = 2 * WINDOW if node.settings.grpc else 0
    await conn.append("people", [NewEvent("happened", bytes(windows // 400)) for _ in range(1000)])
    before = conn.statistics().bytes_received
    assert await read_numbers(conn, start=900) == list(range(900, 1000))
    event_size = (conn.statistics().bytes_received - before) / 100
    heartbeats = 1000
    async with conn.subscribe("people", page_size=100) as events:
        before = conn.statistics().bytes_received
        for number in range(1000):
            assert await take_slowly(events, 1, 0.01) == [number]
            now = conn.statistics()
            assert now.bytes_received - before - heartbeats - windows <= (number + 200) * event_size
            assert (now.in_flight, now.subscriptions[0].buffered_events) == (0, 0)
        assert await take_items(events, 1) == [CaughtUp()]


# --- start positions


@pytest.mark.parametrize("hard", [False, True])
@pytest.mark.server
async def test_a_deletion_between_two_pages_is_reported(hard, conn):
    await conn.append(unique("people"), new_events(10))
    async with conn.subscribe(unique("people"), page_size=2) as events:
        assert await take(events, 1) == [0]
        await conn.delete_stream(unique("people"), expected=ANY, hard=hard)
        # Some more are on their way already.
        if hard:
            with pytest.raises(StreamDeleted):
                await take(events, 10)
        else:
            *_, missing, caught_up = await take_items_until(events, CaughtUp())
            assert (missing, caught_up) == (StreamMissing(unique("people")), CaughtUp())
            await conn.append(unique("people"), new_events(2))
            assert await take_items(events, 2) == [10, 11]


@pytest.mark.server
async def test_a_hard_delete_while_live_raises(conn):
    await conn.append(unique("people"), new_events(2))
    async with conn.subscribe(unique("people")) as events:
        assert await take_until_caught_up(events) == [0, 1]
        await conn.delete_stream(unique("people"), expected=ANY, hard=True)
        with pytest.raises(StreamDeleted), promptly():
            await anext(events)
    assert_nothing_left(conn)
    await conn.ping()


async def test_a_hard_delete_does_not_end_a_subscription_to_all(conn):
    await conn.append("places", new_events(1))
    await conn.append("trees", new_events(1))
    await conn.delete_stream("places", expected=ANY, hard=True)
    async with conn.subscribe_all(page_size=1) as events:
        # Found while reading, and pushed.
        assert await take_user_streams(events, 3) == ["places", "trees", "places"]
        await take_until_caught_up(events)
        await conn.delete_stream("trees", expected=ANY, hard=True)
        assert await take_user_streams(events, 1) == ["trees"]
        await conn.append("people", new_events(1))
        assert await take_user_streams(events, 1) == ["people"]


@pytest.mark.server
async def test_start_is_inclusive_and_after_is_not(conn):
    await conn.append(unique("people"), new_events(5))
    for options, numbers in ({"start": 3}, [3, 4]), ({"after": 3}, [4]), ({"after": None}, [0, 1, 2, 3, 4]):
        async with conn.subscribe(unique("people"), **options) as events:
            assert await take_until_caught_up(events) == numbers
    with pytest.raises(InvalidArgument, match="after"):
        conn.subscribe(unique("people"), start=3, after=3)


async def test_start_is_inclusive_and_after_is_not_in_the_log(conn):
    await conn.append("people", new_events(5))
    log = [event async for event in conn.read_all()]
    for index in (0, 2, len(log) - 2):
        position = log[index].checkpoint
        async with conn.subscribe_all(start=position) as events:
            assert await next_item(events) == log[index]
            assert await next_item(events) == log[index + 1]
        async with conn.subscribe_all(after=position) as events:
            assert await next_item(events) == log[index + 1]


@pytest.mark.server
async def test_resuming_after_each_checkpoint_yields_each_event_once(conn):
    """This imitates a program that is restarted after each event."""
    await conn.append(unique("people"), new_events(5))
    checkpoint, numbers = None, []
    for _ in range(5):
        async with conn.subscribe(unique("people"), after=checkpoint, page_size=2) as events:
            event = await next_item(events)
            numbers.append(event.number)
            checkpoint = event.checkpoint
    assert numbers == [0, 1, 2, 3, 4]
    async with conn.subscribe(unique("people"), after=checkpoint) as events:
        assert await take_until_caught_up(events) == []


@pytest.mark.parametrize(
    "arguments",
    [{"start": -1}, {"start": 2**63}, {"after": -1}, {"page_size": 0}, {"page_size": 4097}, {"on_ahead": "hope"}],
)
@pytest.mark.server
async def test_invalid_arguments_send_nothing(arguments, conn):
    before = conn.statistics().frames_sent
    with pytest.raises(InvalidArgument, match=next(iter(arguments))):
        conn.subscribe(unique("people"), **arguments)
    assert conn.statistics().frames_sent == before


@pytest.mark.server
async def test_a_start_past_the_end_is_reported_and_waits(conn, three_events):
    async with conn.subscribe(unique("people"), start=10) as events:
        assert await take_items(events, 2) == [AheadOfServer(9, 2), CaughtUp()]
        await conn.append(unique("people"), new_events(7))
        await assert_silent(events)
        await conn.append(unique("people"), new_events(2))
        assert await take_items(events, 2) == [10, 11]


@pytest.mark.server
async def test_a_checkpoint_past_the_end_can_raise(conn, three_events):
    async with conn.subscribe(unique("people"), after=9, on_ahead="raise") as events:
        with pytest.raises(CheckpointBeyondEnd) as info:
            await next_item(events)
    assert (info.value.ours, info.value.servers_last) == (9, 2)


@pytest.mark.server
async def test_the_end_of_a_missing_stream_is_before_its_first_event(conn):
    async with conn.subscribe(unique("people"), start=END) as events:
        assert await take_items(events, 2) == [StreamMissing(unique("people")), CaughtUp()]
        await assert_silent(events, 60)
        await conn.append(unique("people"), new_events(2))
        assert await take_items(events, 2) == [0, 1]


@pytest.mark.server
async def test_the_end_is_fixed_on_entering(conn):
    await conn.append(unique("people"), new_events(2))
    async with conn.subscribe(unique("people"), start=END) as events:
        await conn.append(unique("people"), new_events(2))
        assert await take_until_caught_up(events) == [2, 3]


# --- leaving


@pytest.mark.server
async def test_leaving_while_catching_up_unsubscribes(conn):
    await conn.append(unique("people"), new_events(10))
    for taken in range(11):
        async with conn.subscribe(unique("people"), page_size=2) as events:
            assert await take(events, taken) == list(range(taken))
        assert_nothing_left(conn)
    await assert_server_pushes_nothing(conn)


async def test_cancelling_at_any_moment_unsubscribes(conn, node):
    """While pages are read, while it subscribes, while it is live: each answer takes a tenth of a second."""
    await conn.append("people", new_events(4))
    for hundredths in range(1, 100, 3):
        with node.faults.delay(0.1), trio.move_on_after(hundredths / 100) as scope:
            async with conn.subscribe("people", page_size=2) as events:
                assert await take_until_caught_up(events) == [0, 1, 2, 3]
                await trio.sleep_forever()
        assert scope.cancelled_caught
        assert_nothing_left(conn)
    await assert_server_pushes_nothing(conn)


@pytest.mark.server
async def test_an_error_in_the_consumer_unsubscribes(conn, three_events):
    with pytest.raises(ZeroDivisionError):
        await fail_when_caught_up(conn)
    assert_nothing_left(conn)
    await assert_server_pushes_nothing(conn)


async def fail_when_caught_up(conn):
    async with conn.subscribe(unique("people")) as events:
        assert await take_until_caught_up(events) == [0, 1, 2]
        raise ZeroDivisionError


@pytest.mark.server
async def test_leaving_releases_everything_at_once(conn, three_events):
    """No other task has to run for that."""
    async with conn.subscribe(unique("people")) as events:
        await take_until_caught_up(events)
        await conn.append(unique("people"), new_events(100))
    assert_nothing_left(conn)
    with pytest.raises(SubscriptionDropped) as info:
        await next_item(events)
    assert info.value.reason is DropReason.LEFT


@pytest.mark.server
async def test_events_that_are_truncated_before_they_are_read_are_skipped_without_a_notice(conn):
    await conn.append(unique("people"), new_events(10))
    async with conn.subscribe(unique("people"), page_size=1) as events:
        assert await take(events, 1) == [0]
        await conn.update_metadata(unique("people"), truncate_before=9)
        # One more may be on its way already.
        assert await take_items_until(events, CaughtUp()) in ([9, CaughtUp()], [1, 9, CaughtUp()])
