"""Under asyncio and in blocking code, a `GroupListener` handles a list of events in one thread switch."""

import asyncio
import threading
from contextvars import ContextVar

import pytest

from tests.support.bridge_apis import AIO, PATIENCE, in_face, opened, rest_of_group, running, until, write
from trio_extreme import STOP, NewEvent, Park, Retry, aio
from trio_extreme.bridge.calls import Callback

COUNT = 200


@pytest.fixture
def switches(monkeypatch):
    """A list with an item for each change of threads to the user's code."""
    found, wait = [], Callback.wait
    monkeypatch.setattr(Callback, "wait", lambda callback: found.append(None) or wait(callback))
    return found


def listen(face, conn, handle, **options):
    return face.module.GroupListener(conn, "people", "group", face.function(handle), **{"in_flight": 500} | options)


# The default window grows only over gRPC. For TCP, the manual advises a fixed one.
@pytest.mark.parametrize(("version", "in_flight"), [("26.1", None), pytest.param("4.1.1", 150, marks=pytest.mark.long)])
@in_face
async def test_a_backlog_needs_few_changes_of_thread(face, settings, switches, in_flight):
    variable, seen = ContextVar("variable", default=None), []

    async def handle(event):
        seen.append((event.number, variable.get(), face.place()))
        variable.set(event.number)
        return STOP if event.number == 2999 else None

    write(settings, 3000, group=True)
    async with opened(face, settings) as conn:
        listener = listen(face, conn, handle, in_flight=in_flight)
        await face.do(listener.run())
    assert seen == [(number, None, face.place()) for number in range(3000)]
    assert listener.status.handled == 2999
    assert len(switches) < 1500
    assert rest_of_group(settings) == ([2999], [])


@in_face
async def test_on_error_applies_to_one_event_of_a_list(face, settings, switches):
    seen = []

    async def handle(event):
        seen.append(event.number)
        if event.number in (0, 70, 71):
            raise KeyError
        return STOP if event.number == 150 else None

    write(settings, COUNT, group=True)
    async with opened(face, settings) as conn:
        await face.do(listen(face, conn, handle, on_error=Retry(1, backoff=0.001, then=Park())).run())
    assert seen == sorted([*range(151), 0, 70, 71])
    assert len(switches) < 50
    assert rest_of_group(settings) == (list(range(150, COUNT)), [0, 70, 71])


@in_face
async def test_no_call_follows_one_that_has_stopped_the_listener(face, settings):
    seen = []

    async def handle(event):
        seen.append(event.number)
        if event.number == 50:
            listener.stop()

    write(settings, COUNT, group=True)
    async with opened(face, settings) as conn:
        listener = listen(face, conn, handle)
        await face.do(listener.run())
    assert seen == list(range(51))
    assert rest_of_group(settings) == (list(range(51, COUNT)), [])


@in_face
async def test_earlier_events_are_acked_during_a_call_and_cancelling_acks_no_later_one(face, settings):
    seen = []

    async def handle(event):
        seen.append(event.number)
        if event.number == 50:
            await (asyncio.Event().wait() if face is AIO else face.do(next(iter(silent))))

    write(settings, COUNT, group=True)
    async with opened(face, settings) as conn, face.block(conn.subscribe("nothing")) as silent:
        listener = listen(face, conn, handle)
        opening = face.block(face.module.open_admin(settings))
        async with running(face, listener), opening as admin, face.fail_after(PATIENCE):
            while (await face.do(admin.group("people", "group"))).summary.in_flight != COUNT - 50:
                await face.sleep(0.01)
    assert (seen, listener.status.handled) == (list(range(51)), 50)
    assert rest_of_group(settings) == (list(range(50, COUNT)), [])


@in_face
async def test_the_rest_of_a_list_is_dropped_with_its_connection(face, server, settings):
    seen = []

    async def handle(event):
        seen.append((event.number, event.retry_count or 0))
        if seen[-1] == (50, 0):
            server.call(lambda node: node.faults.kill_connections())
            await face.do(conn.last_number("people"))
        return STOP if event.number == COUNT - 1 else None

    write(settings, COUNT, group=True)
    async with opened(face, settings) as conn:
        await face.do(listen(face, conn, handle).run())
    assert [each for each in seen if each[0] > 50] == [(number, 1) for number in range(51, COUNT)]


@in_face
async def test_a_link_in_a_list_is_still_checked(face, settings):
    write(settings, 50, group=True, resolve_link_tos=False)
    handlers, seen = face.module.Handlers(), []

    @face.function
    async def handle(event):
        seen.append(event.number)

    async with opened(face, settings) as conn:
        first = await face.do(conn.read_event("people", 0))
        handlers.on(first.type)(handle)
        await face.do(conn.append("people", [NewEvent("$>", b"0@people"), NewEvent(first.type)]))
        with pytest.raises(ValueError, match="delivers links instead of events"):
            async with face.fail_after(PATIENCE):
                await face.do(face.module.GroupListener(conn, "people", "group", handlers, in_flight=500).run())
    assert seen == list(range(50))


@in_face
async def test_a_handler_that_never_waits_lets_other_tasks_run(settings):
    turns, seen = [], []

    async def handle(event):
        seen.append(len(turns))
        threading.Event().wait(0.002)
        return STOP if event.number == 60 else None

    async def take_turns():
        while True:
            turns.append(None)
            await asyncio.sleep(0)

    write(settings, COUNT, group=True)
    async with aio.open_connection(settings) as conn, asyncio.TaskGroup() as tasks:
        other = tasks.create_task(take_turns())
        await listen(AIO, conn, handle).run()
        other.cancel()
    assert len(set(seen)) > 10


@in_face
async def test_a_graceful_stop_reports_a_call_that_it_interrupts(settings, caplog):
    is_stuck = asyncio.Event()

    async def handle(event):
        if event.number == 50:
            is_stuck.set()
            await asyncio.Event().wait()

    write(settings, COUNT, group=True)
    async with aio.open_connection(settings) as conn, aio.run_listeners(listen(AIO, conn, handle), grace=0.1):
        await is_stuck.wait()
    assert "events that may be repeated: 1" in caplog.text
    assert rest_of_group(settings) == (list(range(50, COUNT)), [])


@in_face
async def test_several_tasks_take_no_lists(face, settings):
    seen = []

    async def handle(event):
        if event.number == 0:
            await until(face, lambda: len(seen) == COUNT - 1)
            return STOP
        seen.append(event.number)
        return None

    write(settings, COUNT, group=True)
    async with opened(face, settings) as conn:
        await face.do(listen(face, conn, handle, concurrency=2).run())
    assert seen == list(range(1, COUNT))
