"""A server-side cursor that outlives its transaction, as in a traceback, does not harm later transactions."""

import threading

import pytest
from sqlalchemy import text

from tests.support.bridge_apis import PATIENCE
from tests.support.driver_fixtures import settings, shop, start
from tests.support.drivers import DRIVERS, each_driver, inserting
from trio_extreme import Skip

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.postgres

NUMBERS = "SELECT generate_series(1, 3)"
OPEN_CURSORS = "INSERT INTO seen SELECT count(*) FROM pg_cursors WHERE name <> ''"
WITH_PSYCOPG = ["own-blocking", "own-aio", "psycopg", "async-psycopg", "django"]


def declare(connection, **options):
    return connection.cursor("numbers", **options).execute(NUMBERS)


async def open_cursor(driver, db):
    """Return an object with a server-side cursor. A generator that is finalized would call its `close` method."""
    if driver is DRIVERS["django"]:
        # As `QuerySet.iterator` does.
        cursor = db.chunked_cursor()
        cursor.execute(NUMBERS)
        return cursor
    if driver is DRIVERS["psycopg"]:
        return db.execute(text(NUMBERS), execution_options={"yield_per": 1})
    if driver is DRIVERS["async-psycopg"]:
        return await db.stream(text(NUMBERS))
    return await driver.face.do(db.run(declare))


async def close_cursor(driver, cursor):
    closing = cursor.close()
    if driver is DRIVERS["async-psycopg"]:
        await closing


@each_driver(WITH_PSYCOPG)
@pytest.mark.parametrize("fails", [False, True], ids=["committed", "rolled back"])
def test_closing_the_cursor_of_an_earlier_transaction_loses_no_event(driver, start, shop, fails):
    async def handle(event, db):
        await inserting(driver)(event, db)
        if event.number == 0:
            cursors.append(await open_cursor(driver, db))
            if fails:
                raise KeyError
        else:
            await close_cursor(driver, cursors.pop())

    cursors = []
    shop.append(2)
    start(handle, on_error=Skip()).until_at(1)
    assert shop.rows() == ([1] if fails else [0, 1])


@each_driver(["own-blocking", "django"])
def test_closing_such_a_cursor_does_not_wait_for_the_connection(driver, start, shop):
    async def handle(event, db):
        if event.number == 0:
            cursors.append(await open_cursor(driver, db))
            raise KeyError
        # The garbage collector can run in a thread that holds this lock.
        with cursors[0].connection.lock:
            closing = threading.Thread(target=cursors[0].close)
            closing.start()
            closing.join(PATIENCE / 2)
            closed.append(cursors[0].closed)
        closing.join()

    cursors = []
    closed = []
    shop.append(2)
    start(handle, on_error=Skip()).until_at(1)
    assert closed == [True]


@each_driver(WITH_PSYCOPG)
def test_a_cursor_is_closed_in_the_server_during_its_own_transaction(driver, start, shop):
    async def handle(event, db):
        await close_cursor(driver, await open_cursor(driver, db))
        await driver.execute(db, OPEN_CURSORS)

    shop.append(2)
    start(handle).until_at(1)
    assert shop.rows() == [0, 0]


@each_driver(["own-blocking"])
def test_a_cursor_with_hold_can_be_read_and_closed_in_a_later_event(driver, start, shop):
    async def handle(event, db):
        if event.number == 0:
            cursors.append(db.run(lambda connection: declare(connection, withhold=True)))
            return
        rows.extend(db.run(lambda _: cursors[0].fetchall()))
        db.run(lambda _: cursors[0].close())
        db.execute(OPEN_CURSORS)

    cursors = []
    rows = []
    shop.append(2)
    start(handle).until_at(1)
    assert (rows, shop.rows()) == ([(1,), (2,), (3,)], [0])


@each_driver(["django"])
def test_a_cursor_that_a_savepoint_has_ended_does_not_fail_the_commit(driver, start, shop):
    async def handle(event, db):
        savepoint = db.savepoint()
        cursor = await open_cursor(driver, db)
        db.savepoint_rollback(savepoint)
        db.on_commit(cursor.close)
        await inserting(driver)(event, db)

    shop.append(2)
    start(handle).until_at(1)
    assert shop.rows() == [0, 1]
