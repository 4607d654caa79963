"""Cancelled callers and consumers: unsent requests are never sent, and no other task notices."""

import pytest
import trio
import trio.testing

from tests.behaviours.consuming import assert_no_event, connected, wait_until_lost, write_singly
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.peer import ANONYMOUS, Call, open_to
from trio_extreme import ANY, NewEvent, OperationTimedOut, open_connection
from trio_extreme.wire.commands import Command

# --- unsent requests


@pytest.mark.parametrize(("deadline", "error"), [(1, trio.TooSlowError), (60, OperationTimedOut)])
async def test_an_append_that_ends_while_offline_is_never_sent(conn, node, deadline, error):
    with node.faults.refuse():
        node.faults.kill_connections()
        await wait_until_lost(conn)
        with pytest.raises(error), trio.fail_at(deadline):
            await conn.append("people", new_events(1))
        assert trio.current_time() == min(deadline, 30)
    await conn.append("people", new_events(2))
    assert await conn.last_number("people") == 1


async def test_an_append_cancelled_in_the_queue_is_never_sent(peer, nursery):
    async with open_to(peer) as conn:
        peer.hold()
        under_way = Call(nursery, conn.read_event, "s", 0)
        await trio.testing.wait_all_tasks_blocked()
        queued = Call(nursery, conn.append, "s", new_events(1))
        await trio.testing.wait_all_tasks_blocked()
        queued.scope.cancel()
        await trio.testing.wait_all_tasks_blocked()
        peer.release()
        await conn.ping()
        under_way.scope.cancel()
    assert peer.commands() == [Command.READ_EVENT]


async def test_an_append_cancelled_in_the_limiter_is_never_sent(node, nursery):
    async with connected(node, max_in_flight=1) as conn:
        with node.faults.pause():
            inside = Call(nursery, conn.append, "people", new_events(1))
            await trio.testing.wait_all_tasks_blocked()
            outside = Call(nursery, conn.append, "people", new_events(1))
            await trio.testing.wait_all_tasks_blocked()
            assert conn.statistics().waiting == 1
            outside.scope.cancel()
            await trio.testing.wait_all_tasks_blocked()
        assert (await inside.value()).last == 0
        assert await conn.last_number("people") == 0


# --- sent requests


@pytest.mark.slow
async def test_cancelling_an_append_does_not_affect_the_next(conn, node, nursery):
    """It is cancelled during the write or one of two searches. The next caller still gets its own answer."""
    for tenths in range(1, 40):
        with node.faults.delay(0.5):
            append = Call(nursery, conn.append, f"people-{tenths}", NewEvent("happened"), expected=ANY)
            with trio.move_on_after(tenths / 10):
                await break_twice(node)
                assert (await append.value()).last == 0
            append.scope.cancel()
            await trio.testing.wait_all_tasks_blocked()
            assert append.done
        assert (await conn.append(f"places-{tenths}", new_events(1))).last == 0
        assert await conn.last_number(f"people-{tenths}") == 0
        assert_nothing_left(conn)


async def break_twice(node):
    """Cut the connection before the first answer, and again during the search that follows."""
    await trio.sleep(0.3)
    node.faults.kill_connections()
    await trio.sleep(1.4)
    node.faults.kill_connections()


async def test_an_append_cancelled_while_offline_can_be_retried(conn, node):
    event = NewEvent("happened")
    with node.faults.refuse():
        node.faults.kill_connections()
        for _ in range(10):
            with trio.move_on_after(0.1):
                await conn.append("people", event)
        assert trio.current_time() == pytest.approx(1)
    with trio.fail_after(ANONYMOUS.max_reconnect_delay):
        assert (await conn.append("people", event)).last == 0


# --- connecting


@pytest.mark.parametrize("fault", ["refuse", "pause"])
async def test_cancelling_a_reconnect_leaves_nothing(fault, node):
    """The connection is refused, or never answers."""
    with trio.move_on_after(10) as scope:
        async with open_connection(node.settings, connect=node.connect) as conn:
            getattr(node.faults, fault)()
            node.faults.kill_connections()
            await conn.ping()
    assert scope.cancelled_caught
    assert trio.current_time() < 10.5
    assert_nothing_left(conn)


# --- consumers


@pytest.mark.slow
async def test_a_consumer_that_is_cancelled_all_the_time_loses_nothing(conn, node):
    await conn.append("people", new_events(50))
    numbers = []
    async with trio.open_nursery() as nursery, conn.subscribe("people", page_size=5) as events:
        nursery.start_soon(write_singly, conn, 50)
        with node.faults.delay(0.01):
            for turn in range(2000):
                with trio.move_on_after(0.001 * (turn % 23)):
                    numbers.append((await anext(events)).number)
                if turn in (100, 200):
                    node.faults.kill_connections()
        assert numbers == list(range(100))
        await assert_no_event(events)
