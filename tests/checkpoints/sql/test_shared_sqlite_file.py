"""Listeners that share an SQLite file take turns, and a transaction costs the same however many of them wait."""

import sqlite3
from contextlib import closing

import pytest
import trio

from tests.support.apis import each_api
from tests.support.bridge_apis import until
from tests.support.helpers import new_events
from tests.support.systems import WINDOWS
from trio_extreme import CheckpointError, Listener, NewEvent, SqliteCheckpoints, run_listeners
from trio_extreme.checkpoints.sql.write_queue import WriteQueue
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.testing import serve_event_store

SETUP = "CREATE TABLE IF NOT EXISTS seen (name TEXT, number INTEGER)"
INSERT = "INSERT INTO seen VALUES (?, ?)"


def rows_in(path):
    with closing(sqlite3.connect(path)) as db:
        return db.execute("SELECT * FROM seen").fetchall()


def writer(conn, store, name, *, stream="people", seconds=0.0):
    async def handle(event, db):
        await db.execute(INSERT, [name, event.number])
        await trio.sleep(seconds)

    return Listener(conn, stream, handle, name=name, checkpoints=store)


async def test_a_live_listener_gets_a_turn_beside_a_backlog(conn, path, autojump_clock):
    store = SqliteCheckpoints(path, setup=SETUP)
    live = writer(conn, store, "live", stream="orders")
    async with run_listeners(writer(conn, store, "backlog", seconds=0.8), live):
        await conn.append("people", new_events(200))
        for _ in range(5):
            await trio.sleep(0.3)
            with trio.fail_after(1):
                await live.reached(await conn.append("orders", NewEvent("Placed")))
    assert [number for name, number in rows_in(path) if name == "live"] == list(range(5))
    assert not list(path.parent.glob("*.lock"))


@pytest.mark.slow
async def test_a_queue_that_is_longer_than_the_timeout_stops_nobody(conn, path, autojump_clock, monkeypatch):
    monkeypatch.setattr("trio_extreme.checkpoints.sqlite._LOCK_TIMEOUT", 1)
    store = SqliteCheckpoints(path, setup=SETUP)
    names = [f"listener-{number}" for number in range(100)]
    async with run_listeners(*(writer(conn, store, name, seconds=0.03) for name in names)) as running:
        await conn.append("people", new_events(2))
        await running.settle()
    assert sorted(rows_in(path)) == sorted((name, number) for name in names for number in range(2))


async def test_all_listeners_give_up_together_if_the_file_stays_locked(conn, path, autojump_clock):
    store = SqliteCheckpoints(path, setup=SETUP)

    async def run_until_failure(listener, task_status):
        with pytest.raises(CheckpointError, match="locked"):
            await listener.run(task_status=task_status)

    with closing(sqlite3.connect(path, isolation_level=None)) as rival, trio.fail_after(62):
        async with trio.open_nursery() as nursery:
            for name in "abc":
                await nursery.start(run_until_failure, writer(conn, store, name))
            rival.execute("BEGIN IMMEDIATE")
            await conn.append("people", new_events(1))


async def test_a_listener_passes_one_that_waits_for_an_attached_database(conn, path, autojump_clock):
    archive = path.with_name("archive.db")
    archiving = SqliteCheckpoints(path, setup=SETUP, configure=f"ATTACH '{archive}' AS archive")
    other = writer(conn, SqliteCheckpoints(path, setup=SETUP), "other", stream="orders")
    with (
        closing(sqlite3.connect(archive, isolation_level=None)) as job,
        closing(sqlite3.connect(path, isolation_level=None)) as rival,
    ):
        async with run_listeners(writer(conn, archiving, "archiving"), other) as running:
            job.execute("BEGIN IMMEDIATE")
            await conn.append("people", new_events(1))
            await trio.sleep(0.3)
            rival.execute("BEGIN IMMEDIATE")
            written = await conn.append("orders", new_events(1))
            await trio.sleep(0.1)
            rival.rollback()
            try:
                with trio.fail_after(2):
                    await other.reached(written)
            finally:
                job.rollback()
            await running.settle()
    assert sorted(rows_in(path)) == [("archiving", 0), ("other", 0)]


@pytest.mark.skipif(WINDOWS, reason="Windows limits the length of the whole path")
async def test_the_name_of_a_file_may_be_too_long_for_a_lock_file(conn, tmp_path, autojump_clock):
    path = tmp_path / ("x" * 244)
    listener = writer(conn, SqliteCheckpoints(path, setup=SETUP), "people", seconds=0.2)
    async with run_listeners(listener):
        await listener.reached(await conn.append("people", new_events(5)))
    assert len(rows_in(path)) == 5


async def test_a_listener_gives_up_behind_one_whose_first_statement_hangs(conn, path, autojump_clock):
    may_return = trio.Event()
    hangs = []

    async def run_sync(function, *args):
        result = await run_inline(function, *args)
        if hangs:
            hangs.clear()
            await may_return.wait()
        return result

    async def hang(_, db):
        await db.run(hangs.append)

    store = SqliteCheckpoints(path, setup=SETUP, run_sync=run_sync)

    async def append_while_locked():
        await trio.sleep(1)
        with closing(sqlite3.connect(path, isolation_level=None)) as rival:
            rival.execute("BEGIN IMMEDIATE")
            for stream in "orders", "people":
                await conn.append(stream, new_events(1))
                await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        await nursery.start(Listener(conn, "orders", hang, checkpoints=store).run)
        nursery.start_soon(append_while_locked)
        try:
            with trio.fail_after(63), pytest.raises(CheckpointError, match="locked"):
                await writer(conn, store, "second").run()
        finally:
            may_return.set()
        nursery.cancel_scope.cancel()


async def test_the_calls_of_a_transaction_do_not_grow_with_the_listeners(conn, tmp_path, autojump_clock):
    async def count_calls(count):
        calls = []

        async def run_sync(function, *args):
            calls.append(function)
            return await run_inline(function, *args)

        store = SqliteCheckpoints(tmp_path / f"{count}.db", setup=SETUP, run_sync=run_sync)
        stream = f"people-{count}"
        listeners = [writer(conn, store, str(number), stream=stream, seconds=0.01) for number in range(count)]
        async with run_listeners(*listeners) as running:
            calls.clear()
            await conn.append(stream, new_events(1))
            await running.settle()
            return len(calls) / count

    assert await count_calls(80) < 1.5 * await count_calls(10)


@pytest.mark.slow
@each_api
@pytest.mark.parametrize("is_apart", [False, True], ids=["one connection", "two connections"])
def test_each_api_takes_turns(face, path, is_apart):
    """Two connections of `aio` or `blocking` have a run each, and so know as little of each other as two processes."""
    api = face.module
    handled = {"backlog": [], "live": []}

    def listen(conn, name, seconds):
        @face.function
        async def handle(event, db):
            await face.do(db.execute(INSERT, [name, event.number]))
            handled[name].append(event.number)
            await face.sleep(seconds)

        listener = api.Listener(conn, name, handle, name=name, checkpoints=SqliteCheckpoints(path, setup=SETUP))
        return face.block(api.run_listeners(listener))

    async def main(settings):
        async with (
            face.block(api.open_connection(settings)) as conn,
            face.block(api.open_connection(settings)) as other,
            listen(conn, "backlog", 0.3),
            listen(other if is_apart else conn, "live", 0),
        ):
            await face.do(conn.append("backlog", new_events(200)))
            await until(face, lambda: handled["backlog"])
            await face.do(conn.append("live", NewEvent("Placed")))
            await until(face, lambda: handled["live"])

    with serve_event_store() as server:
        face.run(main(server.settings))
    assert ("live", 0) in rows_in(path)


async def test_a_listener_of_another_run_gets_a_turn(conn, path, autojump_clock, monkeypatch):
    # A queue for each session, as in separate processes.
    monkeypatch.setattr("trio_extreme.checkpoints.sqlite.queue_of", WriteQueue)
    store = SqliteCheckpoints(path, setup=SETUP)
    live = writer(conn, store, "live", stream="orders")
    async with run_listeners(writer(conn, store, "backlog", seconds=0.8137), live):
        await conn.append("people", new_events(200))
        for _ in range(5):
            await trio.sleep(0.3)
            with trio.fail_after(2):
                await live.reached(await conn.append("orders", NewEvent("Placed")))
    assert [number for name, number in rows_in(path) if name == "live"] == list(range(5))
