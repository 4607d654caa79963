"""`patch(handler, atomic=True)` in real databases: with partitions, roles, and each driver and API."""

import asyncio
import threading
from functools import partial

import psycopg
import pytest
import trio

from tests.listeners.partitions.partitioned import Shop, handled, record, rows, until_shared
from tests.sessions.steps import GRPC
from tests.support.bank import TABLE
from tests.support.bridge_apis import AIO, BLOCKING, write
from tests.support.commit_hooks import publishing
from tests.support.driver_fixtures import settings
from tests.support.drivers import MYSQL_DRIVERS, Alchemy, Django, each_driver, inserting, replicas
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.mariadb import mariadb, mariadb_server
from tests.support.postgres import PASSWORD, query
from tests.support.read_models import ROWS, SETUP, PostgresModel, SqliteModel, until
from trio_extreme import START, STOP, CheckpointError, DeadLetter, PostgresCheckpoints
from trio_extreme.checkpoints.sql.dead_letters import CREATE
from trio_extreme.embedded import open_node

__all__ = ["mariadb", "mariadb_server", "settings"]

pytestmark = pytest.mark.postgres

BLOCKED = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
IN_SQLITE = {"aiosqlite": Alchemy(AIO, "aiosqlite"), "pysqlite": Alchemy(BLOCKING, "pysqlite"), "django": Django()}


@pytest.fixture
async def node():
    async with open_node(version=GRPC) as opened:
        yield opened


@pytest.fixture
def shop(conn, dsn):
    return Shop(conn, dsn)


def recording_again():
    """Return a handler that fills the model anew, so that each missing or extra event shows."""
    calls = []

    async def handle(event, db):
        if not calls:
            await db.execute("DELETE FROM handled")
        calls.append(event)
        await record(event, db)

    return handle


@pytest.mark.parametrize("partitions", [None, 4])
async def test_each_replica_and_a_script_patch_while_events_are_written(shop, partitions):
    async def keep_writing():
        while not is_done:
            await shop.write(events=1)
            await trio.sleep(0.02)

    is_done = False
    first, second, script = (shop.listener(partitions=partitions) for _ in range(3))
    async with running(first), running(second):
        await first.reached(await shop.write())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_writing)
            for listener in (first, second, script):
                await listener.patch(recording_again(), atomic=True)
            is_done = True
        await shop.check(script)
    assert (first.status.last_error, second.status.last_error) == (None, None)


@pytest.mark.long
@pytest.mark.parametrize("partitions", [None, 4])
async def test_replicas_outlast_a_patch_that_is_longer_than_their_timeout(shop, dsn, partitions):
    async def slow(event, db):
        await db.execute("SELECT 1")
        await shop.write()
        await until(lambda: query(dsn, BLOCKED))
        await trio.sleep(3)
        assert handled(dsn) == {"order-0": [0]}

    await shop.listener(partitions=partitions, start=START).rebuild(partial(record, []))
    listener, script = (
        shop.listener(checkpoints=PostgresCheckpoints(dsn, timeout=2), partitions=partitions) for _ in "ab"
    )
    async with running(listener):
        await listener.reached(await shop.write([0], 1))
        await script.patch(slow, atomic=True)
        await shop.check(listener)
    assert listener.status.last_error is None


async def test_a_partition_that_is_behind_gets_its_events_only_from_the_listener(shop, dsn):
    async def hang(event, db):
        if (event.stream, event.number) == ("order-0", 1):
            await trio.sleep_forever()
        await record(event, db)

    async with running(listener := shop.listener(hang)):
        await until_shared([listener], 4)
        await shop.write()
        await until(lambda: sum(map(len, handled(dsn).values())) > 12)
    before = handled(dsn), rows(dsn)
    await shop.listener(partitions=7).patch(recording_again(), atomic=True)
    assert (handled(dsn), rows(dsn)) == before
    async with running(listener := shop.listener()):
        await shop.check(listener)


async def test_a_script_that_does_not_match_the_partitions_is_refused(shop, dsn):
    async with running(listener := shop.listener()):
        await until_shared([listener], 4)
        await listener.reached(await shop.write())
    before = query(dsn, "SELECT * FROM trio_extreme_checkpoints ORDER BY name")
    for options, complaint in (
        ({"partitions": None}, "has 4 partitions: pass partitions=4"),
        ({"key": lambda event: event.number}, "has partitions by key_version='stream.2', not '1'"),
        ({"name": "typo"}, "has no checkpoint 'typo'"),
        ({"name": "typo", "partitions": None}, "has no checkpoint 'typo'"),
    ):
        with pytest.raises(CheckpointError, match=complaint):
            await shop.listener(**options).patch(record, atomic=True)
    assert (handled(dsn), query(dsn, "SELECT * FROM trio_extreme_checkpoints ORDER BY name")) == (shop.written, before)


@pytest.mark.parametrize("partitions", [None, 1])
async def test_a_dead_letter_that_is_committed_while_it_waits_for_the_lock_counts(shop, dsn, partitions):
    async def patch():
        with pytest.raises(CheckpointError, match="has dead letters"):
            await shop.listener(partitions=partitions).patch(record, atomic=True)

    async with running(listener := shop.listener(partitions=partitions, on_error=DeadLetter())):
        await listener.reached(await shop.write([0]))
    with psycopg.connect(dsn) as replica:
        replica.execute("UPDATE trio_extreme_checkpoints SET checkpoint = checkpoint")
        replica.execute(f"INSERT INTO {TABLE} VALUES ('sales', '1', 1, 1, '', '', 0, '', 0, NULL, 0, 0)")  # noqa: S608
        async with trio.open_nursery() as nursery:
            nursery.start_soon(patch)
            await until(lambda: query(dsn, BLOCKED))
            replica.commit()
    assert handled(dsn) == shop.written


async def test_a_role_that_may_not_read_the_dead_letters_is_refused(conn, dsn):
    model = PostgresModel(dsn)
    async with running(listener := listen(conn, model.insert, checkpoints=model.store())):
        await listener.reached(await conn.append("people", new_events(2)))
    query(dsn, "CREATE ROLE clerk LOGIN PASSWORD 'first'; GRANT ALL ON seen, trio_extreme_checkpoints TO clerk")
    try:
        store = PostgresCheckpoints(dsn.replace(f"tester:{PASSWORD}", "clerk:first"))
        patch = partial(listen(conn, model.insert, checkpoints=store).patch, model.insert, atomic=True)
        await patch()
        query(dsn, CREATE.format(table=TABLE))
        with pytest.raises(CheckpointError, match=f"may not read the table {TABLE}.* grant SELECT"):
            await patch()
        assert model.rows() == [0, 0, 1, 1]
        query(dsn, f"GRANT SELECT ON {TABLE} TO clerk")
        await patch()
        assert model.rows() == [0, 0, 0, 1, 1, 1]
    finally:
        query(dsn, "DROP OWNED BY clerk; DROP ROLE clerk")


@pytest.mark.parametrize("failure", ["lost connection", "swallowed error"])
async def test_a_transaction_that_cannot_be_committed_raises_and_changes_nothing(shop, dsn, failure):
    async def handle(event, db):
        await record(event, db)
        if event.number == 1:
            sql = "SELECT 1 / 0" if failure == "swallowed error" else "SELECT pg_terminate_backend(pg_backend_pid())"
            with pytest.raises((psycopg.Error, CheckpointError)):
                await db.execute(sql)

    async with running(listener := shop.listener(partitions=None)):
        await listener.reached(await shop.write([0]))
        with pytest.raises(CheckpointError):
            await listener.patch(handle, atomic=True)
        await shop.write([0])
        await shop.check(listener)


async def test_a_wait_for_the_lock_is_logged(shop, dsn, caplog, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.waiting.stalls._INTERVAL", 0.01)
    monkeypatch.setattr("trio_extreme.net.reminders.Reminder.take", lambda self: True)
    await (script := shop.listener(partitions=None, start=START)).rebuild(partial(record, []))
    with psycopg.connect(dsn) as replica:
        replica.execute("UPDATE trio_extreme_checkpoints SET checkpoint = checkpoint")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(script.patch, Seen(), atomic=True))
            await until(lambda: query(dsn, BLOCKED) and "to lock the checkpoint for its patch" in caplog.text)
            replica.commit()


# --- each driver


def run_script(driver, settings, store, handle, **options):
    """Patch with a listener that is never started, through the driver's API."""
    face = driver.face
    results = []

    async def main():
        async with face.block(face.module.open_connection(settings)) as conn:
            handler = face.function(handle)
            listener = face.module.Listener(conn, "people", handler, checkpoints=store, **options)
            results.append(await face.do(listener.patch(handler, atomic=True)))

    face.run(main())
    return results[0]


def check_driver(driver, settings, address, select, **options):
    """A failure changes nothing. A patch that has waited for a replica's transaction gets that event too."""

    async def insert_slowly(event, db):
        await inserting(driver)(event, db)
        if event.number == 3:
            is_in_transaction.set()
            await driver.face.sleep(0.4)

    async def shift(event, db):
        await driver.execute(db, f"UPDATE seen SET number = number + 100 WHERE number = {event.number}")  # noqa: S608

    async def fail(event, db):
        await shift(event, db)
        if event.number == 2:
            raise KeyError

    is_in_transaction = threading.Event()
    write(settings, 3)
    with replicas(driver, settings, address) as start:
        replica = start(insert_slowly, **options)
        replica.until_at(2)
        with pytest.raises(KeyError):
            run_script(driver, settings, driver.store(address), fail, **options)
        write(settings, 1)
        replica.until(is_in_transaction.is_set)
        assert run_script(driver, settings, driver.store(address), shift, **options) == 3
        write(settings, 1)
        replica.until_at(4)
        assert [number for (number,) in select(ROWS)] == [4, 100, 101, 102, 103]
        call = replica.listener.patch(driver.face.function(shift), atomic=True)
        assert (call if replica.loop is None else asyncio.run_coroutine_threadsafe(call, replica.loop).result(60)) == 4
        assert [number for (number,) in select(ROWS)] == [100, 101, 102, 103, 104]


@each_driver()
@pytest.mark.parametrize("partitions", [None, pytest.param(3, marks=pytest.mark.long)])
def test_each_driver_in_postgres(driver, settings, dsn, partitions):
    query(dsn, SETUP)
    check_driver(driver, settings, dsn, partial(query, dsn), partitions=partitions)


@pytest.mark.parametrize("driver", IN_SQLITE.values(), ids=IN_SQLITE)
def test_each_driver_in_sqlite(driver, settings, path):
    model = SqliteModel(path)
    model.query(SETUP)
    check_driver(driver, settings, f"sqlite:///{path}", model.query)


@pytest.mark.long
@pytest.mark.parametrize("driver", MYSQL_DRIVERS.values(), ids=MYSQL_DRIVERS)
def test_each_driver_in_mariadb(driver, settings, mariadb):
    mariadb.query(SETUP, "SET GLOBAL innodb_lock_wait_timeout = 50")
    check_driver(driver, settings, mariadb.url, mariadb.query)


@each_driver(["asyncpg", "django"])
def test_hooks_run_after_the_commit_also_for_the_call_that_returns_stop(driver, settings, dsn):
    async def handle(event, db):
        await publish(event, db)
        assert published == []
        return STOP if event.number == 2 else None

    published = []
    publish = publishing(driver, {}, published)
    query(dsn, SETUP)
    write(settings, 4)
    with replicas(driver, settings, dsn) as start:
        start().until_at(3)
    run_script(driver, settings, driver.store(dsn), handle)
    assert (published, query(dsn, ROWS)) == ([0, 2], [(0,), (0,), (1,), (1,), (2,), (2,), (3,)])
