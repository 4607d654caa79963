"""Over gRPC, a consumer stays for a moment after its last naks, and its block waits for that."""

from contextlib import AsyncExitStack

import pytest
import trio

from tests.conftest import node
from tests.support.helpers import new_events
from trio_extreme import START, NakAction, PersistentSettings
from trio_extreme.grpc.leaving import PROXY_LAG

__all__ = ["node"]  # The node of this folder would ignore credentials.

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions("26.1")]


async def park_and_leave(conn, stream, count):
    async with conn.subscribe_persistent(stream, "g", in_flight=count) as events:
        for event in [await anext(events) for _ in range(count)]:
            await events.nak(event, action=NakAction.PARK, message=f"job {event.number} failed")


async def create(conn, stream, count):
    await conn.append(stream, new_events(count))
    await conn.create_persistent(stream, "g", PersistentSettings(start_from=START))


@pytest.mark.parametrize(("lag", "last"), [(PROXY_LAG, 99), (0, None)])
async def test_the_last_naks_arrive_only_because_of_the_delay(conn, monkeypatch, lag, last):
    monkeypatch.setattr("trio_extreme.grpc.leaving.PROXY_LAG", lag)
    await create(conn, "jobs", 100)
    await park_and_leave(conn, "jobs", 100)
    await trio.sleep(1)
    assert await conn.last_number("$persistentsubscription-jobs::g-parked") == last


async def test_consumers_of_different_groups_do_not_wait_for_each_other(conn):
    streams = [f"jobs-{number}" for number in range(20)]
    for stream in streams:
        await create(conn, stream, 1)
    with trio.fail_after(1.1 * PROXY_LAG):
        async with trio.open_nursery() as nursery:
            for stream in streams:
                nursery.start_soon(park_and_leave, conn, stream, 1)
    await trio.sleep(1)
    assert [await conn.last_number(f"$persistentsubscription-{stream}::g-parked") for stream in streams] == [0] * 20


@pytest.mark.slow
async def test_nested_blocks_wait_only_once(conn):
    streams = [f"jobs-{number}" for number in range(100)]
    async with AsyncExitStack() as stack:
        for stream in streams:
            await create(conn, stream, 1)
            events = await stack.enter_async_context(conn.subscribe_persistent(stream, "g"))
            await events.nak(await anext(events), action=NakAction.PARK)
        began = trio.current_time()
    assert trio.current_time() - began < 1.1 * PROXY_LAG
    await trio.sleep(1)
    assert {await conn.last_number(f"$persistentsubscription-{stream}::g-parked") for stream in streams} == {0}


@pytest.mark.parametrize("ending", ["normally", "cancel()", "cancelled"])
async def test_a_consumer_whose_block_has_ended_takes_no_event(conn, ending):
    await create(conn, "jobs", 1)
    found = []
    for _ in range(10):
        with trio.CancelScope() as scope:
            async with conn.subscribe_persistent("jobs", "g") as events:
                event = await anext(events)
                await events.ack(event)
                found.append((event.number, event.retry_count))
                if ending != "normally":
                    (scope if ending == "cancelled" else events).cancel()
                    await trio.lowlevel.checkpoint()
        await trio.sleep(0.01)
        await conn.append("jobs", new_events(1))
    assert found == [(number, 0) for number in range(10)]


async def test_the_wait_ends_if_the_server_is_silent_and_the_naks_still_arrive(conn, node):
    await create(conn, "jobs", 1)
    async with conn.subscribe_persistent("jobs", "g") as events:
        event = await anext(events)
        node.faults.pause(1)
        await events.nak(event, action=NakAction.PARK)
        began = trio.current_time()
    assert trio.current_time() - began == pytest.approx(0.5)
    await trio.sleep(2)
    assert await conn.last_number("$persistentsubscription-jobs::g-parked") == 0


async def test_a_consumer_without_acks_leaves_at_once(conn):
    await create(conn, "jobs", 1)
    began = trio.current_time()
    async with conn.subscribe_persistent("jobs", "g") as events:
        await anext(events)
    assert trio.current_time() == began
