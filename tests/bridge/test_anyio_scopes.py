"""anyio repeats a cancellation at every turn of the loop. A wait that outlasts it must let the loop sleep."""

import asyncio
import selectors
import sys
from contextlib import asynccontextmanager

import anyio
import pytest

from tests.support.bridge_apis import AIO, PATIENCE, cancel, in_face, running, until, write
from trio_extreme import STOP, MemoryCheckpoints, SqliteCheckpoints, aio


class CountingSelector(selectors.DefaultSelector):
    turns = 0

    def select(self, timeout=None):
        self.turns += 1
        return super().select(timeout)


class CountingLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self.selector = CountingSelector()
        super().__init__(self.selector)


def run_counting(main):
    with asyncio.Runner(loop_factory=CountingLoop) as runner:
        runner.run(asyncio.wait_for(main, PATIENCE))


async def loop_sleeps():
    selector = asyncio.get_running_loop().selector
    before = selector.turns
    await asyncio.sleep(0.2)
    return selector.turns - before < 200


@pytest.mark.parametrize("is_body_cancelled", [True, False])
def test_a_graceful_stop_sleeps_and_then_raises_the_cancellation(settings, is_body_cancelled):
    async def main():
        async def handle(event):
            await is_in_body.wait()
            is_in_handler.set()
            await asyncio.sleep(0.01)
            scope.cancel()
            found.append(await loop_sleeps())

        async with aio.open_connection(settings) as conn:
            with anyio.CancelScope() as scope:
                async with aio.run_listeners(aio.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints())):
                    is_in_body.set()
                    await (anyio.sleep_forever() if is_body_cancelled else is_in_handler.wait())
        assert (found, scope.cancelled_caught, asyncio.current_task().cancelling()) == ([True], True, 0)

    found = []
    is_in_body = asyncio.Event()
    is_in_handler = asyncio.Event()
    write(settings, 1)
    run_counting(main())


def test_a_cancelled_call_sleeps_while_its_handler_cleans_up(settings):
    async def main():
        async def handle(event):
            scope.cancel()
            try:
                await anyio.sleep_forever()
            finally:
                found.append(await loop_sleeps())  # noqa: ASYNC102 - no Trio

        async with aio.open_connection(settings) as conn:
            with anyio.CancelScope() as scope:
                await aio.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints()).run()
        assert (found, scope.cancelled_caught, asyncio.current_task().cancelling()) == ([True], True, 0)

    found = []
    write(settings, 1)
    run_counting(main())


def test_a_cancelled_handler_sleeps_until_sqlite_has_finished(settings, tmp_path):
    async def handle(event, db):
        def slow():
            loop.call_soon_threadsafe(scope.cancel)
            found.append(asyncio.run_coroutine_threadsafe(loop_sleeps(), loop).result(PATIENCE))

        loop = asyncio.get_running_loop()
        await db.run(lambda connection: connection.create_function("slow", 0, slow))
        with anyio.CancelScope() as scope:
            await db.execute("SELECT slow()")
        assert (found, scope.cancelled_caught) == ([True], True)
        return STOP

    async def main():
        async with aio.open_connection(settings) as conn:
            await aio.Listener(conn, "people", handle, checkpoints=SqliteCheckpoints(tmp_path / "model.db")).run()

    found = []
    write(settings, 1)
    run_counting(main())


def test_an_idle_listener_sleeps_in_a_cancelled_scope_of_its_store(settings):
    class Store(aio.Checkpoints):
        async def load(self, name):
            return None

        async def store(self, name, checkpoint):
            pass

        @asynccontextmanager
        async def hold(self, name):
            with anyio.CancelScope() as self.scope:  # noqa: ASYNC100 - the block waits
                yield

    async def main():
        store = Store()
        async with aio.open_connection(settings) as conn:
            listener = aio.Listener(conn, "people", aio.Handlers(), checkpoints=store)
            async with running(AIO, listener):
                store.scope.cancel()
                assert await loop_sleeps()

    run_counting(main())


@pytest.mark.parametrize("has_anyio", [True, False])
@in_face
async def test_repeated_cancellations_of_asyncio_wait_for_the_handler(settings, has_anyio, monkeypatch):
    async def handle(event):
        log.append("began")
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(4):
                task.cancel()
                await asyncio.sleep(0.001)  # noqa: ASYNC102 - no Trio
            log.append("cleaned up")

    log = []
    if not has_anyio:
        monkeypatch.delitem(sys.modules, "anyio")
    write(settings, 1)
    async with aio.open_connection(settings) as conn:
        task = asyncio.create_task(aio.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints()).run())
        await until(AIO, lambda: log)
        await cancel(task)
        assert (log, task.cancelled()) == (["began", "cleaned up"], True)
