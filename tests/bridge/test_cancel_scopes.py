"""Time limits in blocking code, and how other threads and signal handlers stop it."""

import signal
import threading
import time
from contextlib import contextmanager, suppress
from contextvars import copy_context
from math import nan

import pytest

from tests.support.bridge_apis import BLOCKING, PATIENCE, handled_by, in_thread, store_for, wait_until, write
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.systems import needs_signals, require
from trio_extreme import STOP, ConnectionClosed, InvalidArgument, ListenerState, MemoryCheckpoints, blocking


@pytest.fixture
def conn(settings):
    with blocking.open_connection(settings) as opened:
        yield opened
        wait_until(lambda: not opened.statistics().in_flight)
        assert_nothing_left(opened)


@contextmanager
def handling(handler):
    require(needs_signals)
    before = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, before)


@contextmanager
def signalled(handler, when):
    """Call a signal handler in this thread, once `when` returns True."""

    def send():
        wait_until(when)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    with handling(handler):
        sent = in_thread(send)
        try:
            yield
        finally:
            sent.result(PATIENCE)


def test_a_time_limit_loses_no_event(conn):
    with conn.subscribe("people") as events:
        with blocking.move_on_after(0.01) as scope:
            next(events)
        assert (scope.cancel_called, scope.cancelled_caught) == (True, True)
        conn.append("people", new_events(2))
        with blocking.fail_after(PATIENCE) as scope:
            assert next(events).number == 0
        assert (scope.cancel_called, scope.cancelled_caught) == (False, False)
        with pytest.raises(TimeoutError), blocking.fail_after(0):
            next(events)
        assert next(events).number == 1


def test_the_outermost_cancelled_scope_ends(conn):
    with blocking.CancelScope() as outer:
        with blocking.move_on_after(0) as inner:
            outer.cancel()
            conn.ping()
        pytest.fail("the outer block continued")
    assert (outer.cancelled_caught, inner.cancelled_caught) == (True, False)


def test_a_cancelled_scope_sends_nothing_and_cancels_no_plain_method(conn):
    scope = blocking.CancelScope()
    scope.cancel()
    with scope:
        statistics = conn.statistics()
        conn.append("people", new_events(1))
    assert (scope.cancelled_caught, statistics.in_flight, conn.last_number("people")) == (True, 0, None)


def test_a_scope_can_be_entered_once():
    with blocking.CancelScope() as scope, pytest.raises(RuntimeError, match="entered once"), scope:
        pass


@pytest.mark.parametrize("seconds", [-1, nan, None, "1"])
def test_a_wrong_time_is_refused(seconds):
    with pytest.raises(InvalidArgument, match="seconds"):
        blocking.move_on_after(seconds)


@pytest.mark.parametrize("what", ["scope", "subscription"])
@pytest.mark.parametrize("by", ["thread", "signal"])
def test_a_loop_is_stopped_from_outside(conn, by, what):
    conn.append("people", new_events(2))
    seen, scope, events = [], blocking.CancelScope(), conn.subscribe("people")
    stop = (scope if what == "scope" else events).cancel
    with signalled(stop if by == "signal" else lambda: in_thread(stop), lambda: len(seen) == 2), scope, events:
        seen.extend(event.number for event in events)
    assert (seen, scope.cancelled_caught) == ([0, 1], what == "scope")


def test_a_signal_handler_resumes_and_stops_listeners(conn, settings):
    write(settings, 1, group=True)
    listener = blocking.Listener(conn, "people", lambda _: STOP, checkpoints=MemoryCheckpoints(), paused=True)
    with signalled(listener.resume, lambda: listener.status.state is ListenerState.PAUSED):
        listener.run()
    group = blocking.GroupListener(conn, "people", "group", lambda _: None)
    with signalled(group.stop, lambda: group.status.handled):
        group.run()


def test_a_signal_handler_can_close_the_connection(conn):
    listener = blocking.Listener(conn, "people", print, checkpoints=MemoryCheckpoints())
    with signalled(conn.close, lambda: listener.status.state is ListenerState.LIVE), pytest.raises(ConnectionClosed):
        listener.run()


def test_a_handler_finishes_its_event_in_a_cancelled_scope(conn):
    conn.append("people", new_events(5))
    store, seen = MemoryCheckpoints(), []

    def handle(event):
        in_thread(scope.cancel).result()
        seen.append(event.number)

    with blocking.CancelScope() as scope:
        blocking.Listener(conn, "people", handle, checkpoints=store).run()
    assert (seen, handled_by(store._texts["people"])) == ([0], 1)


def test_a_call_in_a_handler_is_cancelled_and_the_transaction_rolled_back(conn):
    conn.append("people", new_events(1))
    store = store_for(BLOCKING)

    def handle(event, db):
        scope.cancel()
        conn.ping()

    with blocking.CancelScope() as scope:
        blocking.Listener(conn, "people", handle, checkpoints=store).run()
    assert (scope.cancelled_caught, store.log[-1][0], store.checkpoint) == (True, "rollback", None)


def test_a_cancelled_scope_does_not_swallow_ctrl_c(conn):
    conn.append("people", new_events(1))
    pressed = threading.Event()

    def press():
        pressed.set()
        raise KeyboardInterrupt

    def handle(event):
        """In a worker thread, while the caller waits for the end of its cancelled call."""
        scope.cancel()
        time.sleep(0.02)  # Nothing shows when the caller has noticed that.
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        pressed.wait(PATIENCE)

    listener = blocking.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints(), concurrency=2)
    with handling(press), pytest.raises(KeyboardInterrupt), blocking.CancelScope() as scope:
        listener.run()


@pytest.mark.parametrize("kind", ["Listener", "GroupListener"])
@pytest.mark.parametrize("by", ["scope", "ctrl_c"])
def test_a_concurrent_handler_is_cancelled_in_its_call(conn, settings, kind, by):
    write(settings, 1, group=True)
    store, scope, waiting = MemoryCheckpoints(), blocking.CancelScope(), []

    def press():
        raise KeyboardInterrupt

    def handle(event):
        with conn.subscribe("payments") as payments:
            waiting.append(event)
            next(payments)

    if kind == "Listener":
        listener = blocking.Listener(conn, "people", handle, checkpoints=store, concurrency=2)
    else:
        listener = blocking.GroupListener(conn, "people", "group", handle, concurrency=2)
    with suppress(KeyboardInterrupt), signalled(scope.cancel if by == "scope" else press, lambda: waiting), scope:
        listener.run()
    assert (scope.cancelled_caught, listener.status.handled, store._texts) == (by == "scope", 0, {})


def test_the_end_of_the_connection_cancels_a_handler_that_waits_for_another(conn, settings):
    conn.append("people", new_events(1))
    own, store, waiting = blocking.open_connection(settings), MemoryCheckpoints(), []

    def handle(event):
        with conn.subscribe("payments") as payments:
            waiting.append(event)
            next(payments)

    listening = in_thread(blocking.Listener(own, "people", handle, checkpoints=store).run)
    wait_until(lambda: waiting)
    in_thread(own.close).result(PATIENCE)
    with pytest.raises(ConnectionClosed):
        listening.result(PATIENCE)
    assert store._texts == {}


def test_cleanup_after_a_cancellation_can_use_the_connection(conn):
    conn.append("people", new_events(3))
    stored = []

    class Store(blocking.Checkpoints):
        def load(self, name):
            return None

        def store(self, name, checkpoint):
            conn.ping()
            stored.append(handled_by(checkpoint))

    def handle(event):
        if event.number == 1:
            scope.cancel()

    with blocking.CancelScope() as scope:
        blocking.Listener(conn, "people", handle, checkpoints=Store(), checkpoint_events=100).run()
        pytest.fail("it was not cancelled")
    assert stored == [2]


def feed(conn):
    with blocking.move_on_after(0):
        yield conn


def test_a_scope_in_a_generator_cancels_no_other_request(conn):
    """Starlette runs each step of a response in a copy of its request's context, in threads that all requests share."""
    response = feed(conn)
    copy_context().run(next, response)
    assert copy_context().run(conn.append, "people", new_events(1)).last == 0
    copy_context().run(response.close)


def test_within_one_context_the_error_names_the_rule(conn):
    response = feed(conn)
    next(response)
    with pytest.raises(BaseException, match="never yield inside move_on_after"):
        conn.ping()
    copy_context().run(response.close)
    conn.ping()


def test_a_copy_of_the_context_is_in_the_scope_only_during_its_block(conn):
    with blocking.move_on_after(0) as scope:
        context = copy_context()
        in_thread(context.run, conn.ping).result(PATIENCE)
    assert scope.cancelled_caught
    context.run(conn.ping)
