"""Loops that wait under a short timeout make progress, and `cancel()` ends a loop from another task."""

from contextlib import aclosing
from operator import methodcaller

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.behaviours.consuming import assert_server_pushes_nothing, connected, next_item, take
from tests.support.helpers import assert_nothing_left, new_events
from trio_extreme import (
    START,
    CheckpointBeyondEnd,
    Filter,
    NewEvent,
    PersistentEvent,
    PersistentSettings,
    Position,
    TooManyConsumers,
)

pytestmark = pytest.mark.versions("4.1.1", "26.1", pytest.param("22.10", marks=pytest.mark.long))

POLL = 0.05
OURS = Filter.by_stream("people")

SUBSCRIPTIONS = {
    "stream": lambda conn: conn.subscribe("people"),
    "log": lambda conn: conn.subscribe_all(),
    "filtered": lambda conn: conn.subscribe_all(filter=OURS),
    "live": lambda conn: conn.subscribe_live("people"),
    "group": lambda conn: conn.subscribe_persistent("people", "group"),
}
READERS = {
    "stream": lambda conn: conn.read_stream("people", page_size=2),
    "log": lambda conn: conn.read_all(page_size=2),
    "filtered": lambda conn: conn.read_all(filter=OURS, page_size=2),
}


@pytest.fixture
async def group(conn):
    await conn.create_persistent("people", "group", PersistentSettings(start_from=START, subscriber_max_count=1))


async def poll(events, count, seconds=POLL):
    """Return the numbers of the next events of "people", waiting only briefly each time."""
    numbers = []
    with trio.fail_after(30):  # noqa: ASYNC912 - it waits if there are too few
        while len(numbers) < count:
            with trio.move_on_after(seconds):
                event = await anext(events)
                numbers += [event.number] if event.stream == "people" else []
                if isinstance(event, PersistentEvent):
                    await events.ack(event)
    return numbers


@pytest.mark.parametrize("kind", SUBSCRIPTIONS)
async def test_a_polled_subscription_works_on_a_slow_network(node, conn, group, kind):
    async with SUBSCRIPTIONS[kind](conn) as events:
        await conn.append("people", new_events(3))
        node.faults.delay(4 * POLL)
        assert await poll(events, 3) == [0, 1, 2]
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await poll(events, 1)
        await conn.append("people", new_events(1))
        assert await poll(events, 1) == [3]


@pytest.mark.parametrize("kind", READERS)
async def test_a_polled_reader_works_on_a_slow_network(node, conn, kind):
    await conn.append("people", new_events(5))
    node.faults.delay(4 * POLL)
    async with READERS[kind](conn) as events:
        assert await poll(events, 5) == [0, 1, 2, 3, 4]
        with pytest.raises(StopAsyncIteration):
            await poll(events, 1)


async def test_a_cancelled_wait_does_not_repeat_its_request(node, conn):
    await conn.append("people", new_events(3))
    node.faults.delay(4 * POLL)
    before = conn.statistics().frames_sent
    async with conn.subscribe("people") as events:
        assert await poll(events, 3) == [0, 1, 2]
        assert conn.statistics().frames_sent == before + 1


@pytest.mark.parametrize("kind", ["stream", pytest.param("filtered", marks=pytest.mark.long)])
async def test_a_polled_subscription_goes_on_after_restarts(node, conn, kind):
    async with SUBSCRIPTIONS[kind](conn) as events, trio.open_nursery() as nursery:

        async def restart_and_write():
            for _ in range(3):
                await trio.sleep(1)
                node.faults.restart(down=0.5, graceful=True)
                await trio.sleep(2)
                await conn.append("people", new_events(1))

        nursery.start_soon(restart_and_write)
        assert await poll(events, 3, 0.01) == [0, 1, 2]


async def test_a_polled_subscription_outlasts_a_server_that_is_not_ready(node, conn):
    await conn.append("people", new_events(1))
    node.faults.not_ready(1)
    async with conn.subscribe("people") as events:
        assert await poll(events, 1) == [0]


async def test_a_polled_subscription_finds_out_that_it_is_past_the_end(node, conn):
    node.faults.delay(4 * POLL)
    async with conn.subscribe_all(after=Position(10**9, 10**9)) as events:
        with pytest.raises(CheckpointBeyondEnd):
            await poll(events, 1)


async def test_a_polled_consumer_joins_its_group_again(node, group, caplog):
    async with connected(node, buffer_bytes=2**16) as conn, SUBSCRIPTIONS["group"](conn) as events:
        await conn.append("people", [NewEvent("Large", bytes(40_000)) for _ in range(3)])
        await wait_all_tasks_blocked()
        assert "leaves the group" in caplog.text
        node.faults.delay(4 * POLL)
        assert sorted(await poll(events, 3)) == [0, 1, 2]


async def test_leaving_a_group_withdraws_the_search_for_shared_ids(node, group):
    async with connected(node, buffer_bytes=2**16) as conn:
        async with SUBSCRIPTIONS["group"](conn):
            node.faults.delay(1)
            await conn.append("people", [NewEvent("Large", bytes(40_000)) for _ in range(3)])
            # The consumer's buffer overflows, so it leaves the group, and reads the stream.
            with trio.fail_after(10):  # noqa: ASYNC912 - the read begins later
                while not conn.statistics().in_flight:  # noqa: ASYNC110 - the search has no event
                    await trio.sleep(POLL)
        assert_nothing_left(conn)


@pytest.mark.parametrize("make", [SUBSCRIPTIONS["stream"], READERS["stream"]])
async def test_leaving_the_block_withdraws_the_request_of_a_cancelled_wait(node, conn, make):
    await conn.append("people", new_events(1))
    node.faults.delay(1)
    async with make(conn) as events:
        with trio.move_on_after(0.5):
            await poll(events, 1)
        assert conn.statistics().in_flight == 1
    assert_nothing_left(conn)


# --- ending a loop from another task


@pytest.mark.parametrize(
    ("kind", "view"),
    [
        *((kind, aiter) for kind in SUBSCRIPTIONS),
        *((kind, methodcaller(view)) for kind in ("stream", "group") for view in ("batches", "with_notices")),
    ],
)
async def test_cancel_ends_a_waiting_loop_and_tells_the_server(conn, group, kind, view):
    async with SUBSCRIPTIONS[kind](conn) as events:
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:

                async def cancel_soon():
                    await trio.sleep(1)
                    events.cancel()

                nursery.start_soon(cancel_soon)
                async for _ in view(events):
                    pass
        await assert_server_pushes_nothing(conn)
        events.cancel()
        assert [event async for event in events] == []


@pytest.mark.parametrize("kind", SUBSCRIPTIONS)
async def test_after_cancel_no_buffered_event_is_handed_out(conn, group, kind):
    async with SUBSCRIPTIONS[kind](conn) as events:
        await conn.append("people", new_events(5))
        count = 0
        async for _ in events:
            count += 1
            events.cancel()
    assert count == 1


@pytest.mark.parametrize("kind", ["stream", "group"])
async def test_cancel_before_the_block_gives_an_empty_loop(conn, group, kind):
    await conn.append("people", new_events(1))
    events = SUBSCRIPTIONS[kind](conn)
    events.cancel()
    async with events:
        assert [event async for event in events] == []


async def test_cancel_ends_a_loop_while_the_server_is_away(node, conn, nursery):
    async with conn.subscribe("people") as events:
        node.faults.kill()

        async def cancel_soon():
            await trio.sleep(5)
            events.cancel()

        nursery.start_soon(cancel_soon)
        assert [event async for event in events] == []


async def test_after_cancel_workers_finish_and_ack_their_events(conn, group):
    await conn.append("people", new_events(6))

    async def work():
        async for event in events:
            await trio.sleep(2)
            await events.ack(event)

    async with conn.subscribe_persistent("people", "group") as events:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            nursery.start_soon(work)
            await trio.sleep(1)
            events.cancel()
            with pytest.raises(TooManyConsumers):
                await conn.subscribe_persistent("people", "group").__aenter__()
        await wait_all_tasks_blocked()
        async with conn.subscribe_persistent("people", "group") as rest:
            assert sorted(await take(rest, 4)) == [2, 3, 4, 5]


# --- async generators


@pytest.mark.parametrize("kind", SUBSCRIPTIONS)
async def test_a_subscription_works_inside_an_async_generator(conn, group, kind, nursery):
    async def people():  # noqa: ASYNC900 - users write such generators
        async with SUBSCRIPTIONS[kind](conn) as events:
            nursery.start_soon(conn.append, "people", new_events(3))
            async for event in events:
                if event.stream == "people":
                    yield event  # noqa: ASYNC119 - aclosing ends it

    async with aclosing(people()) as generator:
        # Each step is inside a cancel scope of its own, which a nursery in the generator would corrupt.
        assert [(await next_item(generator)).number for _ in range(2)] == [0, 1]
    await wait_all_tasks_blocked()
    assert_nothing_left(conn)
