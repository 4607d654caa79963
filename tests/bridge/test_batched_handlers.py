"""`Handlers` with `batch=` and a store without transactions change threads once for a batch, and behave as before."""

import threading
from contextvars import ContextVar

import pytest

from tests.support.bridge_apis import until, write
from tests.support.checkpoint_texts import without_id
from tests.support.drivers import DRIVERS, replicas
from trio_extreme import STOP, MemoryCheckpoints, Retry, Skip
from trio_extreme.bridge.calls import Callback
from trio_extreme.testing.threaded import serve_event_store

trace = ContextVar("trace", default=None)


@pytest.fixture(params=["own-aio", "own-blocking"])
def driver(request):
    return DRIVERS[request.param]


@pytest.fixture
def start(driver):
    """Start a listener for 100 stored events. It has a store in memory, and its handler gets only the event."""
    with serve_event_store(version="4.1.1") as serving, replicas(driver, serving.settings, None) as start_replica:
        write(serving.settings, 100)
        yield lambda handle, **options: start_replica(handle, **{"store": MemoryCheckpoints(), "batch": 500} | options)


def test_a_batch_changes_threads_once_and_each_call_has_its_own_context(start, monkeypatch):
    async def handle(event):
        seen.append((event.number, trace.get()))
        trace.set(event.number)

    def wait(callback):
        changes.append(callback)
        return original(callback)

    seen, changes, original = [], [], Callback.wait
    monkeypatch.setattr(Callback, "wait", wait)
    start(handle).until_at(99)
    assert (seen, len(changes) <= 3) == ([(number, None) for number in range(100)], True)


def test_an_event_that_fails_is_retried_alone_and_no_other_is_repeated(start):
    async def handle(event):
        calls.append(event.number)
        if event.number in (50, 99):
            raise KeyError

    calls = []
    (replica := start(handle, on_error=Retry(2, 0, then=Skip()))).until_at(99)
    assert (calls, replica.status.errors) == (sorted([*range(100), 50, 50, 99, 99]), 6)


def test_stop_stores_the_checkpoint_of_the_event_before(start):
    async def handle(event):
        calls.append(event.number)
        return STOP if event.number == 50 else None

    calls, store = [], MemoryCheckpoints()
    assert start(handle, store=store).until_failed() is None
    assert (calls, without_id(store._texts)) == (list(range(51)), {"people": "49@people"})


def test_a_slow_event_hides_no_earlier_one_and_a_pause_begins_after_it(start, driver):
    async def handle(event):
        if event.number == 50:
            await driver.face.do(started[0].listener.reached(49))
            await until(driver.face, released.is_set)

    released, started = threading.Event(), []
    started.append(replica := start(handle, paused=True))
    replica.listener.resume()
    replica.until(lambda: replica.status.place == 49)
    threading.Timer(0.2, released.set).start()
    assert replica.call("pause") == 50


def test_a_handler_that_swallows_its_cancellation_ends_the_batch(start, driver):
    async def handle(event):
        calls.append(event.number)
        if event.number == 50:
            try:
                while True:
                    await driver.face.do(started[0]._conn.ping())
            except BaseException:  # noqa: ASYNC103, BLE001 - the mistake
                return  # noqa: ASYNC104 - as above

    calls, started = [], []
    started.append(replica := start(handle, paused=True))
    replica.listener.resume()
    replica.until(lambda: 50 in calls)
    replica.stop()
    assert calls == list(range(51))
