"""Runs a listener with each API and each driver at the same time, so that they wait for one timeout together."""

import threading
from contextlib import ExitStack, contextmanager

import trio

import trio_extreme
from tests.support.bridge_apis import AIO, PATIENCE
from tests.support.drivers import DRIVERS, Own, Replica

# The face of asyncio only awaits a statement, which works with Trio too.
TRIO = Own(AIO)
STORES = {"own-trio": TRIO, **DRIVERS}


class TrioReplica(Replica):
    """A `Replica` with Trio's API."""

    def __init__(self, settings, store, handle, **options):
        async def run():
            async with trio_extreme.open_connection(settings) as conn:
                self.listener = trio_extreme.Listener(conn, "people", handle, checkpoints=store, **options)
                is_ready.set()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(run_listener)
                    await trio.to_thread.run_sync(self._is_over.wait)
                    nursery.cancel_scope.cancel()

        async def run_listener():
            try:
                await self.listener.run()
            except Exception as error:  # noqa: BLE001 - the test looks at it
                self.error = error
                self._is_over.set()

        is_ready = threading.Event()
        self.error = None
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=[run])
        self._thread.start()
        assert is_ready.wait(PATIENCE)

    def stop(self):
        self._is_over.set()
        self._thread.join(PATIENCE)
        assert not self._thread.is_alive()


@contextmanager
def listeners(settings, make_store, handle, names=STORES, **options):
    """Yield a replica for each name in `STORES`. Call `make_store(driver)` and `handle(name, event, db)`."""

    def start(name):
        async def handle_event(event, db):
            await handle(name, event, db)

        driver = STORES[name]
        if driver is TRIO:
            return TrioReplica(settings, make_store(driver), handle_event, name=name, **options)
        return Replica(driver, settings, make_store(driver), handle_event, name=name, **options)

    with ExitStack() as stack:
        started = []
        for name in names:
            started.append(start(name))
            stack.callback(started[-1].stop)
        yield started
