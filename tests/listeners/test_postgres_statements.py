"""A handler's statements after its first one, which PostgreSQL's store runs without a thread."""

import threading

import psycopg
import pytest
import trio
from psycopg.adapt import Dumper
from psycopg.rows import dict_row

from tests.listeners.models import PostgresModel
from tests.support.helpers import new_events
from tests.support.listening import listen, running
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


def with_keywords_only(steps):
    return lambda cursor, query, *, params=None: steps(cursor, query, params)


def with_another_first_parameter(steps):
    return lambda cursor, connection, query, params=None: steps(cursor, query, params)


def without_sending(_):
    return lambda cursor, query, params=None: (yield from ())


def with_other_steps(steps):
    def changed(cursor, query, params=None):
        for wanted in steps(cursor, query, params):
            yield {"wait": wanted}

    return changed


@pytest.mark.parametrize(
    "change", [None, with_keywords_only, with_another_first_parameter, without_sending, with_other_steps]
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
