"""A handler on an asyncio loop or in the main thread sends its SQLite statements straight to the store's thread."""

import asyncio
import gc
import signal
import sqlite3
import threading
import time
import weakref
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from itertools import count

import pytest
import trio

from tests.support.bridge_apis import AIO, PATIENCE, alarm_after, handled_by, opened, until, wait_until
from tests.support.interruptions import Alarm, Signal, raising
from tests.support.own_stores import in_shops, shop
from tests.support.systems import needs_signals
from trio_extreme import STOP, CheckpointError, Retry, Skip, aio, blocking
from trio_extreme.bridge.calls import Call
from trio_extreme.checkpoints.sql.loan import Loan, LoanEnded
from trio_extreme.checkpoints.sql.statement_thread import StatementThread

__all__ = ["shop"]

in_both = in_shops(["aio", "blocking"], ["sqlite"])
in_asyncio = in_shops(["aio"], ["sqlite"])
in_main_thread = in_shops(["blocking"], ["sqlite"])


class Computed:
    """A parameter that calls a function while its statement runs."""

    def __init__(self, function):
        self._function = function

    def __conform__(self, protocol):
        return self._function()


def statement_threads():
    return [thread for thread in threading.enumerate() if thread.name == "trio_extreme SQLite"]


@pytest.fixture(autouse=True)
def _no_thread_is_left():
    with alarm_after(3 * PATIENCE):
        yield
    wait_until(lambda: not statement_threads())


@contextmanager
def locked(shop):
    with closing(sqlite3.connect(shop.model.path, isolation_level=None, check_same_thread=False)) as rival:
        rival.execute("BEGIN IMMEDIATE")
        yield rival


async def run_listener(shop, handle, **options):
    """Run a new listener in this task or thread. It handles and commits the first event, and stops at the second."""

    async def handle_or_stop(event, db):
        return STOP if event.number else await handle(db)

    async with opened(shop.face, shop.settings) as conn:
        handlers = shop.handlers(handle_or_stop)
        listener = shop.face.module.Listener(conn, "people", handlers, checkpoints=shop.store(), **options)
        await shop.face.do(listener.run())


async def run_once(shop, handle, **options):
    shop.append(2)
    await run_listener(shop, handle, **options)


def committed(shop):
    rows = shop.model.query("SELECT checkpoint FROM trio_extreme_checkpoints")
    return handled_by(rows[0][0] if rows else None)


@pytest.mark.parametrize("batch", [None, 500])
@in_both
async def test_only_the_start_of_the_thread_needs_a_call_to_trio(shop, batch, monkeypatch):
    def note_call(call):
        calls.append(call)
        start(call)

    async def handle(event, db):
        with monkeypatch.context() as patch:
            patch.setattr(Call, "start", note_call)
            number.set(event.number)
            assert await shop.face.do(db.execute(shop.insert, [Computed(number.get)])) == 1
        return STOP if event.number == 5 else None

    calls = []
    start = Call.start
    number = ContextVar("number")
    await shop.run_to_end(6, handle, batch=batch)
    assert (shop.model.rows(), len(calls)) == ([0, 1, 2, 3, 4], 1)


@in_both
async def test_an_idle_thread_keeps_no_parameter(shop):
    async def handle(db):
        parameter = Computed(lambda: 0)
        reference = weakref.ref(parameter)
        await shop.face.do(db.execute(shop.insert, [parameter]))
        del parameter
        await until(shop.face, lambda: reference() is None)

    await run_once(shop, handle)


@in_asyncio
async def test_a_statement_waits_for_another_writer_and_is_not_overtaken(shop):
    async def handle(db):
        with locked(shop) as rival:
            asyncio.get_running_loop().call_later(0.1, rival.rollback)
            later = asyncio.create_task(db.execute(shop.note, ["later"]))
            db.defer(shop.note, ["deferred"])
            await db.execute(shop.note, ["awaited"])
            await later

    await run_once(shop, handle)
    assert shop.notes() == ["deferred", "awaited", "later"]


@in_both
async def test_a_timeout_ends_the_wait_for_another_writer(shop):
    async def handle(db):
        with locked(shop), pytest.raises(TimeoutError):
            async with shop.face.fail_after(0.05):
                await shop.face.do(db.execute(shop.insert, [0]))
        await shop.face.do(db.execute(shop.insert, [1]))

    await run_once(shop, handle)
    assert shop.model.rows() == [1]


@in_both
async def test_a_file_that_stays_locked_skips_no_event(shop, monkeypatch):
    async def handle(db):
        with locked(shop), suppress(Exception):
            await shop.face.do(db.execute(shop.insert, [0]))

    monkeypatch.setattr("trio_extreme.checkpoints.sqlite._LOCK_TIMEOUT", 0.05)
    with pytest.raises(CheckpointError, match="locked"):
        await run_once(shop, handle, on_error=Skip())
    assert committed(shop) == 0


@in_both
async def test_a_thread_that_cannot_start_skips_no_event(shop, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    async def handle(db):
        with monkeypatch.context() as patch, suppress(Exception):
            patch.setattr(trio.lowlevel, "start_thread_soon", refuse)
            await shop.face.do(db.execute(shop.insert, [0]))

    with pytest.raises(CheckpointError, match="needs a thread"):
        await run_once(shop, handle, on_error=Skip())
    assert committed(shop) == 0


@in_asyncio
async def test_a_full_disk_fails_the_transaction_although_its_statement_has_timed_out(shop):
    async def handle(db):
        def time_out():
            loop.call_soon_threadsafe(timeout.reschedule, 0)
            wait_until(timeout.expired)
            return 1_000_000

        loop = asyncio.get_running_loop()
        await db.execute("PRAGMA max_page_count = 20")
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await db.execute("INSERT INTO notes VALUES (zeroblob(?))", [Computed(time_out)])
        await db.execute(shop.insert, [0])

    with pytest.raises(CheckpointError, match="full"):
        await run_once(shop, handle, on_error=Skip())
    assert committed(shop) == 0


@pytest.mark.long
@in_asyncio
async def test_a_hundred_listeners_share_a_file(shop):
    async def handle(event, db):
        await db.execute(shop.note, [str(event.number)])

    written = shop.append(2)
    store = shop.store()
    async with aio.open_connection(shop.settings) as conn:
        listeners = [
            aio.Listener(conn, "people", shop.handlers(handle), checkpoints=store, name=f"model{number}", batch=500)
            for number in range(100)
        ]
        async with aio.run_listeners(*listeners):
            for listener in listeners:
                await listener.reached(written)
    assert sorted(shop.notes()) == ["0"] * 100 + ["1"] * 100


# --- signals


@pytest.fixture(params=[pytest.param(11, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.long)])
def steps(request):
    yield count(1, request.param)
    gc.collect()


# As with a real signal, an exception can come before a coroutine has started.
drops_coroutines = pytest.mark.filterwarnings("ignore:coroutine .* never awaited")


def take_notes(shop):
    """Return the number of committed events and their notes, and remove both. That fails if the file is locked."""
    found = committed(shop), shop.notes()
    shop.model.query("DELETE FROM notes")
    shop.model.query("DELETE FROM trio_extreme_checkpoints")
    return found


@drops_coroutines
@pytest.mark.parametrize("is_locked", [False, True])
@pytest.mark.parametrize("shop", [("aio", "sqlite"), ("blocking", "sqlite")], ids=["aio", "blocking"], indirect=True)
def test_ctrl_c_at_each_step_ends_the_listener_and_commits_nothing(shop, steps, is_locked):
    async def handle(db):
        with locked(shop) as rival:
            unlocking = threading.Timer(0.01 * is_locked, rival.rollback)
            unlocking.start()
            if not is_locked:
                unlocking.join()
            try:
                with ctrl_c:
                    await shop.face.do(db.execute(shop.note, ["first"]))
                    await shop.face.do(db.execute(shop.note, ["second"]))
            finally:
                unlocking.join()

    shop.append(2)
    run = asyncio.run if shop.face is AIO else shop.face.run
    for step in steps:
        ctrl_c = Signal(step, raising(KeyboardInterrupt))
        try:
            run(run_listener(shop, handle, on_error=Skip()))
        except KeyboardInterrupt:
            assert take_notes(shop) == (0, [])
        else:
            break
    assert (ctrl_c.has_come, take_notes(shop)) == (False, (1, ["first", "second"]))
    assert step > 50


@drops_coroutines
@pytest.mark.parametrize("kind", [KeyboardInterrupt, Alarm])
@pytest.mark.parametrize("shop", [("blocking", "sqlite")], ids=["blocking"], indirect=True)
def test_a_signal_at_each_step_between_two_events_applies_no_event_twice(shop, steps, kind):
    def handle(event, db):
        if event.number == 1:
            interruption.__exit__()
        elif event.number == 2:
            return STOP
        db.defer(shop.note, [str(event.number)])
        if event.number == 0 and not interruption.has_come:
            interruption.__enter__()
        return None

    shop.append(3)
    with blocking.open_connection(shop.settings) as conn:
        for step in steps:
            interruption = Signal(step, raising(kind))
            listener = blocking.Listener(conn, "people", handle, checkpoints=shop.store(), on_error=Retry(backoff=0))
            try:
                with suppress(kind):
                    listener.run()
            finally:
                interruption.__exit__()
            count, notes = take_notes(shop)
            assert (notes, listener.status.handled) == (["0", "1"][:count], count), step
            if not interruption.has_come:
                break
    assert (count, step > 50) == (2, True)


@drops_coroutines
@in_main_thread
async def test_a_handler_can_continue_after_an_alarm_at_each_step(shop, steps):
    def slow():
        time.sleep(0.002)
        log.append("interrupted")
        return "interrupted"

    async def handle(db):
        db.defer(shop.note, ["deferred"])
        with suppress(Alarm), alarm:
            db.execute(shop.note, [Computed(slow)])
        log.append("next")
        db.execute(shop.note, ["next"])

    shop.append(2)
    for step in steps:
        log = ["deferred"]
        alarm = Signal(step, raising(Alarm))
        await run_listener(shop, handle)
        assert take_notes(shop) == (1, log)
        if not alarm.has_come:
            break
    assert step > 50


@in_main_thread
async def test_a_signal_handler_can_run_a_statement_at_each_step(shop, steps):
    async def handle(db):
        kept.append(db)
        with alarm:
            db.execute(shop.note, ["handler"])

    kept = []
    shop.append(2)
    for step in steps:
        alarm = Signal(step, lambda: kept[-1].execute(shop.note, ["signal"]))
        await run_listener(shop, handle)
        if not alarm.has_come:
            break
        _, notes = take_notes(shop)
        assert sorted(notes) == ["handler", "signal"]
    assert step > 50


@pytest.fixture
def press_ctrl_c():
    # Background jobs of a shell start with SIGINT ignored.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    signal.signal(signal.SIGINT, previous)


@needs_signals
@pytest.mark.parametrize("method", ["start", "_serve"])
@pytest.mark.parametrize("shop", [("aio", "sqlite"), ("blocking", "sqlite")], ids=["aio", "blocking"], indirect=True)
def test_a_real_ctrl_c_while_the_thread_starts(shop, method, press_ctrl_c, monkeypatch):
    def start_slowly(thread):
        press_ctrl_c()
        time.sleep(0.05)
        original(thread)

    async def handle(db):
        await shop.face.do(db.execute(shop.note, ["first"]))
        await shop.face.sleep(PATIENCE)

    original = getattr(StatementThread, method)
    monkeypatch.setattr(StatementThread, method, start_slowly)
    with pytest.raises(KeyboardInterrupt):
        shop.face.run(run_once(shop, handle, on_error=Skip()))
    assert take_notes(shop) == (0, [])


@contextmanager
def leaving(function, monkeypatch):
    """Yield a function that interrupts a statement and the wait for its end, and then calls the given function."""

    def interrupt():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        has_left.wait(PATIENCE)
        return function()

    has_left = threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(Call, "interrupt", raising(Alarm))
        with pytest.raises(Alarm):
            yield interrupt
    has_left.set()


@needs_signals
@pytest.mark.usefixtures("press_ctrl_c")
@in_main_thread
async def test_the_commit_waits_for_the_error_of_a_statement_that_two_signals_have_left(shop, monkeypatch):
    def size():
        time.sleep(0.1)
        return 1_000_000

    async def handle(db):
        db.execute("PRAGMA max_page_count = 20")
        # With several rows and a constraint, SQLite rolls back only the statement.
        with leaving(size, monkeypatch) as interrupt:
            db.execute("INSERT INTO seen VALUES (0), (zeroblob(?))", [Computed(interrupt)])

    with pytest.raises(CheckpointError, match="full"):
        await run_once(shop, handle)
    assert committed(shop) == 0


@needs_signals
@pytest.mark.usefixtures("press_ctrl_c")
@pytest.mark.parametrize("moment", ["BEGIN", "INSERT INTO notes"])
@in_main_thread
async def test_a_statement_that_outlives_its_listener_unlocks_the_file_at_its_end(shop, moment, monkeypatch):
    async def handle(event, db):
        if event.number == 0:
            connections.append(db.run(lambda connection: connection))
            return
        with leaving(lambda: has_ended.wait(PATIENCE), monkeypatch) as interrupt:
            connections[0].set_trace_callback(lambda sql: sql.startswith(moment) and interrupt())
            db.execute(shop.note, ["late"])
        raise KeyboardInterrupt

    connections = []
    has_ended = threading.Event()
    monkeypatch.setattr("trio_extreme.checkpoints.sql.session.CLEANUP_TIME", 0.05)
    monkeypatch.setattr("trio_extreme.checkpoints.sqlite.CLEANUP_TIME", 0.05)
    with pytest.raises(KeyboardInterrupt):
        await shop.run_to_end(2, handle)
    has_ended.set()
    wait_until(lambda: not statement_threads())
    assert take_notes(shop) == (1, [])


async def test_a_loan_lasts_while_its_thread_works_and_a_late_thread_does_nothing():
    def outlive_borrower():
        loan.end()
        return loan.is_lent, loan.try_begin(trio.Lock())

    loan = Loan()
    loan.try_begin(trio.Lock())
    call = loan.pass_on(outlive_borrower)
    assert (call(), loan.is_lent) == ((True, False), False)
    loan.try_begin(trio.Lock())
    with pytest.raises(LoanEnded):
        call()
