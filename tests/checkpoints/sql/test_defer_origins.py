"""The log shows where a program has deferred a statement that fails, and none of the event's data."""

import _thread
import asyncio
import pickle
import sqlite3
import threading
import weakref
from contextlib import closing
from functools import partial

import psycopg
import pytest
import trio

from tests.checkpoints.deferring import POLICIES, log_failure, origins
from tests.support.bridge_apis import until
from tests.support.helpers import new_events
from tests.support.own_stores import in_shops, shop
from trio_extreme import ALL, DeadLetter, Filter, Retry, Skip, SqliteCheckpoints, blocking
from trio_extreme.testing import open_scratch_db

__all__ = ["shop"]

SECRET = "private" + " text"
FAILURE = (sqlite3.Error, psycopg.Error)


def pay(db):
    db.defer(f"INSERT INTO payments VALUES ('{SECRET}')")  # noqa: S608 - as a careless program does


@pytest.mark.parametrize("batch", [None, 500])
@in_shops()
async def test_the_traceback_of_a_dead_letter_has_the_frames_of_the_program(shop, batch, caplog):
    async def handle(event, db):
        db.defer(shop.note, [SECRET])
        if event.number == 1:
            pay(db)
        db.defer(shop.insert, [event.number])

    await shop.handle_all(3, handle, batch=batch, on_error=DeadLetter())
    ((*_, caller, innermost),) = origins(caplog, "has the dead letter")
    assert caller == ("handle", "pay(db)")
    assert innermost[0] == "pay"
    assert "INSERT INTO payments" in innermost[1]
    assert SECRET not in caplog.text


@pytest.mark.parametrize("policy", POLICIES)
@in_shops(["aio"])
async def test_every_policy_logs_the_origin(shop, policy, caplog):
    async def handle(event, db):
        db.defer("DELETE FROM missing")

    found = await log_failure(shop, caplog, handle, on_error=POLICIES[policy])
    assert found == [("handle", 'db.defer("DELETE FROM missing")')]


@in_shops(["aio"], ["postgres"])
async def test_a_partition_logs_the_origin(shop, caplog):
    async def handle(event, db):
        db.defer(shop.note, ["before"])
        db.defer("DELETE FROM missing")

    found = await log_failure(shop, caplog, handle, 3, DeadLetter(), batch=500, partitions=2)
    assert found == [("handle", 'db.defer("DELETE FROM missing")')]


@in_shops(["aio"])
async def test_a_function_for_lists_logs_the_origin(shop, caplog):
    async def handle(events, db):
        for event in events:
            db.defer(shop.insert, [event.number])
        db.defer(shop.insert, [0])

    shop.append(3)
    async with shop.running(handle, batch=500, on_error=Retry()):
        await until(shop.face, lambda: origins(caplog))
    assert origins(caplog)[0] == [("handle", "db.defer(shop.insert, [0])")]


@pytest.fixture
def cursors(monkeypatch):
    """Make all statements use cursors, by turning off prepared statements."""
    monkeypatch.setattr(psycopg, "connect", partial(psycopg.connect, prepare_threshold=None))


@pytest.mark.usefixtures("cursors")
@pytest.mark.parametrize(("events", "places"), [(9, 1), (10, 2)])
@in_shops(["trio"], ["postgres"])
async def test_a_long_queue_sends_the_same_sql_together_and_logs_each_of_its_places(shop, events, places, caplog):
    async def handle(events, db):
        for event in events:
            db.defer(shop.insert, [event.number])
        db.defer(shop.insert, [0])

    shop.append(events)
    async with shop.running(handle, batch=500, on_error=Retry()):
        await until(shop.face, lambda: origins(caplog))
    lines = ["db.defer(shop.insert, [event.number])", "db.defer(shop.insert, [0])"]
    assert [line for _, line in origins(caplog)[0]] == lines[-places:]


@pytest.fixture
def counts(monkeypatch, cursors):
    """The number of rows in each of psycopg's calls of `executemany`. The last row of a group is sent by itself."""

    def count_rows(cursor, sql, rows):
        if rows:
            counts.append(len(rows))
        executemany(cursor, sql, rows)

    counts = []
    executemany = psycopg.Cursor.executemany
    monkeypatch.setattr(psycopg.Cursor, "executemany", count_rows)
    return counts


@pytest.mark.parametrize("events", [3, 10])
@in_shops(["trio", "aio"], ["postgres"])
async def test_a_batch_of_handlers_sends_the_same_sql_of_several_lines_together(shop, counts, events):
    async def handle(event, db):
        db.defer(shop.note, ["first"])
        db.defer(shop.note, ["second"])

    await shop.handle_all(events, handle, batch=500)
    assert counts == [2 * events - 1]


@in_shops(["trio"], ["postgres"])
async def test_a_short_queue_sends_the_statements_of_one_line_together(shop, counts):
    async def handle(event, db):
        for number in range(5):
            db.defer(shop.insert, [number])

    await shop.handle_all(1, handle)
    assert counts == [4]


@in_shops(["trio", "aio"], ["postgres"])
async def test_a_batch_is_sent_in_parts_of_one_mib(shop, counts):
    async def handle(event, db):
        db.defer(shop.note, ["x" * (2**20 // 16)])

    await shop.handle_all(20, handle, batch=500)
    assert counts == [15, 3]


@in_shops(["trio"], ["sqlite"])
async def test_only_the_innermost_three_frames_are_logged(shop, caplog):
    def outer(db):
        inner(db)

    def inner(db):
        pay(db)

    async def handle(event, db):
        outer(db)

    assert [name for name, _ in await log_failure(shop, caplog, handle)] == ["outer", "inner", "pay"]


@in_shops(["trio", "aio"], ["sqlite"])
async def test_the_frames_of_the_event_loop_are_left_out(shop, caplog):
    async def child(db):
        pay(db)

    async def handle(event, db):
        if shop.face.module.__name__.endswith("aio"):
            await asyncio.create_task(child(db))
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child, db)

    assert [name for name, _ in await log_failure(shop, caplog, handle)] == ["child", "pay"]


@in_shops(["trio"], ["sqlite"])
async def test_a_stack_may_have_fewer_than_three_frames(shop, caplog):
    def outermost(db):
        try:
            pay(db)
        finally:
            ended.append(True)

    async def handle(event, db):
        # Like the top level of a script, the function of such a thread has no caller.
        _thread.start_new_thread(outermost, (db,))
        await until(shop.face, lambda: ended)

    ended = []
    await shop.handle_all(1, handle, on_error=Skip())
    assert [name for name, _ in origins(caplog)[0]] == ["outermost", "pay"]


@in_shops(["trio"], ["sqlite"])
async def test_a_statement_that_no_frame_of_the_program_has_deferred_has_no_origin(shop, caplog):
    async def handle(event, db):
        await trio.to_thread.run_sync(db.defer, "DELETE FROM missing")

    await shop.handle_all(1, handle, on_error=Skip())
    assert "OperationalError" in caplog.text
    assert "was deferred at" not in caplog.text


@pytest.mark.parametrize("duplicate", ["second", "third", "fourth"])
@in_shops(["trio"])
async def test_the_same_sql_in_several_lines_has_the_origin_of_the_failure(shop, duplicate, caplog):
    async def handle(event, db):
        db.defer(shop.insert, [0])
        db.defer(shop.insert, [numbers["second"]])
        db.defer(shop.insert, [numbers["third"]])
        db.defer(shop.insert, [numbers["fourth"]])

    numbers = {"second": 1, "third": 2, "fourth": 3, duplicate: 0}
    assert await log_failure(shop, caplog, handle) == [("handle", f'db.defer(shop.insert, [numbers["{duplicate}"]])')]


@pytest.mark.parametrize("policy", ["skip", "retry"])
@in_shops(["trio"], ["sqlite"])
async def test_the_origin_is_found_behind_an_error_of_the_handler(shop, policy, caplog):
    async def handle(event, db):
        pay(db)
        try:
            await db.execute("SELECT 1")
        except FAILURE as error:
            raise KeyError from error

    found = await log_failure(shop, caplog, handle, on_error=POLICIES[policy])
    assert [name for name, _ in found] == ["handle", "pay"]


@in_shops(["trio"], ["sqlite"])
async def test_each_statement_is_a_cause_whatever_data_its_sql_has(shop, caplog):
    async def handle(event, db):
        if event.stream < "order-3":
            db.defer(f"SELECT '{event.stream}' FROM first")  # noqa: S608 - the test's own name
        else:
            db.defer(f"SELECT '{event.stream}' FROM second")  # noqa: S608 - as above

    with blocking.open_connection(shop.settings) as conn:
        for number in range(6):
            conn.append(f"order-{number}", new_events(1))
    options = {"stream": ALL, "filter": Filter.by_stream("order-"), "on_error": DeadLetter()}
    async with shop.running(shop.handlers(handle), **options):
        await until(shop.face, lambda: len(origins(caplog, "made a dead letter")) == 6)
    ((first,), (second,)) = origins(caplog, "has the dead letter")[:2]
    assert "FROM first" in first[1]
    assert "FROM second" in second[1]


@in_shops(["trio"], ["sqlite"])
async def test_a_wait_for_the_lock_is_no_new_cause(shop, caplog):
    with blocking.open_connection(shop.settings) as conn:
        for number in range(3):
            conn.append(f"order-{number}", new_events(1))
    with closing(sqlite3.connect(shop.model.path, check_same_thread=False)) as writer:
        release = threading.Timer(0.1, writer.rollback)

        async def handle(event, db):
            if event.stream == "order-1" and release.ident is None:
                writer.execute("BEGIN IMMEDIATE")
                release.start()
            db.defer("DELETE FROM missing")

        options = {"stream": ALL, "filter": Filter.by_stream("order-"), "on_error": DeadLetter()}
        async with shop.running(shop.handlers(handle), **options):
            await until(shop.face, lambda: len(origins(caplog, "made a dead letter")) == 3)
        release.join()
    assert len(origins(caplog, "has the dead letter")) == 1


@in_shops(["trio"], ["sqlite"])
async def test_the_error_of_another_statement_has_no_origin(shop, caplog):
    async def handle(event, db):
        db.defer(shop.note, ["fine"])
        await db.execute("DELETE FROM missing")

    await shop.handle_all(1, handle, on_error=DeadLetter())
    assert "has the dead letter" in caplog.text
    assert origins(caplog) == []


@in_shops(["trio"], ["sqlite"])
async def test_the_error_can_be_pickled(shop):
    async def handle(event, db):
        pay(db)

    with pytest.raises(FAILURE) as caught:
        await shop.run_to_end(1, handle)
    assert type(pickle.loads(pickle.dumps(caught.value))) is type(caught.value)  # noqa: S301 - our own bytes


@in_shops(["trio"], ["sqlite"])
async def test_a_queued_statement_keeps_no_variable_of_the_program_alive(shop):
    def write(db):
        local = {"large"}
        db.defer(shop.note, ["note"])
        return weakref.ref(local)

    async def handle(event, db):
        reference = write(db)
        found.append(reference())

    found = []
    await shop.handle_all(1, handle)
    assert found == [None]


async def test_the_statements_of_a_loop_share_their_origins(tmp_path):
    async with open_scratch_db(SqliteCheckpoints(tmp_path / "unused.db")) as db:
        for _ in range(100):
            db.defer("SELECT 1")
            db.defer("SELECT 1")
        assert len({id(origin) for *_, origin in db._deferred.statements}) == 2
