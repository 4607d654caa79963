"""Calling handlers: error policies, batches and concurrency."""

import json
import logging
from collections import defaultdict

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, run_for, running
from tests.support.server import unique
from trio_extreme import ALL, STOP, Filter, NewEvent, Park, Retry, Skip, Stop


@pytest.mark.server
async def test_a_handler_error_is_raised_unwrapped_and_its_event_is_redelivered(conn, store, seen):
    await conn.append(unique("people"), new_events(3))
    error = KeyError("why")
    seen.errors = {1: [error]}
    listener = listen(conn, seen, checkpoints=store)
    with pytest.raises(KeyError) as caught:
        await listener.run()
    assert caught.value is error is listener.status.last_error
    assert (store.stored, listener.status.place) == (["0"], 0)
    await run_for(listener)
    assert (seen.checkpoints, store.stored) == ([0, 1, 2], ["0", "1", "2"])


async def test_retry_backs_off_and_raises_the_last_error(conn, seen):
    await conn.append("people", new_events(3))
    seen.errors = {1: [KeyError(), ValueError()], 2: [KeyError(), KeyError(), ValueError("the last")]}
    began = trio.current_time()
    with pytest.raises(ValueError, match="the last"):
        await listen(conn, seen, on_error=Retry(2, backoff=5)).run()
    assert seen.checkpoints == [0, 1]
    assert trio.current_time() - began == pytest.approx(30)


@pytest.mark.parametrize("on_error", [Skip(), Retry(1, backoff=0.1, then=Skip())], ids=["skip", "retry"])
@pytest.mark.server
async def test_skip_continues_and_logs_only_the_error_type(conn, on_error, caplog, store, seen):
    await conn.append(unique("people"), new_events(3))
    seen.errors = {1: [KeyError("secret"), KeyError("secret")]}
    listener = listen(conn, seen, checkpoints=store, on_error=on_error)
    await run_for(listener)
    assert (seen.checkpoints, store.stored) == ([0, 2], ["0", "1", "2"])
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    name = unique("people")
    assert record.getMessage() == (
        f"listener '{name}' skipped <Event {name}/1 happened>, whose handler raised KeyError. The handler is "
        "tests.support.listening.Seen. To log its exceptions, "
        "call logging.getLogger('trio_extreme.handler_errors').setLevel(logging.ERROR)"
    )
    assert isinstance(listener.status.last_error, KeyError)


@pytest.mark.server
async def test_stop_ends_the_listener_before_the_failed_event(conn, store, seen, caplog):
    await conn.append(unique("people"), new_events(3))
    seen.errors = {1: [KeyError()]}
    await listen(conn, seen, checkpoints=store, on_error=Stop()).run()
    assert (seen.checkpoints, store.stored) == ([0], ["0"])
    assert f"listener '{unique('people')}' ends at <Event {unique('people')}/1 happened>" in caplog.text


@pytest.mark.server
async def test_park_appends_one_link_with_the_class_of_the_error(conn, store, seen):
    await conn.append(unique("people"), new_events(3))
    seen.errors = {1: [KeyError("the reason")]}
    await run_for(listen(conn, seen, checkpoints=store, on_error=Park(unique("parked"))))
    assert (seen.checkpoints, store.stored) == ([0, 2], ["0", "1", "2"])
    event = await conn.read_event(unique("parked"), 0)
    assert (event.stream, event.number, event.data) == (unique("people"), 1, b"1")
    assert json.loads(event.link.metadata) == {"listener": unique("people"), "error": "KeyError"}
    # If it dies before it stores the checkpoint, the event is still parked only once.
    await store.store(unique("people"), "0@" + unique("people"))
    seen.errors = {1: [KeyError("the reason")]}
    await run_for(listen(conn, seen, checkpoints=store, on_error=Park(unique("parked"))))
    assert await conn.last_number(unique("parked")) == 0


@pytest.mark.server
async def test_two_events_with_one_id_are_both_parked(conn, seen):
    event = NewEvent("happened")
    for stream in (unique("order-1"), unique("order-2")):
        written = await conn.append(stream, event)
        seen.errors[written.position] = [KeyError()]
    listener = listen(conn, seen, ALL, filter=Filter.by_stream(unique("order-")), on_error=Park(unique("parked")))
    await run_for(listener)
    links = [link.data async for link in conn.read_stream(unique("parked"), resolve_links=False)]
    assert links == [f"0@{unique(stream)}".encode() for stream in ("order-1", "order-2")]


@pytest.mark.parametrize("concurrency", [1, 2])
@always_both_protocols
@pytest.mark.service_user
async def test_park_waits_for_the_server(conn, node, concurrency, store):
    calls = []

    async def handle(event):
        calls.append(event.number)
        if calls == [0]:
            node.faults.kill()
        await trio.sleep(1)
        if event.number == 0:
            raise KeyError

    await conn.append("people", new_events(1))
    listener = listen(conn, handle, checkpoints=store, on_error=Park("parked"), concurrency=concurrency)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.run)
        await trio.sleep(100)
        assert (calls, store.stored) == ([0], [])
        # A pause does not wait until then, and the event comes again.
        with trio.fail_after(node.settings.operation_timeout + 1):
            assert await listener.pause() is None
        listener.resume()
        await trio.sleep(100)
        node.faults.start()
        await conn.append("people", new_events(1))
        await trio.sleep(20)
        nursery.cancel_scope.cancel()
    # Concurrent handlers without a key begin in any order.
    assert calls == [0, 0, 1] or (concurrency > 1 and calls == [0, 1, 0])
    assert store.stored[-1] == "1"
    assert await conn.last_number("parked") == 0


class BatchHandler:
    """A handler that records its batches, fails if one has a bad event number, and stops at event 9."""

    def __init__(self, *bad):
        self.batches = []
        self.bad = bad

    async def __call__(self, events):
        await trio.lowlevel.checkpoint()
        numbers = [event.number for event in events]
        if found := set(numbers) & set(self.bad):
            raise KeyError(found)
        self.batches.append(numbers)
        return STOP if 9 in numbers else None


@pytest.mark.server
async def test_the_checkpoint_follows_each_batch(conn, store):
    handler = BatchHandler()
    await conn.append(unique("people"), new_events(9))
    listener = listen(conn, handler, checkpoints=store, batch=3, page_size=4)
    await run_for(listener)
    assert handler.batches == [[0, 1, 2], [3], [4, 5, 6], [7], [8]]
    assert store.stored == ["2", "3", "6", "7", "8"]
    assert listener.status.handled == 9
    await conn.append(unique("people"), new_events(2))
    await listener.run()
    assert store.stored[5:] == []


@pytest.mark.server
async def test_only_the_failing_events_of_a_batch_are_skipped_or_parked(conn, store):
    handler = BatchHandler(1, 4)
    await conn.append(unique("people"), new_events(6))
    await run_for(listen(conn, handler, checkpoints=store, batch=3, on_error=Retry(1, backoff=0.1, then=Skip())))
    assert handler.batches == [[0], [2], [3], [5]]
    assert store.stored[-1] == "5"
    await run_for(listen(conn, BatchHandler(1, 4), batch=3, on_error=Park(unique("parked"))))
    assert [event.number async for event in conn.read_stream(unique("parked"))] == [1, 4]
    with pytest.raises(KeyError):
        await listen(conn, BatchHandler(1), batch=3).run()


@pytest.mark.slow
async def test_concurrent_events_with_one_key_stay_in_order(conn, store):
    handled = defaultdict(list)
    active = most = 0

    async def handle(event):
        nonlocal active, most
        active += 1
        most = max(most, active)
        # The first key is slow, and each takes its own time.
        await trio.sleep(event.number % 7 + (50 if event.type == "0" else 0))
        handled[event.type].append(event.number)
        active -= 1

    await conn.append("people", [NewEvent(str(number % 5)) for number in range(100)])
    listener = listen(conn, handle, checkpoints=store, concurrency=4, key=lambda event: event.type)
    await run_for(listener, 5000)
    assert most == 4
    assert dict(handled) == {str(key): list(range(key, 100, 5)) for key in range(5)}
    assert store.stored[-1] == "99"
    assert [int(number) for number in store.stored] == sorted({int(number) for number in store.stored})
    assert listener.status.handled == 100


async def test_the_checkpoint_never_passes_an_unfinished_event(conn, store):
    seen = Seen(seconds=lambda event: 100 if event.number == 2 else 1)
    await conn.append("people", new_events(8))
    listener = listen(conn, seen, checkpoints=store, concurrency=3)
    async with running(listener):
        await trio.sleep(50)
        assert sorted(seen.checkpoints) == [0, 1, 3, 4, 5, 6, 7]
        assert (store.stored[-1], listener.status.place) == ("1", 1)
        # A pause waits for all events in flight.
        assert await listener.pause() == 7
    assert store.stored[-1] == "7"


async def test_a_filter_checkpoint_waits_for_unfinished_events(conn, store):
    await conn.append("order-1", new_events(1))
    noise = await conn.append("noise", new_events(1))
    slow = Seen(seconds=lambda event: 10)
    listener = listen(conn, slow, ALL, checkpoints=store, filter=Filter.by_stream("order-"), concurrency=2)
    async with running(listener):
        await trio.sleep(5)
        assert store.stored == []
        assert await listener.pause() >= noise.position
    assert listener.status.handled == 1


async def test_stop_from_one_concurrent_handler_ends_the_listener(conn, store):
    """Running handlers finish, no others start, and all events from the stopped one on are delivered again."""
    seen = Seen(seconds=lambda event: 9 - event.number, stop_at=1)
    await conn.append("people", new_events(9))
    listener = listen(conn, seen, checkpoints=store, concurrency=3)
    await listener.run()
    assert sorted(seen.checkpoints) in ([0, 2], [0, 2, 3])
    assert store.stored == ["0"]
    seen.stop_at = None
    await run_for(listener, 100)
    assert set(seen.checkpoints) == set(range(9))


async def test_a_pause_interrupts_the_backoff_of_a_concurrent_handler(conn, store, seen):
    await conn.append("people", new_events(6))
    seen.errors = {2: [KeyError()]}
    retry = Retry(1, backoff=1000, max_backoff=1000)
    listener = listen(conn, seen, checkpoints=store, concurrency=2, key=lambda event: event.number % 2, on_error=retry)
    async with running(listener):
        await trio.sleep(5)
        assert sorted(seen.checkpoints) == [0, 1, 3, 5]
        assert await listener.pause() == 1
        listener.resume()
        await seen.wait_for(8)
        # Later events are delivered again even if they were finished, each key in order.
        assert sorted(seen.checkpoints[4:]) == [2, 3, 4, 5]
        assert seen.checkpoints.index(2) < seen.checkpoints.index(4)


async def test_a_new_event_of_an_idle_listener_needs_one_step_of_its_task(conn, autojump_clock):
    class Steps(trio.abc.Instrument):
        def before_task_step(self, task):
            steps.append(task)

    async def handle(event):  # noqa: ASYNC124 - a handler that does not wait
        tasks.append(trio.lowlevel.current_task())

    steps, tasks = [], []
    async with running(listen(conn, handle, checkpoint_events=100)):
        await trio.sleep(1)
        await conn.append(unique("people"), NewEvent("Born"))
        await trio.sleep(1)
        trio.lowlevel.add_instrument(instrument := Steps())
        await conn.append(unique("people"), NewEvent("Born"))
        await trio.sleep(1)
        trio.lowlevel.remove_instrument(instrument)
    assert steps.count(tasks[1]) == 1
