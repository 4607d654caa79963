"""A signal handler can raise at any call. Here a profiler raises instead, at one call after another."""

import gc
import sys
from itertools import count

import pytest

from tests.faces.using import BLOCKING, PATIENCE, handled_by, in_thread, store_for, write
from trio_extreme import STOP, CheckpointError, MemoryCheckpoints, blocking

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
    except (kind, CheckpointError):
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
