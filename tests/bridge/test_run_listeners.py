"""`run_listeners` under asyncio and in blocking code."""

import asyncio
import logging
import threading
import time
from contextvars import ContextVar

import pytest

from tests.support.bridge_apis import PATIENCE, wait_until, write
from trio_extreme import (
    ConnectFailed,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    Settings,
    aio,
    blocking,
    run_listeners,
)
from trio_extreme.testing.threaded import serve_event_store

tenant = ContextVar("tenant")


@pytest.fixture(params=["4.1.1", "26.1"])
def settings(request):
    with serve_event_store(version=request.param) as serving:
        write(serving.settings, 3, group=True)
        yield serving.settings


def of_each_kind(module, conn, handle):
    listener = module.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints())
    return (
        listener,
        module.GroupListener(conn, "people", "group", handle),
        module.FanoutListener(conn, "people", handle),
    )


def test_under_asyncio_all_kinds_finish_their_events_and_no_task_is_left(settings):
    async def handle(event):
        if event.number == 3:
            begun.append(tenant.get())
            await asyncio.sleep(0.2)
            finished.append(event.number)

    async def main():
        tenant.set("ana")
        async with aio.open_connection(settings) as conn:
            async with aio.run_listeners(*of_each_kind(aio, conn, handle)) as running:
                await running.settle()
                assert (running.is_ready, len(running.status["listeners"])) == (True, 3)
                await conn.append("people", NewEvent("Last"))
                while len(begun) < 3:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.01)
            assert (asyncio.all_tasks(), running.is_ready) == ({asyncio.current_task()}, False)

    begun, finished = [], []
    asyncio.run(main())
    assert (begun, finished) == (["ana"] * 3, [3] * 3)


def test_in_blocking_code_all_kinds_run_side_by_side_and_no_thread_is_left(settings):
    def handle(event):
        if event.number == 3:
            together.wait(PATIENCE)
            time.sleep(0.1)  # The block ends meanwhile.
            finished.append((tenant.get(), threading.current_thread()))

    together, finished, token = threading.Barrier(4), [], tenant.set("ana")
    with (
        blocking.open_connection(settings) as conn,
        blocking.run_listeners(*of_each_kind(blocking, conn, handle)) as running,
    ):
        running.settle()
        conn.append("people", NewEvent("Last"))
        together.wait(PATIENCE)
    tenant.reset(token)
    assert [(name, thread.is_alive()) for name, thread in finished] == [("ana", False)] * 3


@pytest.mark.slow
def test_under_asyncio_an_error_ends_the_block_and_a_timeout_is_graceful(settings):
    async def fail(event):
        await asyncio.sleep(0.1)
        raise KeyError

    async def slow(event):
        await asyncio.sleep(0.5)
        finished.append(event.number)

    async def run(handle, seconds):
        async with aio.run_listeners(aio.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints())):
            await asyncio.sleep(seconds)

    async def main():
        async with conn:
            with pytest.raises(KeyError):
                await run(fail, PATIENCE)
            assert asyncio.current_task().cancelling() == 0
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(run(slow, PATIENCE), 0.3)

    conn, finished = aio.open_connection(settings), []
    asyncio.run(main())
    assert finished == [0]


@pytest.mark.parametrize("error", [KeyError, SystemExit])
def test_in_blocking_code_an_error_ends_the_wait(settings, error):
    def fail(event):
        time.sleep(0.1)  # The block begins meanwhile.
        raise error

    with blocking.open_connection(settings) as conn:
        listeners = [
            blocking.Listener(conn, name, fail, checkpoints=MemoryCheckpoints()) for name in ("people", "other")
        ]
        with pytest.raises(error), blocking.fail_after(PATIENCE), blocking.run_listeners(*listeners) as running:
            running.wait()


def test_a_scope_around_the_block_does_not_cancel_the_calls_of_a_handler(settings):
    def handle(event):
        scope.cancel()
        time.sleep(0.1)  # The cancellation ends the block meanwhile.
        conn.append("mails", NewEvent("Sent"))

    store = MemoryCheckpoints()
    with blocking.open_connection(settings) as conn:
        listener = blocking.Listener(conn, "people", handle, checkpoints=store)
        with blocking.CancelScope() as scope, blocking.run_listeners(listener) as running:
            running.wait()
        assert (scope.cancelled_caught, conn.last_number("mails"), listener.status.place) == (True, 0, 0)


@pytest.mark.slow
def test_a_blocking_handler_that_outlasts_the_grace_period_is_waited_for(settings, caplog):
    def handle(event):
        has_begun.set()
        wait_until(lambda: "waits for its handler, which cannot be cancelled" in caplog.text)
        finished.append(event.number)

    has_begun, finished = threading.Event(), []
    with blocking.open_connection(settings) as conn:
        listener = blocking.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints())
        with blocking.run_listeners(listener, grace=0.1):
            assert has_begun.wait(PATIENCE)
    assert finished == [0]
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * 2


def test_a_connection_that_does_not_open_is_raised():
    async def refuse(host, port):
        raise ConnectionRefusedError

    async def main():
        conn = aio.open_connection(settings, connect=refuse)
        async with aio.run_listeners(aio.FanoutListener(conn, "people", asyncio.sleep)):
            pytest.fail("it has begun")

    settings = Settings(first_attempts=1)
    conn = blocking.open_connection(settings, connect=refuse)
    with pytest.raises(ConnectFailed), blocking.run_listeners(blocking.FanoutListener(conn, "people", print)):
        pytest.fail("it has begun")
    with pytest.raises(ConnectFailed):
        asyncio.run(main())


async def test_listeners_of_another_module_are_rejected():
    listener = aio.FanoutListener(aio.open_connection(Settings()), "people", asyncio.sleep)
    with pytest.raises(InvalidArgument, match=r"a listener of trio_extreme\.blocking, not a trio_extreme\.aio\.Fanout"):
        blocking.run_listeners(listener).__enter__()
    with pytest.raises(InvalidArgument, match="use the run_listeners of that module"):
        await run_listeners(listener).__aenter__()
