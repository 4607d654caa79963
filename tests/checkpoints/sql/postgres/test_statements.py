"""A handler's statements, and their transaction, which PostgreSQL's store runs without a thread."""

import threading
from selectors import EVENT_READ

import psycopg
import pytest
import trio
from psycopg.adapt import Dumper
from psycopg.rows import dict_row

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.read_models import PostgresModel
from trio_extreme import Skip, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.postgres


@pytest.fixture
async def db(dsn):
    store = PostgresModel(dsn).store(timeout=2)
    async with store.hold("people"), store.transaction("people", None, "0@people") as opened:
        await opened.execute("SELECT 1")
        yield opened


class Thread:
    """A parameter whose value is the name of the thread that sends it."""


class ThreadDumper(Dumper):
    def dump(self, obj):
        return threading.current_thread().name.encode()


async def test_a_statement_needs_no_thread_and_follows_changes_to_the_connection(db):
    def customise(connection):
        connection.adapters.register_dumper(Thread, ThreadDumper)
        connection.row_factory = dict_row

    assert await db.fetchall("SELECT 1 AS one") == [(1,)]
    await db.run(customise)
    # A beat may have the connection at the moment of one of them.
    rows = [row for _ in range(3) for row in await db.fetchall("SELECT %s AS thread", [Thread()])]
    assert {"thread": threading.current_thread().name} in rows


async def test_large_parameters_and_results_arrive_whole(db):
    assert await db.fetchall("SELECT length(%s)", ["x" * 20_000_000]) == [(20_000_000,)]
    assert await db.fetchall("SELECT generate_series(1, 5000)") == [(number,) for number in range(1, 5001)]


async def test_tasks_and_beats_take_turns(db):
    async def count(number):
        while trio.current_time() < end:
            assert await db.fetchall("SELECT %s", [number]) == [(number,)]

    end = trio.current_time() + 1.1
    async with trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(count, number)


async def test_the_transaction_goes_on_after_an_error_or_a_cancellation_in_a_savepoint(db):
    await db.execute("SAVEPOINT before")
    with pytest.raises(psycopg.ProgrammingError, match="cannot adapt"):
        await db.execute("SELECT %s", [object()])
    with pytest.raises(trio.TooSlowError), trio.fail_after(0.05):
        await db.execute("SELECT pg_sleep(100)")
    await db.execute("ROLLBACK TO before")
    assert await db.execute("INSERT INTO seen VALUES (1), (2)") == 2


async def test_a_transaction_of_single_statements_needs_no_thread(dsn, monkeypatch):
    store = PostgresModel(dsn).store(timeout=600)
    async with store.hold("people"):
        with monkeypatch.context() as patch:
            patch.delattr(trio.lowlevel, "start_thread_soon")
            for old, new in [(None, "0@people"), ("0@people", "1@people")]:
                async with store.transaction("people", old, new) as db:
                    await db.execute("SELECT 1")
        # This starts from the checkpoint that the session has noted.
        await store.store("people", "2@people")
        assert await store.load("people") == "2@people"


async def test_the_first_statement_can_be_repeated_after_its_wait_for_the_checkpoint_was_cancelled(dsn):
    model = PostgresModel(dsn)
    store = model.store()
    async with store.hold("people"):
        await store.store("people", "0@people")
        async with store.transaction("people", "0@people", "1@people") as db:
            async with store.begin("people") as rival:
                await rival.execute("SELECT FROM trio_extreme_checkpoints FOR UPDATE")
                with pytest.raises(trio.TooSlowError), trio.fail_after(0.05):
                    await db.execute("INSERT INTO seen VALUES (0)")
            await db.execute("INSERT INTO seen VALUES (1)")
        assert (model.rows(), await store.load("people")) == ([1], "1@people")


async def test_a_commit_that_succeeds_after_its_cancellation_is_noted(dsn, monkeypatch):
    steps = psycopg.Cursor._execute_gen

    def cancel_and_commit(cursor, query, *args, **options):
        if query == "COMMIT":
            scope.cancel()
        return steps(cursor, query, *args, **options)

    model = PostgresModel(dsn)
    store = model.store(timeout=600)
    async with store.hold("people"):
        with monkeypatch.context() as patch, trio.CancelScope() as scope:
            patch.setattr(psycopg.Cursor, "_execute_gen", cancel_and_commit)
            async with store.transaction("people", None, "0@people") as db:
                await db.execute("INSERT INTO seen VALUES (0)")
        assert scope.cancelled_caught
        await store.store("people", "1@people")
        assert (model.rows(), await store.load("people")) == ([0], "1@people")


def with_keywords_only(steps):
    return lambda cursor, query, *, params=None: steps(cursor, query, params)


def with_another_first_parameter(steps):
    return lambda cursor, connection, query, params=None: steps(cursor, query, params)


def without_sending(_):
    return lambda cursor, query, params=None: (yield from ())


def with_a_wait_for_nothing(_):
    return lambda cursor, query, params=None: (yield EVENT_READ)


def with_other_steps(steps):
    def changed(cursor, query, params=None):
        for wanted in steps(cursor, query, params):
            yield {"wait": wanted}

    return changed


@pytest.mark.parametrize(
    "change",
    [
        None,
        with_keywords_only,
        with_another_first_parameter,
        without_sending,
        with_a_wait_for_nothing,
        with_other_steps,
    ],
)
async def test_no_event_is_lost_if_psycopg_removes_or_changes_its_generator(dsn, monkeypatch, caplog, change):
    steps = psycopg.Cursor._execute_gen
    owner = next(each for each in psycopg.Cursor.__mro__ if "_execute_gen" in vars(each))

    def execute(cursor, query, params=None, **options):
        with cursor.connection.lock:
            cursor.connection.wait(steps(cursor, query, params, **options))
        return cursor

    async def handle(event, db):
        await db.execute("SELECT 1")
        await db.execute("INSERT INTO seen VALUES (%s)", [event.number])

    monkeypatch.setattr(psycopg.Cursor, "execute", execute)
    if change is None:
        monkeypatch.delattr(owner, "_execute_gen")
    else:
        monkeypatch.setattr(owner, "_execute_gen", change(steps))
    model = PostgresModel(dsn)
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
        listener = listen(conn, handle, checkpoints=model.store(), on_error=Skip())
        for _ in range(2):
            async with running(listener):
                await listener.reached(await conn.append("people", new_events(2)))
    assert (model.rows(), listener.status.errors) == ([0, 1, 2, 3], 0)
    assert caplog.text.count("each statement of a handler needs a thread") == 1


@pytest.mark.parametrize(("method", "generator"), [("__enter__", "_enter_gen"), ("__exit__", "_exit_gen")])
async def test_a_store_commits_if_psycopg_removes_a_generator_of_transactions(
    dsn, monkeypatch, caplog, method, generator
):
    steps = getattr(psycopg.Transaction, generator)
    owner = next(each for each in psycopg.Transaction.__mro__ if generator in vars(each))

    def take_steps(block, *args):
        with block.connection.lock:
            return block.connection.wait(steps(block, *args))

    monkeypatch.setattr(psycopg.Transaction, method, take_steps)
    monkeypatch.delattr(owner, generator)
    model = PostgresModel(dsn)
    store = model.store()
    async with store.hold("people"), store.transaction("people", None, "0@people") as db:
        await db.execute("INSERT INTO seen VALUES (0)")
    assert model.rows() == [0]
    assert not caplog.records
