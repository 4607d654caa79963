"""When a listener stores its checkpoint, and which one."""

from contextlib import nullcontext
from math import inf

import pytest
import trio
import trio.testing

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, run_for, running
from trio_extreme import ALL, END, CheckpointError, Filter, InvalidArgument, ListenerState, Position, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.listeners.dispatch.concurrency import QUEUED_PER_WORKER
from trio_extreme.listeners.progress import Progress


@always_both_protocols
async def test_the_checkpoint_is_stored_after_checkpoint_events_and_at_the_end(conn, store, seen):
    await conn.append("people", new_events(7))
    listener = listen(conn, seen, checkpoints=store, checkpoint_events=3)
    await run_for(listener)
    assert store.stored == ["2", "5", "6"]
    # Without new events nothing is stored. After an error, the last handled event is.
    await run_for(listener)
    assert store.stored == ["2", "5", "6"]
    await conn.append("people", new_events(2))
    seen.errors = {8: [KeyError()]}
    with pytest.raises(KeyError):
        await listener.run()
    assert store.stored == ["2", "5", "6", "7"]
    async with running(listener):
        await seen.wait_for(9)
        assert await listener.pause() == 8
        assert store.stored[4:] == ["8"]


async def test_checkpoint_seconds_count_from_the_first_unstored_event(conn, store):
    seen = Seen(seconds=lambda event: 0.3)
    options = {"checkpoints": store, "checkpoint_events": 1000, "checkpoint_seconds": 1}
    await conn.append("people", new_events(5))
    async with running(listen(conn, seen, **options)):
        await seen.wait_for(5)
        await trio.sleep(5)
        assert store.stored == ["4"]
        await conn.append("people", new_events(1))
        began = trio.current_time()
        await trio.sleep(5)
        assert store.stored == ["4", "5"]
        assert store.times[1] == pytest.approx(began + 1.3)


async def test_an_event_handled_during_a_store_gets_a_deadline(store, autojump_clock):
    store.seconds = 10
    progress = Progress(store, "people", "people", 1000, 60)
    progress.advance(0)
    began = autojump_clock.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(progress.store)
        await trio.sleep(1)
        progress.advance(1)
    assert progress.deadline == pytest.approx(began + 60)
    await progress.store()
    assert progress.deadline == inf


async def test_stores_take_turns_despite_cancellations_and_errors(store, autojump_clock):
    store.seconds = 10
    progress = Progress(store, "people", "people", 1, inf)
    async with trio.open_nursery() as nursery:

        async def advance_and_store(number, scope):
            with scope, pytest.raises(OSError, match="full") if number == 2 else nullcontext():
                progress.advance(number)
                await progress.store()

        scopes = [trio.CancelScope() for _ in range(5)]
        for number, scope in enumerate(scopes):
            nursery.start_soon(advance_and_store, number, scope)
            await trio.sleep(0.1)
        # The storing task and the first waiter are cancelled, and the second waiter fails.
        store.failures = 1
        scopes[1].cancel()
        await trio.sleep(0.1)
        scopes[0].cancel()
    assert store.stored == ["4"]
    assert trio.current_time() < 30
    with trio.fail_after(20):
        progress.advance(5)
        await progress.store()
    assert store.stored[-1] == "5"


@pytest.mark.parametrize(("events", "error", "handled"), [(1, OSError, [0]), (100, KeyError, [0, 1])])
async def test_a_store_error_is_raised_or_logged(conn, store, seen, caplog, *, events, error, handled):
    await conn.append("people", new_events(3))
    listener = listen(conn, seen, checkpoints=store, checkpoint_events=events)
    store.failures, seen.errors = inf, {2: [KeyError()]}
    with pytest.raises(error):
        await listener.run()
    assert "'people' could not store its last checkpoint" in caplog.text
    store.failures, seen.errors = 0, {}
    await run_for(listener)
    assert seen.checkpoints == [*handled, 0, 1, 2]


async def test_a_foreign_damaged_or_held_checkpoint_is_refused(conn, store):
    await store.store("people", "3@orders")
    await store.store("damaged", "three")
    await conn.append("people", new_events(3))
    with pytest.raises(CheckpointError, match=r"'people' of <MemoryCheckpoints.* belongs to a listener to 'orders'"):
        await listen(conn, Seen(), checkpoints=store).run()
    with pytest.raises(CheckpointError, match=r"checkpoint 'damaged' of .* is damaged"):
        await listen(conn, Seen(), checkpoints=store, name="damaged").run()
    assert (await store.load("people"), await store.load("damaged")) == ("3@orders", "three")
    async with running(listen(conn, Seen(), checkpoints=store, name="mine")):
        with pytest.raises(CheckpointError, match="another listener runs with it"):
            await listen(conn, Seen(), checkpoints=store, name="mine").run()
        async with running(listen(conn, Seen(), checkpoints=store, name="other")):
            pass


@pytest.mark.parametrize("stream", ["people", ALL])
@pytest.mark.service_user
async def test_start_at_the_end_waits_for_the_server(conn, node, stream, seen):
    await conn.append("people", new_events(1))
    node.faults.kill()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listen(conn, seen, stream, start=END).run)
        await trio.sleep(100)
        node.faults.start()
        await trio.sleep(100)
        assert seen.checkpoints == []
        written = await conn.append("people", new_events(1))
        await seen.wait_for(1)
        nursery.cancel_scope.cancel()
    assert seen.checkpoints == [written.position if stream == ALL else 1]


@always_both_protocols
async def test_the_checkpoint_passes_events_that_are_filtered_out(conn, store, seen):
    for number in range(3):
        await conn.append(f"order-{number}", new_events(1))
        await conn.append("noise", new_events(20))
    listener = listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"))
    async with running(listener):
        await seen.wait_for(3)
        head = await conn.head()
        await trio.testing.wait_all_tasks_blocked()
        # The checkpoint is also past the events that did not match.
        assert Position.parse(store.stored[-1]) > seen.checkpoints[-1]
        await conn.append("noise", new_events(1))
        await trio.testing.wait_all_tasks_blocked()
        status = listener.status
        assert (status.end, status.lag_events, status.state) == (status.place, 0, ListenerState.LIVE)
        assert status.lag_seconds == 0
        order = await conn.append("order-3", new_events(1))
        await listener.reached(order)
        assert seen.checkpoints[-1] == order.position
    assert head < seen.checkpoints[-1]
    # The next process resumes there.
    async with running(listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"))):
        await trio.sleep(1)
    assert len(seen.checkpoints) == 4


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_a_filter_checkpoint_is_stored_regardless_of_checkpoint_events(conn, concurrency, store, seen):
    await conn.append("order-1", new_events(1))
    noise = await conn.append("noise", new_events(1000))
    options = {"checkpoint_events": 100, "concurrency": concurrency}
    async with running(listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"), **options)):
        await trio.sleep(100)
        # A restarted listener does not search these events again.
        assert Position.parse(store.stored[-1]) >= noise.position


@always_both_protocols
async def test_a_filter_checkpoint_is_stored_once_the_handlers_before_it_are_done(conn, store):
    order = await conn.append("order-1", new_events(1))
    noise = await conn.append("noise", new_events(1000))
    seen = Seen(seconds=lambda event: 10)
    options = {"checkpoint_events": 100, "concurrency": 3}
    async with running(listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"), **options)):
        await trio.sleep(5)
        assert all(Position.parse(text) < order.position for text in store.stored)
        await trio.sleep(10)
        assert Position.parse(store.stored[-1]) >= noise.position


@always_both_protocols
async def test_filter_checkpoints_behind_a_hanging_handler_leave_room_for_others(conn, store, monkeypatch):
    monkeypatch.setattr("trio_extreme.operations.filtering.CHECKPOINT_INTERVAL", 32)
    monkeypatch.setattr("trio_extreme.reading.filtered.CHECKPOINT_INTERVAL", 32)
    seen = Seen(seconds=lambda event: inf if event.stream == "order-1" else 0)
    async with running(listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"), concurrency=2)):
        await trio.sleep(1)
        await conn.append("order-1", new_events(1))
        for _ in range(2 * QUEUED_PER_WORKER):
            await conn.append("noise", new_events(40))
            await trio.sleep(1)
        other = await conn.append("order-2", new_events(1))
        assert await seen.wait_for(1) == [other.position]


@always_both_protocols
async def test_the_checkpoint_of_a_link_is_its_own_number(version, autojump_clock, store, seen):
    async with (
        open_node(port=None, version=version, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        for stream in ("a-1", "a-2", "a-1"):
            await conn.append(stream, new_events(1))
        listener = listen(conn, seen, "$ce-a", checkpoints=store)
        async with running(listener):
            assert await seen.wait_for(3) == [0, 1, 2]
            written = await conn.append("a-2", new_events(1))
            with pytest.raises(InvalidArgument, match=r"written: '\$ce-a' consists of links with numbers of their own"):
                await listener.reached(written)
            await listener.reached(3)
        assert store.stored == ["0", "1", "2", "3"]


@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.parametrize("of_all", [False, True])
@pytest.mark.slow
async def test_cancelling_at_any_step_loses_no_event(conn, store, seen, cancel_at_each_step, *, concurrency, of_all):
    async def scenario():
        listener = listen(conn, seen, checkpoints=store, concurrency=concurrency)
        async with running(listener):
            last = await conn.last_number("people")
            await listener.reached(last)
            await listener.pause()
            await listener.patch(Seen(), first=last)
            listener.resume()
            await listener.reached((await conn.append("people", new_events(1))).last)

    async def check():
        if store.stored:
            assert set(range(int(store.stored[-1]) + 1)) <= set(seen.checkpoints)

    await conn.append("people", new_events(3))
    assert await cancel_at_each_step(scenario, check, of_all=of_all) > 10
    assert set(seen.checkpoints) == set(range(await conn.last_number("people") + 1))
