"""Under asyncio and in blocking code, a `FanoutListener` handles a list of events with one thread switch."""

from contextvars import ContextVar

import pytest

from tests.support.bridge_apis import in_face, opened, until, write
from trio_extreme import STOP
from trio_extreme.bridge.calls import Callback

COUNT = 400


async def serve(face, listener, settings):
    async with face.block(face.module.run_listeners(listener)) as service:
        write(settings, COUNT)
        await face.do(service.wait())


@in_face
async def test_a_burst_needs_few_thread_switches(face, settings, monkeypatch):
    variable, seen, switches, wait = ContextVar("variable", default=None), [], [], Callback.wait
    monkeypatch.setattr(Callback, "wait", lambda callback: switches.append(None) or wait(callback))

    async def handle(event):
        seen.append((event.number, variable.get(), face.place()))
        variable.set(event.number)
        return STOP if event.number == COUNT - 10 else None

    async with opened(face, settings) as conn:
        listener = face.module.FanoutListener(conn, "people", face.function(handle))
        await serve(face, listener, settings)
    assert [number for number, _, _ in seen] == list(range(COUNT - 9))
    assert {value for _, value, _ in seen} == {None}
    assert listener.handled == COUNT - 10
    assert len(switches) < COUNT / 2


@in_face
async def test_no_call_follows_an_error(face, settings):
    seen = []

    async def handle(event):
        seen.append(event.number)
        if event.number == 200:
            raise KeyError

    async with opened(face, settings) as conn:
        listener = face.module.FanoutListener(conn, "people", face.function(handle))
        with pytest.raises(KeyError):
            await serve(face, listener, settings)
    assert (seen, listener.handled) == (list(range(201)), 200)


@in_face
async def test_a_service_that_ends_finishes_the_current_call_and_not_the_list(face, settings):
    begun = []

    async def handle(event):
        begun.append(event.number)
        await face.sleep(0.05 if event.number >= 100 else 0)

    async with opened(face, settings) as conn:
        listener = face.module.FanoutListener(conn, "people", face.function(handle))
        async with face.block(face.module.run_listeners(listener)):
            write(settings, COUNT)
            await until(face, lambda: len(begun) > 100)
    assert listener.handled == len(begun) < 150
