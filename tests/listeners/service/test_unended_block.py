"""A failure that the block of `run_listeners` cannot raise is logged. One that it raises is not."""

import asyncio
import logging
import threading
from contextlib import AsyncExitStack

import pytest
import trio

from tests.support.apis import each_api
from tests.support.bridge_apis import AIO, PATIENCE, until, wait_until
from trio_extreme import Listener, MemoryCheckpoints, NewEvent, aio, blocking, run_listeners
from trio_extreme.testing import serve_event_store

PRIVATE = NewEvent.json("Placed", {"name": "private"})


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


def check_report(caplog, kind="KeyError"):
    (message,) = errors(caplog)
    assert kind in message
    assert "in fail" in message
    assert "private" not in message
    return message


async def fail(event):
    raise KeyError(event.json()["name"])


@pytest.fixture
def settings(version, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.service.running._TIME_TO_LEAVE", 0.01)
    with serve_event_store(version=version, insecure=False) as server:
        yield server.settings


async def test_a_body_that_cannot_be_cancelled(conn, caplog, autojump_clock):
    async def serve():
        async with run_listeners(
            Listener(conn, "orders", fail, name="sales", checkpoints=MemoryCheckpoints())
        ) as running:
            with trio.CancelScope(shield=True):
                await conn.append("orders", PRIVATE)
                await trio.sleep(60)
                assert not running.is_ready

    with pytest.raises(KeyError):
        await serve()
    assert "'sales'" in check_report(caplog)


@pytest.mark.parametrize("seconds", [0, 7, 60])
async def test_a_raised_error_is_not_logged_while_another_listener_stops(conn, caplog, autojump_clock, seconds):
    async def slow(_):
        await trio.sleep(seconds)

    async def serve():
        async with run_listeners(
            *(Listener(conn, "orders", each, checkpoints=MemoryCheckpoints()) for each in (slow, fail))
        ):
            await conn.append("orders", PRIVATE)
            await trio.sleep_forever()

    began = trio.current_time()
    with pytest.raises(KeyError):
        await serve()
    assert trio.current_time() - began < min(seconds, 10) + 1
    assert errors(caplog) == []


class Abort(BaseException):
    """Stands for `SystemExit`, which would end the event loop."""


@pytest.mark.parametrize("kind", [KeyError, Abort])
def test_a_start_up_hook_whose_task_has_ended(settings, caplog, kind):
    async def fail(event):
        raise kind(event.json()["name"])

    async def main():
        stack = AsyncExitStack()
        async with aio.open_connection(settings) as conn:
            listener = aio.Listener(conn, "orders", fail, checkpoints=MemoryCheckpoints())
            running = await asyncio.create_task(stack.enter_async_context(aio.run_listeners(listener)))
            await conn.append("orders", PRIVATE)
            try:
                await until(AIO, lambda: errors(caplog))
                assert not running.is_ready
            finally:
                with pytest.raises(kind):
                    await stack.aclose()  # noqa: ASYNC102 - no Trio

    AIO.run(main())
    check_report(caplog, kind.__name__)


@pytest.mark.parametrize("kind", [KeyError, SystemExit])
def test_a_blocking_server(settings, caplog, kind):
    is_serving = threading.Event()

    def fail(event):
        is_serving.wait(PATIENCE)
        raise kind(event.json()["name"])

    with blocking.open_connection(settings) as conn:
        conn.append("orders", PRIVATE)
        listener = blocking.Listener(conn, "orders", fail, checkpoints=MemoryCheckpoints())

        def serve():
            with blocking.run_listeners(listener):
                is_serving.set()
                wait_until(lambda: errors(caplog))

        with pytest.raises(kind):
            serve()
    check_report(caplog, kind.__name__)


@each_api
def test_an_error_that_the_block_raises_is_not_logged(face, caplog):
    async def main(settings):
        async with face.block(face.module.open_connection(settings)) as conn:
            listener = face.module.Listener(conn, "orders", face.function(fail), checkpoints=MemoryCheckpoints())
            async with face.block(face.module.run_listeners(listener)) as running:
                await face.do(conn.append("orders", PRIVATE))
                await face.do(running.wait())

    with serve_event_store() as server, pytest.raises(KeyError):
        face.run(main(server.settings))
    assert errors(caplog) == []
