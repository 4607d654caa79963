"""Another task stops a loop at any turn of the scheduler, while events arrive."""

from contextlib import suppress

import pytest
import trio

from tests.support.grpc_nodes import open_calls
from tests.support.helpers import new_events
from tests.support.turns import pass_turns
from trio_extreme import Filter, GroupListener, NewEvent, SubscriptionDropped

pytestmark = pytest.mark.versions("23.10", "26.1")

TURNS = range(40)
KINDS = {
    "stream": lambda conn, name: conn.subscribe(name),
    "log": lambda conn, _: conn.subscribe_all(),
    "filtered": lambda conn, name: conn.subscribe_all(filter=Filter.by_stream(name)),
    "live": lambda conn, name: conn.subscribe_live(name),
    "group": lambda conn, name: conn.subscribe_persistent(name, "group"),
}


@pytest.mark.parametrize("kind", ["stream", *(pytest.param(kind, marks=pytest.mark.slow) for kind in [*KINDS][1:])])
@pytest.mark.parametrize("head_start", [0, 1], ids=["catching up", "live"])
@pytest.mark.parametrize("cancels", [True, False], ids=["cancel", "end of the block"])
async def test_the_loop_over_a_subscription_ends(conn, kind, head_start, cancels):
    async def consume(events, received):
        with suppress(*(() if cancels else (SubscriptionDropped,))):
            async for event in events:
                received.append(event)

    for turns in TURNS:
        name = f"orders{turns}"
        received = []
        if kind == "group":
            await conn.create_persistent(name, "group")
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery, KINDS[kind](conn, name) as events:
                nursery.start_soon(consume, events, received)
                await trio.sleep(head_start)
                nursery.start_soon(append_twice, conn, name)
                await pass_turns(turns)
                if cancels:
                    events.cancel()
                    received.clear()
                    await trio.sleep(1)
                    assert (received, nursery.child_tasks) == ([], set())


async def append_twice(conn, name):
    for _ in range(2):
        await conn.append(name, new_events(1))


@pytest.mark.parametrize("backwards", [False, True])
async def test_a_read_stays_complete_if_another_task_leaves_its_block(conn, backwards):
    async def consume(reader):
        assert [event.number async for event in reader] == sorted(range(6), reverse=backwards)

    await conn.append("orders", new_events(6))
    # The tasks of one turn run in a random order.
    for turns in [*range(25)] * 4:
        reader = conn.read_stream("orders", backwards=backwards, page_size=4)
        with trio.fail_after(1):
            async with trio.open_nursery() as nursery, reader:
                nursery.start_soon(consume, reader)
                await pass_turns(turns)


@pytest.mark.slow
@pytest.mark.parametrize("version", ["26.1"])
async def test_such_a_read_leaves_no_call_open(conn):
    for _ in range(12):
        await conn.append("scans", [NewEvent("Scanned", bytes(90_000)) for _ in range(10)])
    before = await open_calls(conn)
    for turns in range(0, 30, 3):
        reader = conn.read_stream("scans")
        # The inner block is left during the wait. The outer one releases whatever the reader still knows of.
        async with reader, trio.open_nursery() as nursery, reader:
            nursery.start_soon(reader.__anext__)
            await pass_turns(turns)
        assert await open_calls(conn) <= before


@pytest.mark.parametrize("stream", ["orders", "$ce-orders"])
@pytest.mark.parametrize("responds", [True, False])
async def test_the_run_of_a_group_listener_returns(node, conn, stream, responds):
    async def handle(_):
        pass

    async def stop_after(turns):
        await pass_turns(turns)
        listener.stop()

    await conn.create_persistent(stream, "group")
    listener = GroupListener(conn, stream, "group", handle)
    for turns in range(20):
        if not responds:
            node.faults.pause()
        # A stop gives a join two seconds, because the group may have sent events to it.
        with trio.fail_after(1 if responds else 3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stop_after, turns)
                await listener.run()
        node.faults.resume()
        await trio.sleep(1)
