"""The handlers of the matrix. Each tries to insert one row for its event, and misbehaves in one way.

A handler's condition names the cells in which it can run. To save time, a handler that breaks a stated rule runs only
in enough cells to show that.
"""

import asyncio
import json
import threading
from contextlib import suppress
from dataclasses import dataclass

import sqlalchemy
import trio
from psycopg.rows import dict_row

from tests.checkpoints.matrix.stores import Row
from tests.support.bridge_apis import PATIENCE
from trio_extreme import STOP, CheckpointError, ConnectionClosed, InvalidArgument
from trio_extreme.checkpoints import DatabaseUnavailable

HANDLERS = {}
"""Each handler by its name, with the condition for the cells in which it can run."""


def handler(condition):
    def register(function):
        HANDLERS[function.__name__] = function, condition
        return function

    return register


@handler("")
async def behaves(call):
    await call.insert()


@handler("!rebuild")
async def returns_stop(call):
    if "own" in call.tags:
        call.db.defer(call.statement())
    else:
        await call.insert()
    return STOP if call.is_first_try else None


# --- objects that are used again


@handler("own")
async def changes_the_parameters_of_defer(call):
    parameters = [call.value]
    call.db.defer(call.with_placeholder, parameters)
    parameters[0] = -1


@handler("own aio")
async def yields_the_same_row_twice(call):
    def rows():
        row = [call.value]
        yield row
        row[0] = -1
        yield row

    await call.do(call.db.executemany(call.with_placeholder, rows()))
    await call.execute("DELETE FROM model WHERE value = -1")


@handler("own|memory !postgres !rebuild")
async def assigns_to_its_event(call):
    call.event.data = json.dumps({"n": call.n, "value": call.value + 1}).encode()
    await call.insert()


@handler("own|memory !postgres !rebuild")
async def changes_the_parsed_body(call):
    await call.insert(call.event.json().pop("value"))


@handler("own aio")
async def caches_what_it_has_inserted(call):
    if call.n not in call.kept:
        await call.insert()
        call.kept[call.n] = True


# With partitions, the earlier call may still be running, so that its `db` is open.
@handler("!memory !partitions")
async def uses_the_db_of_an_earlier_call(call):
    call.db = call.kept.setdefault("db", call.db)
    await call.insert()


# --- errors of the database


@handler("!memory")
async def catches_a_database_error(call):
    await call.insert()
    if call.is_tricky:
        with suppress(Exception):
            await call.insert("NULL")


@handler("own")
async def catches_a_deferred_error(call):
    await call.insert()
    if call.is_tricky:
        call.db.defer(call.statement("NULL"))
        with suppress(Exception):
            await call.execute("SELECT 1")


@handler("!memory")
async def rolls_back_to_a_savepoint(call):
    await call.execute("SAVEPOINT earlier")
    with suppress(Exception):
        await call.insert()
        await call.insert("NULL")
    await call.execute("ROLLBACK TO SAVEPOINT earlier")
    await call.insert()


@handler("own aio")
async def retries_by_itself(call):
    # As a decorator such as tenacity's does, if the handler has raised after its statement.
    for _ in range(2 if call.is_tricky else 1):
        await call.insert()


# --- the end of the transaction


@handler("aio|django !memory")
async def sends_commit(call):
    await call.insert()
    if call.is_tricky:
        await call.execute("COMMIT")


@handler("blocking !memory")
async def hides_commit_behind_a_comment(call):
    await call.insert()
    if call.is_tricky:
        await call.execute("/* done */ COMMIT")


# A partition that has lost its last batch in this way stalls, and a cell could only show that with a timeout.
@handler("blocking !memory !partitions|!batch")
async def hides_rollback_behind_a_comment(call):
    if call.is_tricky:
        await call.execute("/* again */ ROLLBACK")
    await call.insert()


@handler("alchemy|django")
async def calls_db_commit(call):
    await call.insert()
    await call.do(call.db.commit())


@handler("alchemy|django")
async def calls_db_rollback(call):
    await call.insert()
    if call.is_tricky:
        await call.do(call.db.rollback())
        await call.insert()


@handler("alchemy !mariadb")
async def calls_db_rollback_after_db_scalar(call):
    await call.do(call.db.scalar(sqlalchemy.text(call.statement() + " RETURNING n")))
    if call.is_tricky:
        await call.do(call.db.rollback())
        await call.insert()


@handler("alchemy|django")
async def calls_db_close(call):
    await call.insert()
    await call.do(call.db.close())


@handler("alchemy blocking")
async def closes_the_connection_of_its_session(call):
    with call.db.connection() as connection:
        connection.exec_driver_sql(call.statement())


@handler("django")
async def calls_set_rollback(call):
    await call.insert()
    if call.is_tricky:
        call.db.set_rollback(True)


@handler("alchemy|django blocking")
async def commits_the_drivers_connection(call):
    await call.insert()
    if call.is_tricky:
        call.driver_connection.commit()


# The same cells are left out as for a hidden ROLLBACK.
@handler("alchemy|django blocking !partitions|!batch")
async def rolls_back_the_drivers_connection(call):
    if call.is_tricky:
        call.driver_connection.rollback()
    await call.insert()


@handler("own")
async def commits_in_db_run(call):
    await call.insert()
    if call.is_tricky:
        await call.do(call.db.run(lambda connection: connection.commit()))


@handler("own aio postgres")
async def expects_set_local_to_end_with_its_event(call):
    await call.insert(f"{call.value} + length(coalesce(current_setting('shop.surcharge', true), ''))")
    if call.is_tricky:
        await call.execute("SET LOCAL shop.surcharge = 'x'")


# --- other ways to the database


@handler("own")
async def sets_a_row_factory(call):
    def as_dict(cursor, row):
        return {column[0]: value for column, value in zip(cursor.description, row, strict=True)}

    await call.do(call.db.run(setattr, "row_factory", dict_row if "postgres" in call.tags else as_dict))
    await call.insert()


@handler("own")
async def gives_db_run_an_async_function(call):
    async def insert(connection):
        connection.execute(call.statement())

    await call.do(call.db.run(insert))


@handler("alchemy")
async def leaves_an_object_to_the_flush(call):
    call.db.add(Row(n=call.n, value=call.value))


# In SQLite, and after the DELETE of a rebuild in MariaDB, another connection would only wait for the listener's lock.
@handler("psycopg|pymysql !mariadb|!rebuild")
async def opens_a_second_session(call):
    async with call.store.api.block(call.store.sessions.begin()) as call.db:
        await call.insert()


def insert_with_django(call):
    from django.db import connections  # noqa: PLC0415 - only its tests should load it

    # As a model finds its connection.
    with connections[call.store.alias].cursor() as cursor:
        cursor.execute(call.statement())


@handler("django")
async def uses_async_to_sync(call):
    from asgiref.sync import async_to_sync, sync_to_async  # noqa: PLC0415 - as above

    async def insert():
        await sync_to_async(insert_with_django)(call)

    async_to_sync(insert)()


@handler("django !sqlite !mariadb|!rebuild")
async def uses_django_under_asyncio_run(call):
    from asgiref.sync import sync_to_async  # noqa: PLC0415 - as above
    from django.db import connections  # noqa: PLC0415 - as above

    async def insert():
        await sync_to_async(insert_with_django)(call)
        await sync_to_async(connections.close_all)()

    asyncio.run(insert())


# --- tasks and threads


@handler("aio !memory")
async def gathers_and_one_half_fails(call):
    await asyncio.gather(call.start(call.insert()), call.fail_at_first_try())


@handler("aio !memory")
async def gathers_and_one_half_fails_between_two_statements(call):
    async def insert():
        await call.execute("SELECT 1")
        await call.insert()

    async def fail():
        await asyncio.sleep(0)
        await call.fail_at_first_try()

    await asyncio.gather(call.start(insert()), fail())


@handler("aio alchemy")
async def gathers_and_one_half_fails_during_a_flush(call):
    async def insert():
        # Rows with different columns need a statement each.
        call.db.add(Row(id=-1 - call.n, n=call.n, value=-1))
        call.db.add(Row(n=call.n, value=call.value))
        await call.db.flush()
        await call.execute(f"DELETE FROM model WHERE id = {-1 - call.n}")  # noqa: S608 - a number

    await asyncio.gather(call.start(insert()), call.fail_at_first_try())


async def resume_earlier_task(call):
    """Let the task of an earlier call go on, and wait until it has ended."""
    if "task" in call.kept:
        call.kept.pop("gate").set()
        await asyncio.wait([call.kept.pop("task")])


def leave_a_task(call, insert):
    """Start a task that inserts when the next call resumes it."""

    async def insert_later():
        await gate.wait()
        await insert()

    gate = asyncio.Event()
    call.kept.update(gate=gate, task=call.start(insert_later()))


@handler("aio !memory")
async def leaves_a_task_that_uses_db_in_the_next_call(call):
    await resume_earlier_task(call)
    if call.is_first_try:
        leave_a_task(call, call.insert)
        call.fail()
    await call.insert()


@handler("aio alchemy")
async def leaves_a_task_that_uses_the_connection_in_the_next_call(call):
    await resume_earlier_task(call)
    connection = await call.db.connection()
    if call.is_first_try:
        leave_a_task(call, lambda: connection.exec_driver_sql(call.statement()))
        call.fail()
    await call.insert()


@handler("aio own")
async def returns_while_its_statement_is_under_way(call):
    call.start(call.insert())
    await asyncio.sleep(0)


@handler("aio own")
async def returns_before_its_task_has_begun(call):
    await resume_earlier_task(call)
    if call.is_tricky:
        leave_a_task(call, call.insert)
    else:
        await call.insert()


@handler("aio !memory")
async def fails_in_a_task_group(call):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(call.insert())
        await asyncio.sleep(0)
        await call.fail_at_first_try()


@handler("aio !memory skip|park")
async def always_fails_in_a_task_group(call):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(call.insert())
        await asyncio.sleep(0)
        if call.is_tricky:
            call.fail()


@handler("trio own")
async def fails_in_a_nursery(call):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call.insert)
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        await call.fail_at_first_try()


@handler("blocking own")
async def fails_while_a_thread_inserts(call):
    def insert():
        has_begun.set()
        call.db.execute(call.statement())

    has_begun = threading.Event()
    inserted = call.submit(insert)
    assert has_begun.wait(PATIENCE)
    await call.fail_at_first_try()
    inserted.result()


@handler("trio|aio !memory")
async def cancels_its_first_statement(call):
    if call.is_first_try:
        with suppress(TimeoutError, trio.TooSlowError):
            async with call.store.api.fail_after(0.0003):
                await call.execute("SELECT 1")
    await call.insert()


# --- unusual exceptions


@dataclass(frozen=True)
class Frozen(Exception):
    code: int = 1


class Falsy(Exception):
    def __len__(self):
        return 0


class Unprintable(Exception):
    def __str__(self):
        raise ValueError


class NoException(BaseException):
    pass


def add_raising_handler(name, make_error):
    async def raises(call):
        await call.insert()
        if call.is_first_try:
            call.fail(make_error())

    # The database makes no difference here, so the cheapest one stands for all.
    HANDLERS[f"raises_{name}"] = raises, "memory|sqlite !alchemy"


for kind in Frozen, Falsy, Unprintable, NoException, StopIteration, StopAsyncIteration, asyncio.CancelledError:
    add_raising_handler(kind.__name__, kind)
for kind in CheckpointError, InvalidArgument, ConnectionClosed, DatabaseUnavailable:
    add_raising_handler(kind.__name__, lambda kind=kind: kind("of the handler"))
add_raising_handler("a_group", lambda: ExceptionGroup("", [KeyError(), CheckpointError("of the handler")]))
