"""Without `batch`, a listener with `MemoryCheckpoints` handles a list in one thread switch."""

import threading

from tests.support.bridge_apis import handled_by, in_face, opened, running, until, write
from trio_extreme import STOP, MemoryCheckpoints, Retry, Skip
from trio_extreme.bridge.calls import Callback


@in_face
async def test_a_backlog_needs_few_switches_and_repeats_only_the_event_that_fails(face, settings, monkeypatch):
    async def handle(event):
        calls.append(event.number)
        if event.number == 50:
            raise KeyError
        return STOP if event.number == 90 else None

    calls, switches, store, original = [], [], MemoryCheckpoints(), Callback.wait
    monkeypatch.setattr(Callback, "wait", lambda callback: switches.append(callback) or original(callback))
    write(settings, 100)
    async with opened(face, settings) as conn:
        options = {"checkpoints": store, "on_error": Retry(1, 0, then=Skip())}
        await face.do(face.module.Listener(conn, "people", face.function(handle), **options).run())
    assert (calls, handled_by(store._texts["people"]), len(switches) <= 6) == (sorted([*range(91), 50]), 90, True)


@in_face
async def test_a_slow_event_hides_no_earlier_one_and_a_pause_begins_after_it(face, settings):
    async def handle(event):
        if event.number == 20:
            await face.do(listener.reached(19))
        if event.number == 30:
            await until(face, released.is_set)

    released, store = threading.Event(), MemoryCheckpoints()
    write(settings, 100)
    async with opened(face, settings) as conn:
        listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=store)
        observer = face.module.Listener(conn, "people", face.function(handle), checkpoints=store)
        async with running(face, listener):
            await face.do(observer.reached(29))
            threading.Timer(0.2, released.set).start()
            assert await face.do(listener.pause()) == 30
