"""Programs cancel tasks without awaiting them, cancel all tasks at once, and cancel the task of a handler."""

import asyncio
import subprocess
import sys
from contextlib import suppress
from math import inf

import pytest
import trio

from tests.support.bridge_apis import AIO, PATIENCE, cancel, handled_by, in_face, store_for, until, wait_until, write
from tests.support.helpers import new_events
from trio_extreme import STOP, Handlers, MemoryCheckpoints, Retry, StreamNotFound, aio
from trio_extreme.bridge.on_asyncio import AsyncioCall

pytestmark = pytest.mark.versions("26.1")


def cancel_tasks(*, but=None):
    for task in asyncio.all_tasks() - {but}:
        task.cancel()


@pytest.mark.parametrize("is_transactional", [False, True])
@pytest.mark.parametrize("batch", [None, 10])
def test_a_handler_that_swallows_the_end_of_the_loop_has_not_finished(settings, batch, is_transactional):
    write(settings, 3)
    store = store_for(AIO) if is_transactional else MemoryCheckpoints()
    handlers = Handlers()
    begun = []
    tasks = []

    @handlers.otherwise
    async def handle(event, *_):
        begun.append(event.number)
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(PATIENCE)

    async def main():
        tasks.append(asyncio.create_task(aio.Listener(conn, "people", handlers, checkpoints=store, batch=batch).run()))
        await until(AIO, lambda: begun)

    conn = aio.open_connection(settings)
    asyncio.run(main())
    asyncio.run(conn.close())
    checkpoint = store.checkpoint if is_transactional else store._texts.get("people")
    assert (begun, checkpoint, tasks[0].cancelled()) == ([0], None, True)


@pytest.mark.parametrize("cancels_itself", [False, True])
@in_face
async def test_a_handler_that_cancels_its_listener_and_returns_has_finished(settings, cancels_itself):
    write(settings, 1)
    store = MemoryCheckpoints()
    test = asyncio.current_task()

    async def handle(event):
        if cancels_itself:
            cancel_tasks(but=test)
        else:
            running.cancel()

    async with aio.open_connection(settings) as conn:
        running = asyncio.create_task(aio.Listener(conn, "people", handle, checkpoints=store).run())
        await asyncio.wait([running])
    assert (running.cancelled(), handled_by(store._texts.get("people"))) == (True, 1)


@pytest.mark.parametrize("swallows", [False, True])
@pytest.mark.parametrize("batch", [None, 10])
@in_face
async def test_a_watchdog_that_cancels_a_handler_does_not_stop_the_listener(settings, batch, swallows):
    write(settings, 5)
    handlers = Handlers()
    calls = []

    @handlers.otherwise
    async def handle(event):
        calls.append(event.number)
        if calls == [0, 1, 2]:
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            with suppress(*[asyncio.CancelledError] * swallows):
                await asyncio.sleep(PATIENCE)
        return STOP if event.number == 4 else None

    async with aio.open_connection(settings) as conn:
        retry = Retry(1, backoff=0.001)
        store = MemoryCheckpoints()
        await aio.Listener(conn, "people", handlers, checkpoints=store, batch=batch, on_error=retry).run()
    assert calls == ([0, 1, 2, 3, 4] if swallows else [0, 1, 2, 2, 3, 4])


@pytest.fixture
def cancel_late(monkeypatch):
    """A function that cancels a wait for an iterator. That wait still gets its outcome, just before the next begins."""
    start = AsyncioCall.start

    async def cancel_late(iterator):
        held_back = []

        def hold_back(call):
            held_back.append(call)

        def start_second(call):
            monkeypatch.setattr(AsyncioCall, "start", start)
            start(held_back[0])
            wait_until(lambda: held_back[0]._has_ended)
            start(call)

        monkeypatch.setattr(AsyncioCall, "start", hold_back)
        waiting = asyncio.ensure_future(anext(iterator))
        await until(AIO, lambda: held_back)
        monkeypatch.setattr(AsyncioCall, "start", start_second)
        # Otherwise the next wait would first let the cancelled task run.
        iterator._turn_ends = inf
        waiting.cancel()
        return waiting

    return cancel_late


@in_face
async def test_a_cancelled_wait_does_not_hide_that_a_stream_is_missing(settings, cancel_late):
    async with aio.open_connection(settings) as conn:
        reader = conn.read_stream("missing")
        waiting = await cancel_late(reader)
        with pytest.raises(StreamNotFound):
            await anext(reader)
        assert [event async for event in reader] == []
        await cancel(waiting)


@in_face
async def test_a_read_gets_what_a_cancelled_wait_delivers_late(settings, cancel_late):
    write(settings, 3)
    async with aio.open_connection(settings) as conn:
        reader = conn.read_stream("people")
        waiting = await cancel_late(reader)
        assert [event.number async for event in reader] == [0, 1, 2]
        await cancel(waiting)


@in_face
async def test_a_read_gets_a_last_page_that_arrives_while_it_looks_for_one(settings):
    def take_just_too_early(*_):
        del source.take
        source.is_complete = True

    write(settings, 3)
    async with aio.open_connection(settings) as conn:
        reader = conn.read_stream("people")
        await anext(reader)
        source = reader._source
        source.is_complete = False
        source.take = take_just_too_early
        assert [event.number async for event in reader] == [1, 2]


@in_face
async def test_only_a_wait_that_is_not_cancelled_keeps_a_second_task_away(settings, monkeypatch):
    async with aio.open_connection(settings) as conn, conn.subscribe_live("people") as events:
        first = asyncio.ensure_future(anext(events))
        await until(AIO, lambda: events._bound[1]._busy)
        with pytest.raises(trio.BusyResourceError):
            await anext(events)
        # The cancellation does not reach Trio's thread in time.
        with monkeypatch.context() as patch:
            patch.setattr(AsyncioCall, "_cancel", lambda call: None)
            first.cancel()
            second = asyncio.ensure_future(anext(events))
            await conn.ping()
            await conn.ping()
        await conn.append("people", new_events(2))
        assert [(await second).number, (await anext(events)).number] == [0, 1]
        await cancel(first)


@in_face
async def test_a_cancelled_subscription_ends_although_events_are_ready(settings):
    write(settings, 3)
    async with aio.open_connection(settings) as conn, conn.subscribe("people") as events:
        await anext(events)
        events.cancel()
        assert [event async for event in events] == []


CLOSING_ITS_LOOP = """
import asyncio, time
from trio_extreme import ListenerState, MemoryCheckpoints, NewEvent, Skip, aio, blocking
from trio_extreme.testing import serve_event_store

async def handle(event):
    pass

with serve_event_store(version="{version}") as node, blocking.open_connection(node.connection_string) as writer:
    writer.create_persistent("people", "group")
    writer.append("people", NewEvent("Born"))
    conn = aio.open_connection(node.connection_string)
    listener = aio.{listener}
    loop = asyncio.new_event_loop()
    task = loop.create_task(listener.run())
    while not listener.status.handled:
        loop.run_until_complete(asyncio.sleep(0.01))
    loop.close()
    writer.append("people", NewEvent("Born"))
    while listener.status.state is not ListenerState.STOPPED:
        time.sleep(0.01)  # without a loop, nothing can await the listener
    print(listener.status.handled)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "listener",
    [
        'Listener(conn, "people", handle, checkpoints=MemoryCheckpoints(), on_error=Skip())',
        'GroupListener(conn, "people", "group", handle, on_error=Skip())',
    ],
)
@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
def test_a_listener_whose_loop_is_closed_stops_and_skips_no_event(listener, version):
    program = CLOSING_ITS_LOOP.format(listener=listener, version=version)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert "skipped" not in done.stderr
    assert done.stdout == "1\n"
