"""Persistent subscriptions."""

import json
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import assert_silent, connected, next_item, read_numbers, take, take_items
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.server import is_real, unique
from trio_extreme import (
    ANY,
    END,
    START,
    ConsumerStrategy,
    GroupExists,
    GroupNotFound,
    NakAction,
    NewEvent,
    PersistentSettings,
    Reconnected,
    StreamDeleted,
    TooManyConsumers,
    open_admin,
)
from trio_extreme.embedded import open_node

#: The settings of Extreme's own tests, with a longer timeout: a busy server can answer a second late.
SETTINGS = PersistentSettings(
    start_from=START,
    message_timeout=5.0,
    max_retry_count=10,
    checkpoint_after_time=1.0,
    checkpoint_min_count=1,
    checkpoint_max_count=500,
    subscriber_max_count=1,
)


def stream_of_group(kind, stream="people"):
    return f"$persistentsubscription-{unique(stream)}::group-{kind}"


async def create(conn, count=0, stream="people", **changes):
    """Create a group on a stream with this many events."""
    await conn.create_persistent(unique(stream), "group", SETTINGS.replace(**changes))
    await conn.append(unique(stream), new_events(count))


def consume(conn, in_flight=10, stream="people", **options):
    return conn.subscribe_persistent(unique(stream), "group", in_flight=in_flight, **options)


@asynccontextmanager
async def take_over(conn):
    """Join after the only consumer has left. A server in another process may see the join first, so retry there."""
    async with AsyncExitStack() as stack:
        with trio.fail_after(10):
            while True:
                try:
                    events = await stack.enter_async_context(consume(conn))
                    break
                except TooManyConsumers:
                    if not is_real():
                        raise
                await trio.sleep(0.05)
        yield events


async def assert_all_are_settled(conn):
    """The next consumer would get an unacked event at once. On a server, `assert_silent` ends before its timeout."""
    async with take_over(conn) as events:
        await assert_silent(events)


# --- consuming


@pytest.mark.server
async def test_in_flight_events_arrive_without_an_ack(conn):
    await create(conn, 5, message_timeout=30.0)
    async with consume(conn, 5) as events:
        assert await take(events, 5) == [0, 1, 2, 3, 4]
        await assert_silent(events)


@pytest.mark.parametrize("by_id", [False, True])
@pytest.mark.parametrize(("stored", "in_flight"), [(5, 1), (0, 10)])
@pytest.mark.server
async def test_stored_and_new_events_arrive_once_if_acked(conn, stored, in_flight, by_id):
    await create(conn, stored)
    async with consume(conn, in_flight) as events:
        await conn.append(unique("people"), new_events(5 - stored))
        for number in range(5):
            event = await next_item(events)
            assert event.number == number
            await events.ack(event.ack_id if by_id else event)
        await assert_silent(events)
    await assert_all_are_settled(conn)


@pytest.mark.parametrize("by_id", [False, True])
@pytest.mark.parametrize("version", ["5.0", "26.1"])
async def test_acked_events_arrive_once_from_a_server_that_is_a_second_late(node, conn, by_id):
    await create(conn)
    async with consume(conn) as events:
        node.faults.delay(1.2)
        await conn.append("people", new_events(5))
        for _ in range(5):
            event = await next_item(events)
            await events.ack(event.ack_id if by_id else event)
        await assert_silent(events)


@pytest.mark.server
async def test_the_next_consumer_gets_only_unacked_events(conn):
    await create(conn, 4)
    async with consume(conn, 1) as events:
        for _ in range(2):
            await events.ack(await next_item(events))
        assert await take(events, 1) == [2]
    async with take_over(conn) as events:
        assert await take(events, 2) == [2, 3]
        await assert_nothing_but(events, [2, 3])


async def assert_nothing_but(events, numbers):
    """Check that only these events are redelivered for a while."""
    with trio.move_on_after(SETTINGS.message_timeout + 2):
        async for event in events:
            assert event.number in numbers


@pytest.mark.parametrize(
    ("version", "counts"), [("3.9.4", (None, None)), ("4.1.1", (0, 1)), ("22.10", (None, 1)), ("26.1", (0, 1))]
)
async def test_a_nacked_event_is_redelivered_with_its_retry_count(conn, counts):
    await create(conn, 2)
    async with consume(conn, 1) as events:
        event = await next_item(events)
        await events.nak(event, message="not now")
        again = await next_item(events)
        assert (again, again.number) == (event, 0)
        assert (event.retry_count, again.retry_count) == counts


@pytest.mark.server
async def test_a_parked_event_is_not_redelivered(conn):
    await create(conn, 3)
    async with consume(conn, 1) as events:
        await events.nak(await next_item(events), action=NakAction.PARK, message="no good")
        event = await next_item(events)
        assert event.number == 1
        await events.ack(event)
        assert await take(events, 1) == [2]
        await assert_nothing_but(events, [2])
    (kept,) = [event async for event in conn.read_stream(stream_of_group("parked"))]
    assert (kept.stream, kept.number) == (unique("people"), 0)
    assert json.loads(kept.link.metadata)["reason"] == "Client explicitly NAK'ed message.\nno good"


@pytest.mark.server
async def test_acks_work_within_the_loop(conn):
    await create(conn, 5)
    seen = []
    async with consume(conn, 2) as events:
        async for event in events:
            seen.append(event.number)
            await events.ack(event)
            if event.number == 4:
                break
    assert seen == [0, 1, 2, 3, 4]


@pytest.mark.server
async def test_an_event_is_redelivered_until_it_is_acked(conn):
    await create(conn, 3)
    seen = []
    async with consume(conn, 1) as events:
        for attempt in range(9):
            event = await next_item(events)
            seen.append(event.number)
            await (events.ack(event) if attempt % 3 == 2 else events.nak(event))
    assert seen == [0, 0, 0, 1, 1, 1, 2, 2, 2]


async def test_an_unacked_event_is_redelivered_after_the_timeout(conn):
    await create(conn, 1, message_timeout=2.0)
    async with consume(conn) as events:
        start = trio.current_time()
        assert await take(events, 2) == [0, 0]
        assert 2 <= trio.current_time() - start <= 3
        assert await conn.last_number(stream_of_group("checkpoint")) is None


@pytest.mark.server
async def test_the_retry_limit_parks_but_skip_does_not(conn):
    await create(conn, 3, max_retry_count=2)
    async with consume(conn, 1) as events:
        for _ in range(3):
            event = await next_item(events)
            assert event.number == 0
            await events.nak(event)
        await events.nak(await next_item(events), action=NakAction.SKIP)
        event = await next_item(events)
        assert event.number == 2
        await events.ack(event)
        await assert_silent(events)
    await assert_all_are_settled(conn)
    assert await read_numbers(conn, stream_of_group("parked")) == [0]


@pytest.mark.server
async def test_acks_of_two_groups_are_not_mixed_up(conn):
    for stream in (unique("people"), unique("places")):
        await create(conn, 300, stream, message_timeout=30.0)

    async def ack_all(stream):
        async with consume(conn, 7, stream) as events:
            for number in range(300):
                event = await next_item(events)
                assert (event.stream, event.number) == (stream, number)
                await events.ack(event)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ack_all, unique("people"))
        nursery.start_soon(ack_all, unique("places"))
    await trio.sleep(3)
    for stream in (unique("people"), unique("places")):
        checkpoint = await conn.read_event(stream_of_group("checkpoint", stream), END)
        # From 23 on it is a text.
        assert checkpoint.data.strip(b'"') == b"299"


# --- coming and going


async def test_a_disconnected_consumer_does_not_count_towards_the_limit(node, conn):
    await create(conn, 3)
    async with consume(conn, 1) as events:
        await events.ack(await next_item(events))
        assert await take(events, 1) == [1]
        node.faults.kill_connections()
        received = await take_items(events, 2)
        assert received == [Reconnected(gap_possible=False), 1]
    async with consume(conn) as events:
        assert await take(events, 2) == [1, 2]


@pytest.mark.server
async def test_a_consumer_that_left_does_not_count_towards_the_limit(conn):
    await create(conn, 3)
    for _ in range(5):
        async with take_over(conn) as events:
            assert await take(events, 3) == [0, 1, 2]
            with pytest.raises(TooManyConsumers):
                await consume(conn).__aenter__()


async def test_a_handler_that_fails_leaves_no_consumer_behind(conn):
    await create(conn, 1, subscriber_max_count=2, max_retry_count=100)

    async def handle(*, on_error):
        async with consume(conn, on_error=on_error) as events:
            event = await next_item(events)
            raise RuntimeError(f"no good: {event.number}")

    for _ in range(5):
        with pytest.raises(RuntimeError):
            await handle(on_error=None)
    with pytest.raises(RuntimeError):
        await handle(on_error=NakAction.PARK)
    assert_nothing_left(conn)
    assert await read_numbers(conn, stream_of_group("parked")) == [0]


async def test_a_reconnect_redelivers_events_and_ignores_old_acks(node, conn):
    await create(conn, 4)
    async with consume(conn, 2) as events:
        first = await next_item(events)
        node.faults.restart(down=1.0)
        await trio.sleep(0.1)
        # Nothing is left of events that were not taken.
        assert await take_items(events, 1) == [Reconnected(gap_possible=False)]
        again = [await next_item(events) for _ in range(2)]
        assert [event.number for event in again] == [0, 1]
        # It belongs to the connection that was lost.
        await events.ack(first)
        assert events.statistics().ignored_acks == 1
        await events.ack(*again)
        assert await take(events, 2) == [2, 3]


@pytest.mark.server
async def test_an_update_connects_again_and_a_deletion_does_not(conn):
    await create(conn, 3, resolve_link_tos=False)
    async with consume(conn) as events:
        assert await take(events, 3) == [0, 1, 2]
        await conn.update_persistent(unique("people"), "group", SETTINGS.replace(max_retry_count=1))
        assert await take_items(events, 2, reconnects=True) == [Reconnected(gap_possible=False), 0]
        await conn.delete_persistent(unique("people"), "group")
        with pytest.raises(GroupNotFound):
            [event async for event in events]
    assert_nothing_left(conn)


@pytest.mark.server
async def test_entering_a_missing_or_full_group_raises(node, conn):
    with pytest.raises(GroupNotFound):
        await consume(conn).__aenter__()
    await create(conn, 1)
    async with connected(node) as other, consume(other):
        with pytest.raises(TooManyConsumers):
            await consume(conn).__aenter__()
    async with take_over(conn) as events:
        assert await take(events, 1) == [0]
    assert_nothing_left(conn)


@pytest.mark.server
async def test_a_hard_delete_ends_the_consumers(conn):
    await create(conn, 1)
    async with consume(conn) as events:
        await events.ack(await next_item(events))
        await conn.delete_stream(unique("people"), expected=ANY, hard=True)
        with pytest.raises(StreamDeleted):
            await next_item(events)
    with pytest.raises(StreamDeleted):
        await consume(conn).__aenter__()


# --- groups


@pytest.mark.server
async def test_a_group_is_created_once_and_deleted_once(conn):
    await create(conn)
    with pytest.raises(GroupExists, match="has a group 'group' already: "):
        await create(conn)
    assert not await conn.ensure_persistent(unique("people"), "group", SETTINGS, update=True)
    await conn.delete_persistent(unique("people"), "group")
    with pytest.raises(GroupNotFound, match="has no group 'group': "):
        await conn.delete_persistent(unique("people"), "group")
    assert await conn.ensure_persistent(unique("people"), "group")


async def test_a_poison_event_is_retried_parked_and_replayed(node, conn):
    await create(conn, max_retry_count=3)
    await conn.append("people", [NewEvent("Bad"), NewEvent("Good")])
    retries = []
    async with consume(conn, 1) as events:
        async for event in events:
            if event.type == "Good":
                await events.ack(event)
                break
            retries.append(event.retry_count)
            await events.nak(event, message="poison")
    # 3.9 never reports it, and from 22.6 on servers leave out zeros.
    assert retries[1:] == ([None] * 3 if node.version == "3.9.4" else [1, 2, 3])
    assert not retries[0]
    assert await read_numbers(conn, stream_of_group("parked")) == [0]
    # Over gRPC, the first consumer stays for a moment after its last ack, and would get the replayed event.
    await trio.sleep(0.1)
    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.replay_parked("people", "group")
    async with consume(conn) as events:
        event = await next_item(events)
        assert (event.number, event.type, event.retry_count or 0) == (0, "Bad", 0)
        await events.ack(event)
        await assert_silent(events)
    assert await read_numbers(conn, stream_of_group("parked")) == []


@pytest.mark.server
async def test_checkpoint_after_time_zero_disables_timed_checkpoints(conn, version):
    """3.9 takes it literally, and writes a checkpoint at once."""
    await create(conn, 3, checkpoint_after_time=0.0, checkpoint_min_count=1)
    async with consume(conn) as events:
        await events.ack(*[await next_item(events) for _ in range(3)])
        await trio.sleep(10)
    is_written = await conn.last_number(stream_of_group("checkpoint")) is not None
    assert is_written == version.startswith("3.")


# --- categories


@pytest.fixture
async def category_conn(autojump_clock):
    """A connection to a node that has a group on the category "people"."""
    async with open_node(port=None, projections=True) as node, connected(node) as conn:
        await create(conn, stream="$ce-people", resolve_link_tos=True)
        yield conn


async def test_a_category_is_acked_by_the_ids_of_its_links(category_conn):
    async with consume(category_conn, 1, "$ce-people") as events:
        for number in range(3):
            await category_conn.append(f"people-{number}", new_events(1))
        for number in range(3):
            event = await next_item(events)
            assert (event.stream, event.number, event.checkpoint) == (f"people-{number}", 0, number)
            assert event.ack_id == event.link.id != event.id
            await events.ack(event.ack_id if number == 1 else event)
        await assert_silent(events)


async def test_a_nacked_link_is_redelivered(category_conn):
    seen = []
    async with consume(category_conn, 1, "$ce-people") as events:
        for number in range(2):
            await category_conn.append(f"people-{number}", new_events(1))
        for attempt in range(4):
            event = await next_item(events)
            seen.append(event.checkpoint)
            await (events.ack(event) if attempt % 2 else events.nak(event))
    assert seen == [0, 0, 1, 1]


@pytest.mark.parametrize("strategy", ["RoundRobin", "DispatchToSingle", "Pinned", "PinnedByCorrelation"])
@pytest.mark.parametrize("version", ["20.10"])
async def test_every_strategy_hands_out_everything(conn, strategy):
    await create(conn, named_consumer_strategy=ConsumerStrategy(strategy), subscriber_max_count=0, message_timeout=30.0)
    seen = [set(), set()]

    async def work(mine):
        async with consume(conn, 3) as events:
            async for event in events:
                mine.add(event.number)
                await events.ack(event)

    with trio.move_on_after(10):
        async with trio.open_nursery() as nursery:
            for mine in seen:
                nursery.start_soon(work, mine)
            await trio.testing.wait_all_tasks_blocked()
            await conn.append("people", new_events(40))
    assert sorted([*seen[0], *seen[1]]) == list(range(40))
    shares = sorted(len(mine) for mine in seen)
    assert shares[0] == 0 if strategy.startswith("Pinned") else shares[0] > 0


@pytest.mark.parametrize("version", ["4.1.1", "5.0"])
async def test_a_link_to_a_stream_with_an_at_sign_is_unresolved(conn):
    """Groups do not resolve such links, although the event exists."""
    await create(conn, resolve_link_tos=True)
    await conn.append("jane@example.com", new_events(1))
    async with consume(conn) as events:
        await conn.append("people", NewEvent.link(await conn.read_event("jane@example.com", 0)))
        event = await next_item(events)
    assert (event.resolved, event.data) == (False, b"0@jane@example.com")


@pytest.mark.parametrize(("version", "is_new"), [("4.1.1", False), ("20.10", True), ("26.1", True)])
async def test_such_a_link_is_resolved_if_it_is_stored_or_the_server_is_newer(conn, is_new):
    await conn.append("jane@example.com", new_events(1))
    link = NewEvent.link(await conn.read_event("jane@example.com", 0))
    if not is_new:
        await conn.append("people", link)
    await create(conn, resolve_link_tos=True)
    async with consume(conn) as events:
        if is_new:
            await conn.append("people", link)
        event = await next_item(events)
    assert (event.resolved, event.stream) == (True, "jane@example.com")


async def test_a_lost_answer_can_refuse_a_change_that_was_made(conn, node):
    """The client cannot tell it from a request that a starting server has ignored."""
    node.faults.drop_reply()
    with pytest.raises(GroupExists):
        await conn.create_persistent("people", "group", SETTINGS)
    node.faults.drop_reply()
    with pytest.raises(GroupNotFound):
        await conn.delete_persistent("people", "group")
    node.faults.drop_reply()
    await conn.ensure_persistent("people", "group", SETTINGS)
    assert not await conn.ensure_persistent("people", "group")
