"""A listener on SQLite handles many events in one thread switch, and each still has its own transaction."""

import asyncio
import logging
import sqlite3
import threading
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass

import pytest
import trio

from tests.support.bridge_apis import AIO, BLOCKING, handled_by, in_face, opened, running, until, write
from trio_extreme import STOP, CheckpointError, EventTypes, NewEvent, Retry, Skip, SqliteCheckpoints, blocking
from trio_extreme.bridge.calls import Callback
from trio_extreme.checkpoints import sqlite
from trio_extreme.checkpoints.sql.statement_thread import StatementThread
from trio_extreme.model.user_functions import UnusableHandler

COUNT = 40
SETUP = """
CREATE TABLE IF NOT EXISTS seen (number INTEGER PRIMARY KEY, parent REFERENCES seen DEFERRABLE INITIALLY DEFERRED)
"""
INSERT = "INSERT INTO seen VALUES (?, NULL)"


class Shop:
    """A database, and listeners to a stream of `COUNT` events."""

    def __init__(self, face, settings, path):
        self.face, self.settings, self.path = face, settings, path

    def other(self):
        return closing(sqlite3.connect(self.path, timeout=1, isolation_level=None, check_same_thread=False))

    def stored(self):
        """Return the rows that another connection sees, and the number of events that the checkpoint stands for."""
        with self.other() as db:
            rows = db.execute("SELECT checkpoint FROM trio_extreme_checkpoints").fetchall()
            numbers = [number for (number,) in db.execute("SELECT number FROM seen ORDER BY number")]
        return numbers, handled_by(rows[0][0] if rows else None)

    @asynccontextmanager
    async def listening(self, handle, *, store=SqliteCheckpoints, **options):
        if not isinstance(handle, self.face.module.Handlers):
            handle = self.face.function(handle)
        async with opened(self.face, self.settings) as conn:
            checkpoints = store(self.path, setup=SETUP, configure="PRAGMA foreign_keys = ON")
            self.listener = self.face.module.Listener(conn, "people", handle, checkpoints=checkpoints, **options)
            yield self.listener

    async def run(self, handle, **options):
        """Run a listener in this thread, until it ends."""
        async with self.listening(handle, **options) as listener:
            await self.face.do(listener.run())

    async def catch_up(self, handle, **options):
        """Run a listener in the background, which for blocking code is a thread that may call SQLite itself."""
        async with self.listening(handle, **options) as listener, running(self.face, listener):
            await self.face.do(listener.reached(COUNT - 1))


@pytest.fixture
def shop(face, settings, tmp_path):
    write(settings, COUNT)
    return Shop(face, settings, tmp_path / "shop.db")


@pytest.fixture
def changes(monkeypatch):
    """The changes of thread that the library asks for, by kind."""

    def count(owner, name, kind):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: (found.append(kind), original(*args))[1])

    found = []
    count(Callback, "wait", "callback")
    count(StatementThread, "run", "statement")
    count(trio.to_thread, "run_sync", "worker")
    # On a slow machine, the end of a turn would add a callback.
    monkeypatch.setattr(sqlite, "TURN", 60)
    return found


def first(count):
    return list(range(count)), count


@pytest.mark.parametrize("defers", [True, False], ids=["defer", "execute"])
@in_face
async def test_a_backlog_needs_no_detour_to_the_connections_thread(face, shop, changes, defers):
    async def handle(event, db):
        if event.number == 1:
            changes.clear()
        elif event.number == COUNT - 1:
            return STOP
        return db.defer(INSERT, [event.number]) if defers else await face.do(db.execute(INSERT, [event.number]))

    await shop.run(handle)
    assert (shop.stored(), shop.listener.status.handled) == (first(COUNT - 1), COUNT - 1)
    assert changes.count("statement") <= (COUNT - 2) * (1 if defers else 2)
    assert changes.count("callback") + changes.count("worker") <= 5


@pytest.mark.parametrize("face", [BLOCKING], ids=["blocking"])
@in_face
async def test_a_blocking_listener_in_its_own_thread_does_not_change_threads(face, shop, changes):
    async def handle(event, db):
        counts.append(len(changes))
        db.execute(INSERT, [event.number])

    counts = []
    await shop.catch_up(handle)
    assert (shop.stored(), counts[-1] - counts[0] <= 4) == (first(COUNT), True)


@in_face
async def test_a_handler_sees_the_earlier_events_committed_and_the_database_free(face, shop):
    async def handle(event, db):
        with shop.other() as other:
            other.execute("BEGIN IMMEDIATE")
        found.append(shop.stored())
        await face.do(db.execute(INSERT, [event.number]))
        for earlier in dbs[-1:]:
            with pytest.raises(RuntimeError, match="this transaction is over"):
                earlier.defer(INSERT, [-1])
        dbs.append(db)

    found, dbs = [], []
    await shop.catch_up(handle)
    assert found == [first(count) for count in range(COUNT)]


@pytest.mark.parametrize("fault", ["handler", "execute", "defer", "commit"])
@pytest.mark.parametrize("way", ["run", "catch_up"])
@in_face
async def test_on_error_applies_to_the_event_that_fails_and_repeats_no_other(face, shop, fault, way, caplog):
    async def handle(event, db):
        if event.number == COUNT - 1 and way == "run":
            return STOP
        calls.append(event.number)
        await face.do(db.execute(INSERT, [event.number]))
        if event.number in bad:
            if fault == "handler":
                raise KeyError
            sql = "INSERT INTO seen VALUES (-1, -2)" if fault == "commit" else INSERT.replace("?", str(event.number))
            db.defer(sql) if fault != "execute" else await face.do(db.execute(sql))
        return None

    calls, bad, count = [], [0, 7, 8, 20], COUNT - (way == "run")
    await getattr(shop, way)(handle, on_error=Retry(1, 0, then=Skip()))
    assert calls == sorted([*range(count), *bad])
    assert shop.stored() == ([number for number in range(count) if number not in bad], count)
    assert (shop.listener.status.handled, shop.listener.status.errors) == (count, 2 * len(bad))
    skips = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert [f"people/{number} " in message for number, message in zip(bad, skips, strict=True)] == [True] * len(bad)


@pytest.mark.parametrize("face", [AIO], ids=["aio"])
@pytest.mark.parametrize("cancelled", ["task", "future"])
@pytest.mark.parametrize("on_error", [Retry(1, backoff=0), Skip()], ids=["retry", "skip"])
@in_face
async def test_on_error_applies_to_a_handler_that_other_code_cancels(face, shop, cancelled, on_error):
    async def handle(event, db):
        calls.append(event.number)
        await db.execute(INSERT, [event.number])
        if event.number in bad and calls.count(event.number) == 1:
            loop = asyncio.get_running_loop()
            future = loop.create_future()
            loop.call_soon((asyncio.current_task() if cancelled == "task" else future).cancel)
            await future

    calls, bad = [], [0, 7, 8]
    await shop.catch_up(handle, on_error=on_error)
    skipped, repeated = (bad, []) if isinstance(on_error, Skip) else ([], bad)
    assert shop.stored() == ([number for number in range(COUNT) if number not in skipped], COUNT)
    assert (calls, shop.listener.status.errors) == (sorted([*range(COUNT), *repeated]), len(bad))


@in_face
async def test_a_commit_that_fails_is_tried_once_and_names_its_event(face, shop):
    async def handle(event, db):
        if event.number == 5:
            await face.do(db.run(lambda connection: connection.set_trace_callback(statements.append)))
        db.defer("INSERT INTO seen VALUES (?, ?)", [event.number, -1 if event.number == 5 else None])

    statements = []
    with pytest.raises(sqlite3.IntegrityError) as raised:
        await shop.run(handle)
    assert (shop.stored(), "people/5 " in raised.value.__notes__[-1]) == (first(5), True)
    assert sum(sql.startswith("COMMIT") for sql in statements) == 1


@pytest.mark.parametrize("face", [AIO], ids=["aio"])
@in_face
async def test_a_statement_that_another_task_has_begun_belongs_to_its_event(face, shop):
    async def handle(event, db):
        tasks.append(asyncio.create_task(db.execute(INSERT, [event.number])))
        await asyncio.sleep(0)

    tasks = []
    await shop.catch_up(handle)
    await asyncio.gather(*tasks)
    assert shop.stored() == first(COUNT)


@in_face
async def test_the_db_of_an_event_that_has_failed_is_over(face, shop):
    async def handle(event, db):
        dbs.append(db)
        if event.number == 5:
            raise KeyError

    dbs = []
    with pytest.raises(KeyError):
        await shop.run(handle)
    with pytest.raises(RuntimeError, match="this transaction is over"):
        dbs[5].defer(INSERT, [-1])


@in_face
async def test_a_checkpoint_that_another_process_has_moved_stops_the_commits(face, shop):
    async def handle(event, db):
        if event.number == 5:
            with shop.other() as other:
                other.execute("UPDATE trio_extreme_checkpoints SET checkpoint = '30@people'")
        db.defer(INSERT, [event.number])

    with pytest.raises(CheckpointError):
        await shop.run(handle)
    assert shop.stored() == (list(range(5)), 31)


@in_face
async def test_an_error_of_the_store_counts_although_the_handler_catches_it(face, shop):
    async def handle(event, db):
        if event.number == 5:
            with pytest.raises(UnusableHandler):
                await face.do(db.run(fail))
        db.defer(INSERT, [event.number])
        return STOP if event.number == 6 else None

    def fail(_):
        raise UnusableHandler("it is unusable")

    with pytest.raises(UnusableHandler):
        await shop.run(handle)
    assert shop.stored() == first(5)


@in_face
async def test_a_locked_database_holds_up_neither_the_loop_nor_the_connection(face, shop):
    async def handle(event, db):
        if event.number == 5:
            other.execute("BEGIN IMMEDIATE")
        calls.append(event.number)
        db.defer(INSERT, [event.number])

    calls = []
    with shop.other() as other:
        async with shop.listening(handle) as listener, running(face, listener):
            await until(face, lambda: listener.status.place == 4)
            await until(face, lambda: 5 in calls)
            await face.sleep(0.05)
            assert (calls, shop.stored()) == (list(range(6)), first(5))
            other.execute("ROLLBACK")
            await face.do(listener.reached(COUNT - 1))
    assert (calls, shop.stored()) == (list(range(COUNT)), first(COUNT))


@in_face
async def test_a_slow_event_hides_no_earlier_one_and_a_pause_begins_after_it(face, shop):
    async def handle(event, db):
        if event.number == 20:
            await face.do(listener.reached(19))
        if event.number == 30:
            await until(face, released.is_set)
        db.defer(INSERT, [event.number])

    released = threading.Event()
    async with shop.listening(handle) as listener, running(face, listener):
        await until(face, lambda: listener.status.place == 29)
        threading.Timer(0.2, released.set).start()
        assert (await face.do(listener.pause()), shop.stored()) == (30, first(31))


@pytest.mark.parametrize("face", [AIO], ids=["aio"])
@in_face
async def test_an_event_whose_commit_outlasts_the_cancellation_counts_as_handled(face, shop):
    def cancel_and_wait():
        loop.call_soon_threadsafe(task.cancel)
        cancelled.wait(0.2)
        return 5

    async def handle(event, db):
        if event.number == 0:
            await db.run(lambda connection: connection.create_function("slow", 0, cancel_and_wait))
        db.defer("INSERT INTO seen VALUES (slow(), NULL)") if event.number == 5 else db.defer(INSERT, [event.number])

    loop, cancelled = asyncio.get_running_loop(), threading.Event()
    async with shop.listening(handle) as listener:
        task = asyncio.create_task(listener.run())
        await asyncio.wait([task])
        assert (task.cancelled(), shop.stored(), listener.status.handled) == (True, first(6), 6)


@pytest.mark.parametrize("face", [BLOCKING], ids=["blocking"])
@in_face
async def test_a_handler_that_returns_after_a_cancellation_is_rolled_back(face, shop):
    async def handle(event, db):
        db.execute(INSERT, [event.number])
        if event.number == 5:
            scope.cancel()

    async with shop.listening(handle) as listener:
        with blocking.CancelScope() as scope:
            listener.run()
    assert (scope.cancelled_caught, shop.stored()) == (True, first(5))


@pytest.mark.parametrize("face", [BLOCKING], ids=["blocking"])
@in_face
async def test_an_error_of_a_signal_handler_between_two_events_skips_neither(face, shop, monkeypatch):
    def open_next(session, text):
        if text.startswith("5@"):
            raise TimeoutError
        return original(session, text)

    async def handle(event, db):
        db.defer(INSERT, [event.number])
        return STOP if event.number == COUNT - 1 else None

    original = sqlite._SqliteSession.open_next
    monkeypatch.setattr(sqlite._SqliteSession, "open_next", open_next)
    with pytest.raises(TimeoutError):
        await shop.run(handle, on_error=Skip())
    assert (shop.stored(), shop.listener.status.handled) == (first(5), 5)


@in_face
async def test_other_listeners_of_the_file_get_their_turn(face, shop, changes, monkeypatch):
    async def handle(event, db):
        db.defer(INSERT, [event.number])

    # Between two runs of handlers, the session gives way.
    monkeypatch.setattr(sqlite, "TURN", 0)
    await shop.catch_up(handle)
    assert (shop.stored(), changes.count("callback")) == (first(COUNT), COUNT)


@in_face
async def test_a_subclass_sees_each_transaction(face, shop):
    class Store(SqliteCheckpoints):
        def transaction(self, name, old, new):
            moves.append(handled_by(new))
            return super().transaction(name, old, new)

    async def handle(event, db):
        db.defer(INSERT, [event.number])

    moves = []
    await shop.catch_up(handle, store=Store)
    assert moves[-COUNT:] == list(range(1, COUNT + 1))


@dataclass
class Sold:
    item: int


@in_face
async def test_an_upcaster_runs_in_the_connections_thread_after_the_earlier_events(face, shop):
    def upcast(data):
        found.append((threading.current_thread().name, threading.current_thread() in threads, shop.stored()[1]))
        return data

    async def handle(event, db):
        threads.add(threading.current_thread())

    with blocking.open_connection(shop.settings) as conn:
        conn.append("people", [NewEvent.json(name, {"item": 1}) for name in ("Sold", "Old", "Sold", "Sold")])
    found, threads, types = [], set(), EventTypes()
    types.add(Sold, older={"Old": upcast})
    handlers = face.module.Handlers(types, strict=False)
    handlers.on(Sold)(face.function(handle))
    async with shop.listening(handlers) as listener, running(face, listener):
        await face.do(listener.reached(COUNT + 3))
    assert found == [("trio_extreme", False, COUNT + 1)]
