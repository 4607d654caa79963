"""A handler that hangs ends the check. The waits are real, because the check needs a real clock."""

import importlib
import signal
import subprocess
import sys
import threading
from contextlib import suppress

import pytest
import trio

from tests.support.apis import each_api
from tests.support.systems import needs_signals
from tests.testing.listener_check.shop import ADD, TABLE, TOTALS, access_to, factory, orders
from trio_extreme import MemoryCheckpoints, PostgresCheckpoints, SqliteCheckpoints, blocking, testing
from trio_extreme.testing.blocking import check_listener
from trio_extreme.testing.listener_check import watchdog

pytestmark = pytest.mark.slow

HUNG = "has waited 3 seconds for the handler of order-2/0"


@pytest.fixture(autouse=True)
def impatience(monkeypatch):
    monkeypatch.setattr(watchdog, "TIME_LIMIT", 3)


def check_hang(face, store, hang):
    async def handle(event, db):
        await face.do(db.execute(ADD))
        if event.stream == "order-2":
            await hang(db)

    async def check():
        module = importlib.import_module(face.module.__name__.replace("trio_extreme", "trio_extreme.testing"))
        make = factory(face.function(handle), store, face.module.Listener)
        with pytest.raises(AssertionError, match=HUNG):
            await face.do(module.check_listener(make, orders(1, 2), **TOTALS))
        # No row and no lock is left.
        await face.do(module.check_listener(make, orders(1), **TOTALS))

    face.run(check())


@needs_signals
@each_api
def test_a_handler_that_sleeps(face, tmp_path):
    check_hang(face, SqliteCheckpoints(tmp_path / "shop.db", setup=TABLE), lambda _: face.sleep(1000))


@needs_signals
@each_api
def test_a_handler_that_blocks_its_thread_and_retries(face, tmp_path):
    async def block(db):
        while True:
            with suppress(Exception):
                threading.Event().wait()

    before = signal.getsignal(signal.SIGURG)
    check_hang(face, SqliteCheckpoints(tmp_path / "shop.db", setup=TABLE), block)
    assert signal.getsignal(signal.SIGURG) == before


@pytest.mark.postgres
@each_api
def test_a_statement_that_never_ends(face, dsn):
    check_hang(face, PostgresCheckpoints(dsn, setup=TABLE), lambda db: face.do(db.execute("SELECT pg_sleep(1000)")))


def test_a_handler_in_a_thread_of_its_own():
    released = threading.Event()
    make = factory(lambda _: released.wait(), MemoryCheckpoints(), blocking.Listener, concurrency=2)
    try:
        with pytest.raises(AssertionError, match=HUNG):
            check_listener(make, orders(2), **access_to([]))
    finally:
        released.set()


def test_a_handler_that_cannot_be_interrupted_is_logged(caplog):
    async def handle(event):
        with trio.move_on_after(60, shield=True):  # noqa: ASYNC912 - the log is empty at first
            while HUNG not in caplog.text:  # noqa: ASYNC110 - another thread writes the log
                await trio.sleep(0.5)

    with pytest.raises(AssertionError, match=HUNG) as failure:
        trio.run(lambda: testing.check_listener(factory(handle, MemoryCheckpoints()), orders(2), **access_to([])))
    assert HUNG in caplog.text
    assert not isinstance(failure.value.__cause__, trio.TrioInternalError)


WITH_ALARM = """
import signal, sys
import trio
from trio_extreme import Listener, NewEvent, PostgresCheckpoints, SqliteCheckpoints
from trio_extreme.testing import check_listener

def time_out(*_):
    raise BaseException("Timeout")

async def handle(event, db):
    await db.execute("SELECT 1")
    signal.alarm(1)
    await trio.sleep_forever()

async def main():
    store = PostgresCheckpoints(sys.argv[1]) if sys.argv[1] else SqliteCheckpoints("shop.db")
    make = lambda conn: Listener(conn, "orders", handle, checkpoints=store)
    await check_listener(make, [("orders", NewEvent("Placed"))], read=lambda db: [], reset=lambda db: None)

signal.signal(signal.SIGALRM, time_out)
trio.run(main)
"""


@needs_signals
@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def test_the_process_exits_after_the_alarm_of_pytest_timeout(database, tmp_path, request):
    command = [sys.executable, "-c", WITH_ALARM, request.getfixturevalue("dsn") if database == "postgres" else ""]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1, done.stderr
    assert "Timeout" in done.stderr
