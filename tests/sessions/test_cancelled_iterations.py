"""An iterator that is cancelled at any step can be used again, and loses nothing."""

from contextlib import asynccontextmanager
from itertools import pairwise

import pytest
import trio

from tests.sessions.steps import GRPC, cancelled_at
from tests.support.following import checkpoint_of
from tests.support.helpers import assert_nothing_left, new_events
from trio_extreme import (
    CaughtUp,
    Checkpoint,
    Closed,
    Connected,
    FellBehind,
    Filter,
    Lost,
    Notice,
    Reconnected,
    Reconnecting,
    StreamMissing,
    open_connection,
)
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")

STORED, SIZE = 6, 12

each_way = pytest.mark.parametrize(
    "way",
    [
        pytest.param(aiter, id="events"),
        pytest.param(lambda events: events.batches(), id="batches"),
        pytest.param(lambda events: events.with_notices(), id="with_notices"),
    ],
)
#: Each step of the iterator's own task, and a sample of the steps of all tasks.
each_step = pytest.mark.parametrize(
    ("step", "of_all"),
    [
        *(pytest.param(step, False, marks=[pytest.mark.long] * (step > 4)) for step in range(1, 10)),
        *(pytest.param(step, True, marks=[pytest.mark.long] * (step > 9)) for step in range(2, 60, 7)),
    ],
)


@asynccontextmanager
async def opened(version, **settings):
    """A node with events in its stream, and a connection of which nothing may be left."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings.replace(**settings), connect=node.connect) as conn,
    ):
        await write(conn, range(STORED))
        yield node, conn
        await conn.ping()
        assert_nothing_left(conn)


async def write(conn, numbers, pause=0.0):
    for number in numbers:
        await conn.append("s", new_events(1, number), expected=number - 1)
        await trio.sleep(pause)


async def collect(items, step, *, of_all, last=SIZE - 1):
    """Return all items up to the last event, and cancel each `anext` at this step.

    A cancelled one is tried again; at the first steps it would be cancelled for ever.
    """
    seen = []
    while last not in seen:
        with cancelled_at(step, of_all=of_all):
            seen += unpack(await anext(items))
            continue
        seen += unpack(await anext(items))
    return seen


def unpack(item):
    """Return a list with the notice, or with the checkpoints of the events."""
    single = isinstance(item, Notice) or hasattr(item, "number")
    return [checkpoint_of(item)] if single else [event.number for event in item]


def numbers_of(seen):
    return [item for item in seen if not isinstance(item, Notice)]


def notices_of(seen):
    return [item for item in seen if isinstance(item, Notice)]


# --- readers


@each_step
async def test_readers(version, step, of_all):
    async with opened(version) as (_, conn):
        for make in (lambda: conn.read_stream("s", page_size=2), lambda: conn.read_stream("s", page_size=2).pages()):
            assert await collect(make(), step, of_all=of_all, last=STORED - 1) == list(range(STORED))
        async with conn.read_stream("s", page_size=2) as ahead:
            assert await collect(ahead, step, of_all=of_all, last=STORED - 1) == list(range(STORED))


# --- subscriptions


async def follow(conn, events, way, step, *, of_all, meanwhile=None):
    """Return the items of a subscription while another task appends, and `meanwhile` runs."""
    seen = []
    async with events, trio.open_nursery() as nursery:
        nursery.start_soon(write, conn, range(STORED, SIZE), 0.01)
        if meanwhile is not None:
            nursery.start_soon(meanwhile)
        seen += await collect(way(events), step, of_all=of_all)
    return seen


@each_way
@each_step
async def test_live(version, way, step, of_all):
    async with opened(version) as (_, conn):
        seen = await follow(conn, conn.subscribe_live("s"), way, step, of_all=of_all)
    assert seen == list(range(STORED, SIZE))


@each_way
@each_step
async def test_catching_up(version, way, step, of_all):
    async with opened(version) as (_, conn):
        seen = await follow(conn, conn.subscribe("s", page_size=2), way, step, of_all=of_all)
    assert numbers_of(seen) == list(range(SIZE))
    assert notices_of(seen) in ([], [CaughtUp()])


@each_step
async def test_catching_up_with_the_log(version, step, of_all):
    async with opened(version) as (_, conn), conn.subscribe_all(page_size=2) as events:
        stored = [event.position.commit async for event in conn.read_all()]
        items = events.with_notices()
        assert await collect(items, step, of_all=of_all, last=CaughtUp()) == [*stored, CaughtUp()]


@each_step
async def test_reading_and_catching_up_with_a_filter(version, step, of_all):
    async with opened(version) as (_, conn):
        await conn.append("other", new_events(3))
        stored = [event.position.commit async for event in conn.read_all() if event.stream == "s"]
        reader = conn.read_all(filter=Filter.by_stream("s"), page_size=2)
        assert await collect(reader, step, of_all=of_all, last=stored[-1]) == stored
        async with conn.subscribe_all(filter=Filter.by_stream("s"), page_size=2) as events:
            *seen, _ = await collect(events.with_notices(), step, of_all=of_all, last=CaughtUp())
    assert seen[: len(stored)] == stored
    # Over gRPC, the server's own checkpoint may come before the one at the end of the log.
    checkpoints = seen[len(stored) :]
    assert len(checkpoints) in ((1, 2) if version == GRPC else (1,))
    assert all(isinstance(checkpoint, Checkpoint) for checkpoint in checkpoints)
    assert checkpoints[0].position <= checkpoints[-1].position


@each_step
async def test_a_stream_that_is_missing(version, step, of_all):
    async with opened(version) as (_, conn), conn.subscribe("missing") as events:
        seen = await collect(events.with_notices(), step, of_all=of_all, last=CaughtUp())
    assert seen == [StreamMissing("missing"), CaughtUp()]


@each_way
@each_step
async def test_falling_behind(version, way, step, of_all):
    async with opened(version, buffer_events=1, max_in_flight=50) as (_, conn):

        async def flood():
            for number in range(STORED, SIZE):
                await conn.append("s", new_events(2, number))
                await trio.sleep(0.05)

        async with conn.subscribe("s", page_size=2) as events, trio.open_nursery() as nursery:
            nursery.start_soon(flood)
            seen = await collect(way(events), step, of_all=of_all)
            nursery.cancel_scope.cancel()
    assert numbers_of(seen)[:SIZE] == list(range(SIZE))
    notices = notices_of(seen)
    assert notices[::2] == [CaughtUp()] * len(notices[::2])
    assert notices[1::2] == [FellBehind()] * len(notices[1::2])


@each_way
@each_step
async def test_across_reconnects(version, way, step, of_all):
    async with opened(version, reconnect_delay=0.01) as (node, conn):

        async def break_it():
            for _ in range(4):
                await trio.sleep(0.017)
                node.faults.kill_connections()

        events = conn.subscribe("s", page_size=2)
        seen = await follow(conn, events, way, step, of_all=of_all, meanwhile=break_it)
    assert numbers_of(seen) == list(range(SIZE))
    notices = notices_of(seen)
    assert CaughtUp() not in [after for before, after in pairwise(notices) if before == after]


@each_step
async def test_a_live_subscription_reports_its_reconnect(version, step, of_all):
    async with opened(version) as (node, conn), conn.subscribe_live("s") as events, trio.open_nursery() as nursery:

        async def break_it():
            await write(conn, range(STORED, STORED + 3), 0.01)
            node.faults.kill_connections()
            await trio.sleep(1)
            await write(conn, range(STORED + 3, SIZE), 0.01)

        nursery.start_soon(break_it)
        seen = await collect(events.with_notices(), step, of_all=of_all)
    assert seen == [6, 7, 8, Reconnected(gap_possible=False), 9, 10, 11]


# --- changes of the connection


@pytest.mark.parametrize("step", range(1, 5))
async def test_changes(version, step):
    async with opened(version) as (node, conn):
        changes = conn.changes()

        async def break_it():
            for _ in range(2):
                await trio.sleep(1)
                node.faults.kill_connections()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(break_it)
            seen = [await cancel_once(changes.__anext__, step) for _ in range(7)]
    seen.append(await cancel_once(changes.__anext__, step))
    kinds = [Connected, *2 * [Lost, Reconnecting, Connected], Closed]
    assert [type(change) for change in seen] == kinds
    with pytest.raises(StopAsyncIteration):
        await cancel_once(changes.__anext__, step)


async def cancel_once(function, step):
    """Cancel a call at this step, repeat it if necessary, and return its result."""
    with cancelled_at(step, of_all=False):
        return await function()
    return await function()
