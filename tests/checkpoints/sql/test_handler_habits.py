"""What ordinary handlers do with the `db` of `PostgresCheckpoints` and `SqliteCheckpoints`, rightly or by mistake."""

import asyncio
from contextlib import suppress

import pytest
import trio

from tests.support.listening import running
from tests.support.own_stores import SETUP, in_shops, shop
from trio_extreme import (
    DeadLetter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    Retry,
    Skip,
    SqliteCheckpoints,
)

__all__ = ["shop"]

IS_ASYNC = "must be a plain function, but is async"
CHECKPOINTS = "SELECT checkpoint FROM trio_extreme_checkpoints"


async def save(connection):
    connection.execute("INSERT INTO seen VALUES (1)")


@in_shops()
async def test_an_async_function_for_run_ends_the_listener_whatever_on_error_says(shop):
    async def handle(event, db):
        await shop.face.do(db.run(save))

    with pytest.raises(InvalidArgument, match=f"the function of db.run {IS_ASYNC}"):
        await shop.run_to_end(2, handle, on_error=Skip())
    assert shop.model.query(CHECKPOINTS) == []


async def run_in_a_task_group(event, db):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(db.run(save))


async def swallow_the_error(event, db):
    with suppress(Exception):
        await db.run(save)


async def hide_in_a_lambda(event, db):
    await db.run(lambda connection: save(connection))  # noqa: PLW0108 - that is the case


@in_shops(["aio"], ["sqlite"])
@pytest.mark.parametrize("handle", [run_in_a_task_group, swallow_the_error, hide_in_a_lambda])
@pytest.mark.parametrize("options", [{"on_error": Skip(), "batch": 10}, {"on_error": DeadLetter()}], ids=str)
async def test_a_handler_cannot_hide_an_async_function_for_run(shop, handle, options):
    with pytest.raises(InvalidArgument, match=IS_ASYNC):
        await shop.run_to_end(2, handle, **options)
    assert shop.model.query(CHECKPOINTS) == []


async def stream_of(event):
    return event.stream


@pytest.mark.parametrize("options", [{"concurrency": 8}, {"partitions": 2}], ids=str)
async def test_an_async_key_is_refused(event_store_connection, options):
    with pytest.raises(InvalidArgument, match=f"key {IS_ASYNC}"):
        Listener(event_store_connection, "people", stream_of, checkpoints=MemoryCheckpoints(), key=stream_of, **options)


async def test_a_key_that_returns_a_coroutine_ends_the_listener(event_store_connection):
    async def handle(event):
        handled.append(event)

    handled = []
    await event_store_connection.append("people", NewEvent("Born"))
    options = {"concurrency": 8, "key": lambda event: stream_of(event), "on_error": Skip()}  # noqa: PLW0108
    with pytest.raises(InvalidArgument, match=f"key {IS_ASYNC}"), trio.fail_after(30):
        await Listener(event_store_connection, "people", handle, checkpoints=MemoryCheckpoints(), **options).run()
    assert handled == []


async def test_a_row_factory_of_a_handler_does_not_reach_the_stores_statements(
    autojump_clock, event_store_connection, path
):
    def read_price(connection):
        connection.row_factory = lambda cursor, row: {cursor.description[0][0]: row[0]}
        return connection.execute("SELECT 5 AS cents").fetchone()

    async def handle(event, db):
        found.append(await db.run(read_price))

    found = []
    conn = event_store_connection
    listener = Listener(conn, "people", handle, checkpoints=SqliteCheckpoints(path, setup=SETUP))
    async with running(listener):
        for _ in range(2):
            await listener.reached(await conn.append("people", NewEvent("Born")))
            # An idle listener reads its checkpoint each second.
            await trio.sleep(5)
    assert found == [{"cents": 5}] * 2


async def test_a_retry_sees_what_middleware_has_put_into_the_event(autojump_clock, event_store_connection):
    async def handle(event):
        if event.data in bodies:
            event.data = bodies.pop(event.data)
            raise OSError
        handled.append(event.data)

    bodies = {b"claim": b"the body"}
    handled = []
    conn = event_store_connection
    listener = Listener(conn, "files", handle, checkpoints=MemoryCheckpoints(), on_error=Retry(then=Skip()))
    async with running(listener):
        await listener.reached(await conn.append("files", NewEvent("Uploaded", b"claim")))
    assert handled == [b"the body"]


@in_shops(["trio"], ["postgres"])
async def test_transaction_control_in_a_comment_is_no_statement(shop):
    async def handle(event, db):
        await db.execute("/* controller='commit' */ INSERT INTO seen VALUES (0)")
        await db.execute("/* Once:\n/* Lock first. */\nBEGIN; LOCK seen;\n*/\nINSERT INTO seen VALUES (1)")

    await shop.handle_all(1, handle)
    assert shop.model.rows() == [0, 1]


@in_shops()
async def test_executemany_takes_each_row_of_a_generator_as_it_is_yielded(shop):
    def totals():
        row = [0]
        for _ in range(3):
            yield row
            row[0] += 3

    def notes():
        row = {"note": bytearray(b"a")}
        yield row
        row["note"][0] += 1
        yield row

    async def handle(event, db):
        await shop.face.do(db.executemany(shop.insert, totals()))
        value = "convert_from(%(note)s, 'UTF8')" if shop.is_postgres else "CAST(:note AS text)"
        await shop.face.do(db.executemany(f"INSERT INTO notes VALUES ({value})", notes()))  # noqa: S608 - constants

    await shop.handle_all(1, handle)
    assert (shop.model.rows(), shop.notes()) == ([0, 3, 6], ["a", "b"])


@in_shops(stores=["postgres"])
async def test_executemany_takes_each_row_of_a_generator_in_a_partition(shop):
    def totals():
        row = [0]
        for _ in range(3):
            yield row
            row[0] += 3

    async def handle(event, db):
        await shop.face.do(db.executemany(shop.insert, totals()))

    await shop.handle_all(1, handle, partitions=2)
    assert shop.model.rows() == [0, 3, 6]
