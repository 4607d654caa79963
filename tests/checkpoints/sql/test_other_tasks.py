"""A transaction ends behind the statements of tasks and threads that outlive their handler."""

import asyncio
import threading
from collections import UserList
from contextlib import suppress

import psycopg
import pytest
import trio

from tests.support.bridge_apis import PATIENCE, in_thread, until
from tests.support.own_stores import SETUP, in_shops, shop
from trio_extreme import DeadLetter, Retry, SqliteCheckpoints
from trio_extreme.checkpoints import DatabaseUnavailable

__all__ = ["shop"]

INSERT = "INSERT INTO seen VALUES (?)"


async def fail():
    raise KeyError


@in_shops(["aio"])
@pytest.mark.parametrize("batch", [None, 100])
async def test_the_other_half_of_a_failed_gather_leaves_nothing(shop, batch):
    async def handle(event, db):
        check = fail() if event.number == 1 and event.number not in failed else asyncio.sleep(0)
        failed.add(event.number)
        await asyncio.gather(db.execute(shop.note, [str(event.number)]), check)

    failed = set()
    await shop.handle_all(3, handle, batch=batch, on_error=Retry(backoff=0))
    assert shop.notes() == ["0", "1", "2"]


@in_shops(["aio"])
async def test_a_statement_that_outlasts_the_time_for_a_rollback_does_not_prevent_a_dead_letter(shop, monkeypatch):
    def insert_slowly(connection):
        is_running.set()
        threading.Event().wait(0.5)
        connection.execute(shop.note, ["slow"])

    async def check():
        await until(shop.face, is_running.is_set)
        raise KeyError

    async def handle(event, db):
        await asyncio.gather(db.run(insert_slowly), check())

    monkeypatch.setattr("trio_extreme.checkpoints.sql.session.CLEANUP_TIME", 0.4)
    is_running = threading.Event()
    status = await shop.handle_all(1, handle, on_error=DeadLetter())
    assert (status.dead_letters, type(status.last_error), shop.notes()) == (1, KeyError, [])


@in_shops(["aio"], ["postgres"])
async def test_the_checkpoint_does_not_pass_a_statement_that_could_not_begin_its_transaction(shop):
    async def handle(event, db):
        tasks.append(asyncio.create_task(db.execute(shop.insert, [event.number])))
        await until(shop.face, lambda: tasks[-1].done() or is_blocked())

    def is_blocked():
        return shop.model.query("SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock'")

    tasks = []
    store = shop.store(configure="SET lock_timeout = 700")
    async with shop.running(shop.handlers(handle), store=store) as listener:
        await listener.reached(shop.append(1))
        with psycopg.connect(shop.model.dsn) as other:
            other.execute("SELECT FROM trio_extreme_checkpoints FOR UPDATE")
            written = shop.append(1)
            await until(shop.face, lambda: len(tasks) > 1 and tasks[1].done())
        await listener.reached(written)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(tasks[1].exception(), DatabaseUnavailable)
    assert shop.model.rows() == [0, 1]


@in_shops(["blocking"])
async def test_a_defer_that_misses_the_commit_raises(shop):
    class Slow(UserList):
        def __iter__(self):
            is_copying.set()
            is_committed.wait(PATIENCE)
            return iter(self.data)

    async def handle(event, db):
        calls.append(in_thread(db.defer, shop.insert, Slow([event.number])))
        is_copying.wait(PATIENCE)

    calls = []
    is_copying = threading.Event()
    is_committed = threading.Event()
    await shop.handle_all(1, handle)
    is_committed.set()
    with pytest.raises(RuntimeError, match="this transaction is over"):
        calls[0].result(PATIENCE)
    assert shop.model.rows() == []


class SlowStore(SqliteCheckpoints):
    """A store whose next call takes `delay` seconds, and cannot be cancelled, like a statement in a thread."""

    def __init__(self, path):
        super().__init__(path, setup=SETUP, run_sync=self._call_slowly)
        self.delay = 0

    async def _call_slowly(self, function, *args):
        delay = self.delay
        self.delay = 0
        with trio.CancelScope(shield=True):
            await trio.sleep(delay)
        return function(*args)


async def leave_statement(store, db, nursery, seconds):
    """Start the first statement of a transaction in a task that outlives its block."""
    store.delay = seconds
    nursery.start_soon(db.execute, INSERT, [1])
    await trio.testing.wait_all_tasks_blocked()


async def rows_of(store):
    async with store.begin("reader") as db:
        return await db.fetchall("SELECT number FROM seen")


async def test_a_long_wait_for_a_statement_is_logged(autojump_clock, nursery, path, caplog):
    store = SlowStore(path)
    async with store.hold("sales"), store.transaction("sales", None, "0") as db:
        await leave_statement(store, db, nursery, 150)
    assert [message.partition(" for a statement")[0] for message in caplog.messages] == [
        "listener 'sales' has waited 60 seconds",
        "listener 'sales' has waited 120 seconds",
    ]
    assert await rows_of(store) == [(1,)]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_cancelled_wait_rolls_back_the_statement_that_begins_the_transaction(
    autojump_clock, nursery, path, fails
):
    store = SlowStore(path)
    async with store.hold("sales"):
        with trio.move_on_after(1) as scope:
            async with store.transaction("sales", None, "0") as db:
                await leave_statement(store, db, nursery, 3)
                if fails:
                    raise KeyError
        assert scope.cancelled_caught
        async with store.transaction("sales", None, "0") as db:
            await db.execute(INSERT, [2])
    assert await rows_of(store) == [(2,)]


async def test_a_session_whose_rollback_has_timed_out_is_never_used_again(autojump_clock, nursery, path):
    store = SlowStore(path)
    async with store.hold("sales"):
        with trio.move_on_after(1):
            async with store.transaction("sales", None, "0") as db:
                await leave_statement(store, db, nursery, 100)
        assert trio.current_time() == 6
        for _ in range(2):
            with pytest.raises(DatabaseUnavailable, match="did not roll back within 5 seconds"):
                await store.store("sales", "0")
            with pytest.raises(DatabaseUnavailable, match="did not roll back"):
                await store.load("sales")
            await trio.sleep(100)
        # The late statement has not kept the file locked.
        with trio.fail_after(1):
            assert await rows_of(store) == []


async def test_a_statement_after_the_handlers_end_is_refused_while_another_is_under_way(autojump_clock, nursery, path):
    async def insert_later():
        await trio.sleep(1)
        with suppress(RuntimeError):
            await db.execute(INSERT, [2])

    store = SlowStore(path)
    async with store.hold("sales"), store.transaction("sales", None, "0") as db:
        nursery.start_soon(insert_later)
        await leave_statement(store, db, nursery, 3)
    assert await rows_of(store) == [(1,)]


@in_shops(["trio"], ["postgres"])
async def test_a_rollback_that_times_out_ends_the_statement_in_its_way(shop, monkeypatch):
    async def sleep_in_database():
        with pytest.raises(DatabaseUnavailable):
            await db.execute("SELECT pg_sleep(600)")

    def is_sleeping():
        return shop.model.query("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'")

    monkeypatch.setattr("trio_extreme.checkpoints.sql.session.CLEANUP_TIME", 0.1)
    store = shop.store()
    async with store.hold("sales"), trio.open_nursery() as nursery:
        with trio.CancelScope() as scope:
            async with store.transaction("sales", None, "0") as db:
                nursery.start_soon(sleep_in_database)
                await until(shop.face, is_sleeping)
                scope.cancel()
        await until(shop.face, lambda: not is_sleeping())
