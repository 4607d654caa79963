"""An interruption counts, even if Trio's thread hears of it only after the work that it was meant to interrupt."""

import asyncio
import signal
import threading
import time

import pytest

from tests.support.bridge_apis import PATIENCE, cancel, in_face, rest_of_group, wait_until, write
from tests.telemetry.conftest import spans
from trio_extreme import (
    InvalidArgument,
    InvalidTransaction,
    MemoryCheckpoints,
    NakAction,
    NewEvent,
    Skip,
    aio,
    blocking,
)
from trio_extreme.bridge import on_threads
from trio_extreme.client.transaction import Transaction
from trio_extreme.telemetry import instrument

__all__ = ["spans"]

pytestmark = [pytest.mark.slow, pytest.mark.versions("23.10")]


# --- transactions


@pytest.mark.parametrize("is_traced", [False, True])
@in_face
async def test_a_write_that_is_cancelled_after_its_success_is_not_committed(settings, spans, is_traced):
    async with aio.open_connection(settings) as plain:
        conn = instrument(plain, tracer_provider=spans.provider) if is_traced else plain
        tx = await conn.transaction("s", expected=-1).__aenter__()
        writing = asyncio.create_task(tx.write(NewEvent("Withdrawn")))
        await asyncio.sleep(0)
        # This blocks the event loop, so that the task cannot take the result.
        wait_until(lambda: "1 events written" in repr(tx))
        await cancel(writing)
        with pytest.raises(InvalidTransaction, match="was cancelled"):
            await tx.write(NewEvent("Withdrawn"))
        with pytest.raises(InvalidTransaction, match="was cancelled"):
            await tx.__aexit__(None, None, None)
        assert await conn.last_number("s") is None


def test_nor_is_one_that_is_cancelled_before_it_begins(settings):
    def cancel_first_write(tx):
        with blocking.CancelScope() as scope:
            scope.cancel()
            tx.write(NewEvent("Withdrawn"))

    with blocking.open_connection(settings) as conn:
        with pytest.raises(InvalidTransaction), conn.transaction("s", expected=-1) as tx:
            cancel_first_write(tx)
        assert conn.last_number("s") is None


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])
def test_nor_is_one_that_a_signal_handler_interrupts_after_its_success(settings, monkeypatch, kind):
    is_raised = threading.Event()
    original = Transaction.write

    def interrupt(*_):
        is_raised.set()
        raise kind

    async def write_and_signal(tx, events):
        await original(tx, events)
        signal.raise_signal(signal.SIGINT)
        is_raised.wait(PATIENCE)

    monkeypatch.setattr(Transaction, "write", write_and_signal)
    before = signal.signal(signal.SIGINT, interrupt)
    try:
        with blocking.open_connection(settings) as conn:
            with pytest.raises(InvalidTransaction), conn.transaction("s", expected=-1) as tx, pytest.raises(kind):
                tx.write(NewEvent("Withdrawn"))
            assert conn.last_number("s") is None
    finally:
        signal.signal(signal.SIGINT, before)


@in_face
async def test_a_rejected_write_leaves_the_transaction_usable(face, settings):
    async with face.block(face.module.open_connection(settings)) as conn:
        async with face.block(conn.transaction("s", expected=-1)) as tx:
            with pytest.raises(InvalidArgument):
                await face.do(tx.write("Withdrawn"))
            await face.do(tx.write(events=NewEvent("Withdrawn")))
        assert tx.result.last == 0


# --- handlers whose cleanup fails


def skipping_listener(module, kind, conn, handle):
    if kind == "group":
        return module.GroupListener(conn, "people", "group", handle, on_error=NakAction.SKIP)
    return module.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints(), on_error=Skip())


@pytest.mark.parametrize("kind", ["group", "checkpoints"])
def test_a_cancelled_blocking_listener_skips_no_event(settings, caplog, monkeypatch, kind):
    write(settings, 1, group=True)
    scope = blocking.CancelScope()
    serve = on_threads._serve
    # Trio's thread gets time to act on the handler's error before this thread continues.
    monkeypatch.setattr(on_threads, "_serve", lambda callback: (serve(callback), time.sleep(0.1)))

    def handle(_):
        try:
            scope.cancel()
            conn.ping()
        finally:
            raise OSError("cannot release the lease")

    with blocking.open_connection(settings) as conn, scope:
        skipping_listener(blocking, kind, conn, handle).run()
    assert scope.cancelled_caught
    assert "skipped" not in caplog.text
    assert rest_of_group(settings) == ([0], [])


@pytest.mark.parametrize("kind", ["group", "checkpoints"])
@in_face
async def test_nor_does_one_whose_handler_is_cancelled_first_as_at_the_end_of_asyncio_run(settings, caplog, kind):
    write(settings, 1, group=True)
    handlers = asyncio.Queue()

    async def handle(_):
        handlers.put_nowait(asyncio.current_task())
        try:
            await asyncio.sleep(PATIENCE)
        finally:
            raise OSError("cannot roll back")

    async with aio.open_connection(settings) as conn:
        running = asyncio.create_task(skipping_listener(aio, kind, conn, handle).run())
        (await handlers.get()).cancel()
        # Trio's thread gets time to act between the two cancellations.
        asyncio.get_running_loop().call_soon(time.sleep, 0.1)
        await cancel(running)
    assert "skipped" not in caplog.text
    assert rest_of_group(settings) == ([0], [])
