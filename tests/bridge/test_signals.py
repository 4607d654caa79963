"""A signal handler can raise at any call. Here a profiler raises instead, at one call after another."""

import asyncio
import gc
import sys
from itertools import count

import pytest
import trio

from tests.support.bridge_apis import BLOCKING, PATIENCE, handled_by, in_thread, store_for, write
from trio_extreme import STOP, CheckpointError, MemoryCheckpoints, aio, blocking

# As with a real signal, an exception can come before a coroutine has started.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:coroutine .* never awaited")]


@pytest.fixture(autouse=True)
def _drop_exceptions_in_finalizers(monkeypatch):
    monkeypatch.setattr(sys, "unraisablehook", id)
    yield
    gc.collect()


class SoftTimeLimitExceeded(Exception):
    """Celery's is an ordinary exception too."""


def interrupt(function, kind, first, second):
    """Raise at the call with the number `first`, and again `second` calls later. Return False if it ends before."""
    calls, later_calls = count(1), count(1)

    def profile(frame, event, argument):
        if event in ("call", "c_return") and next(calls) == first:
            # Python removes a profiler that has raised.
            sys.settrace(trace)
            raise kind

    def trace(frame, event, argument):
        if next(later_calls) == second:
            raise kind

    before = sys.gettrace()
    try:
        sys.setprofile(profile)
        function()
    except kind, CheckpointError:
        pass
    finally:
        sys.setprofile(None)
        sys.settrace(before)
    return next(calls) > first


def run_interrupted(settings, kind, second, step, make_store):
    def handle(event, *db):
        if db:
            db[0].rows.append(event.number)
        return STOP if event.number == 1 else None

    conn = blocking.open_connection(settings)
    conn.ping()
    for first in count(1, step):
        store = make_store()
        listener = blocking.Listener(conn, "people", handle, checkpoints=store)
        was_interrupted = interrupt(listener.run, kind, first, second)
        assert getattr(store, "rows", []) == list(range(handled_by(getattr(store, "checkpoint", None))))
        assert conn.last_number("people") == 1
        if not was_interrupted:
            break
    conn.close()
    return first


@pytest.mark.parametrize("step", [23, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize("make_store", [MemoryCheckpoints, lambda: store_for(BLOCKING)], ids=["plain", "transactional"])
@pytest.mark.parametrize(
    ("kind", "second"),
    [(SystemExit, 0), (SoftTimeLimitExceeded, 0), (SystemExit, 1), pytest.param(SystemExit, 3, marks=pytest.mark.long)],
)
def test_later_calls_and_close_work_after_an_exception_at_any_moment(settings, kind, second, step, make_store):
    write(settings, 2)
    # In a thread, so that a hang fails only this test.
    assert in_thread(run_interrupted, settings, kind, second, step, make_store).result(3 * PATIENCE) > 100


def exit_from_aio_listener(settings, moment):
    """Exit at this call of the library's in a listener that has handled an event. Return the last that was handled."""
    calls, handled, store = count(1), [], MemoryCheckpoints()
    frames = set()

    def profile(frame, event, argument):
        is_ours = frame.f_globals.get("__name__", "").startswith("trio_extreme.")
        # Python handles no signal when it resumes a coroutine.
        if is_ours and (event == "c_return" or (event == "call" and frame not in frames)) and next(calls) == moment:
            raise SystemExit
        frames.add(frame)

    async def handle(event):
        handled.append(event.number)
        if event.number == 0:
            caller = sys._getframe()
            while caller := caller.f_back:
                frames.add(caller)
            sys.setprofile(profile)
        await asyncio.sleep(0)
        assert event.number < 20, "the exit was lost"

    async def main():
        async with aio.open_connection(settings) as conn:
            await aio.Listener(conn, "people", handle, checkpoints=store).run()

    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert handled == list(range(len(handled)))
    assert handled_by(trio.run(store.load, "people")) <= len(handled)
    return handled[-1]


@pytest.fixture
def _no_garbage_collection():
    """A collection runs the finalizers of earlier programs at any moment, and Python drops an exit raised in them."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_no_garbage_collection")
def test_an_exit_at_any_moment_ends_a_program_with_a_busy_aio_listener(settings):
    write(settings, 30)
    for moment in count(1):
        if in_thread(exit_from_aio_listener, settings, moment).result(PATIENCE) >= 3:
            break
    assert moment > 40
