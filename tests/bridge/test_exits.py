"""A `SystemExit` or `KeyboardInterrupt` of the program arrives as the same object, in every API and with tracing."""

import asyncio
import gc

import pytest
import trio

import trio_extreme
from trio_extreme import MemoryCheckpoints, NewEvent, aio, blocking
from trio_extreme.telemetry import instrument

pytestmark = pytest.mark.slow


class Shutdown(SystemExit):
    def __init__(self, *, reason):
        super().__init__(3)
        self.reason = reason


class Interrupt(KeyboardInterrupt):
    def __init__(self, *, reason):
        super().__init__()
        self.reason = reason


@pytest.fixture
def settings(event_store_server):
    yield event_store_server.settings
    # asyncio logs a task that an exit has ended when it is collected, which must not happen in another test.
    gc.collect()


async def use_async(api, settings, wrap, fail, place):
    async def handle(event):
        fail()

    async with api.open_connection(settings) as plain:
        conn = wrap(plain)
        await conn.append("orders", NewEvent("Placed"))
        if place == "block":
            async with conn.subscribe("orders"):
                fail()
        listener = api.Listener(conn, "orders", handle, checkpoints=MemoryCheckpoints())
        if place == "handler":
            await listener.run()
        async with api.run_listeners(listener) as running:
            await running.wait()


def on_trio(*args):
    trio.run(use_async, trio_extreme, *args)


def under_asyncio(*args):
    asyncio.run(use_async(aio, *args))


def in_blocking_code(settings, wrap, fail, place):
    with blocking.open_connection(settings) as plain:
        conn = wrap(plain)
        conn.append("orders", NewEvent("Placed"))
        if place == "block":
            with conn.subscribe("orders"):
                fail()
        listener = blocking.Listener(conn, "orders", lambda event: fail(), checkpoints=MemoryCheckpoints())
        if place == "handler":
            listener.run()
        with blocking.run_listeners(listener) as running:
            running.wait()


@pytest.mark.parametrize("place", ["block", "handler", "service"])
@pytest.mark.parametrize(("kind", "wrap"), [(Shutdown, lambda conn: conn), (Interrupt, instrument)])
@pytest.mark.parametrize("run", [on_trio, under_asyncio, in_blocking_code])
def test_it_keeps_its_identity_its_cause_and_its_context(settings, run, kind, wrap, place):
    raised = kind(reason="maintenance")
    cause = OSError()
    context = KeyError()

    def fail():
        try:
            raise context
        except KeyError:
            raise raised from cause

    with pytest.raises(kind) as caught:
        run(settings, wrap, fail, place)
    assert caught.value is raised
    assert (raised.__cause__, raised.__context__) == (cause, context)
