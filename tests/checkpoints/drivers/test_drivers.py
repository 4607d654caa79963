"""The promises of the stores for PostgreSQL, with each driver, through the bridge."""

import asyncio
import logging
import subprocess
import threading
import traceback
from contextlib import suppress
from functools import partial

import psycopg
import pytest

from tests.support.bridge_apis import AIO, wait_until
from tests.support.checkpoint_texts import without_id
from tests.support.driver_fixtures import LIVE, LOCKS, OFFLINE, OTHERS, PARK, WAITING, role, settings, shop, start
from tests.support.drivers import ALCHEMY, DRIVERS, LENDING, each_driver, inserting
from tests.support.leaks import sockets_to
from tests.support.postgres import PASSWORD, find_programs
from tests.support.read_models import SETUP, blocks_of
from trio_extreme import STOP, CheckpointError, InvalidArgument, Skip
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["role", "settings", "shop", "start"]

pytestmark = pytest.mark.postgres
TIME_OUT = "DO $$ BEGIN RAISE lock_not_available; END $$"


# --- one table, one lock


@each_driver()
def test_it_waits_for_our_own_store_takes_over_and_hands_back(driver, start, shop):
    own = partial(start, driver=DRIVERS["own-blocking"], standby=True)
    first = own()
    shop.append(2)
    first.until_at(1)
    second = start(standby=True, batch=500)
    second.until_in(WAITING)
    first.stop()
    shop.append(20)
    second.until_at(21)
    third = own()
    third.until_in(WAITING)
    second.stop()
    shop.append(2)
    third.until_at(23)
    assert (shop.rows(), [each.status.handled for each in (first, second, third)]) == (list(range(24)), [2, 20, 2])


@each_driver()
def test_a_rebuild_a_patch_and_stop(driver, start, shop):
    async def handle(event, db):
        await inserting(driver)(event, db)
        return STOP if event.number == 4 else None

    async def clear(db):
        await driver.execute(db, "DELETE FROM seen")

    replica = start(handle, batch=10)
    shop.append(3)
    replica.until_at(2)
    replica.call("patch", driver.face.function(inserting(driver)), 2)
    assert shop.rows() == [0, 1, 2, 2]
    replica.call("rebuild", driver.face.function(clear))
    shop.append(3)
    assert (replica.until_failed(), shop.rows()) == (None, [0, 1, 2, 3])


@each_driver()
def test_a_schema_of_any_name(driver, start, shop, dsn):
    replica = start(store=driver.store(dsn, schema='a %s :b "c'))
    shop.append(2)
    replica.until_at(1)
    assert without_id(shop.query('SELECT checkpoint FROM "a %s :b ""c".trio_extreme_checkpoints')) == [("1@people",)]
    shop.query('DROP SCHEMA "a %s :b ""c" CASCADE')


@each_driver(ALCHEMY)
def test_the_engines_pool_is_not_used_and_autocommit_does_not_apply(driver, start, shop, dsn):
    async def handle(event, db):
        await inserting(driver)(event, db)
        await driver.face.do(db.commit())
        if event.number == 1:
            raise KeyError

    engine = driver.engine(dsn, pool_size=1, max_overflow=0, isolation_level="AUTOCOMMIT")
    replica = start(handle, store=SqlAlchemyCheckpoints(engine), on_error=Skip())
    shop.append(3)
    replica.until_at(2)
    assert (engine.pool.checkedin(), engine.pool.checkedout()) == (0, 0)
    replica.stop()
    wait_until(lambda: not shop.query(f"SELECT {OTHERS}"))
    assert shop.rows() == [0, 2]


@each_driver()
def test_the_checkpoint_of_a_copied_store_is_taken_over_as_the_guide_says(driver, start, shop):
    shop.query("CREATE TABLE checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT)")
    shop.query("INSERT INTO checkpoints VALUES ('people', '1@people'), ('unused', NULL)")
    (recipe,) = [block for block in blocks_of("renaming", "sql") if "FROM checkpoints" in block]
    shop.query(recipe)
    shop.append(3)
    start().until_at(2)
    assert shop.rows() == [2]


# --- who is to blame


@each_driver()
@pytest.mark.parametrize("handler", ["lets it through", "raises its own", "swallows it"])
def test_a_lost_connection_parks_nothing_and_the_lock_is_taken_again(driver, start, shop, handler):
    async def handle(event, db):
        locks.append(shop.query(LOCKS))
        if len(locks) == 1:
            shop.query("SELECT pg_terminate_backend(pid, 10000) FROM pg_locks WHERE locktype = 'advisory'")
            try:
                await driver.execute(db, "SELECT 1")
            except Exception:
                if handler == "lets it through":
                    raise
                if handler == "raises its own":
                    raise KeyError from None
        await inserting(driver)(event, db)

    locks = []
    shop.append(2)
    replica = start(handle, on_error=PARK)
    replica.until_at(1)
    assert (shop.rows(), shop.parked(), replica.status.errors) == ([0, 1], [], 0)
    assert [len(each) for each in locks] == [1, 1, 1]


@each_driver()
def test_a_restart_of_the_database_is_waited_for(driver, start, shop, postgres, caplog):
    replica = start(on_error=PARK)
    replica.until_in(LIVE)
    postgres.kill()
    shop.append(2)
    replica.until(lambda: "cannot be reached" in str(replica.status.last_error))
    postgres.start()
    replica.until_at(1)
    assert (shop.rows(), shop.parked(), PASSWORD in caplog.text) == ([0, 1], [], False)


@each_driver(ALCHEMY)
def test_a_widened_column_parks_nothing_but_data_that_can_never_fit_is_parked(driver, start, shop):
    from sqlalchemy import text  # noqa: PLC0415 - only this test needs it

    async def handle(event, db):
        await driver.face.do(db.execute(text("SELECT * FROM items")))
        key = "".join(f"{hash((each, 0.5)):x}" for each in range(1000)) if event.number == 21 else "tea"
        many = 2**40 if event.number == 20 else 1
        await driver.face.do(db.execute(text("INSERT INTO items (key) VALUES (:key)"), {"key": key}))
        await driver.face.do(db.execute(text("INSERT INTO seen VALUES (:many)"), {"many": many}))

    shop.query("CREATE TABLE items (key TEXT, note VARCHAR(50)); CREATE INDEX ON items (key)")
    replica = start(handle, on_error=PARK)
    for last, change in [(9, "items ALTER note TYPE VARCHAR(100)"), (19, "seen ALTER number TYPE BIGINT")]:
        shop.append(10)
        replica.until_at(last)
        shop.query(f"ALTER TABLE {change}")
    shop.append(3)
    replica.until_at(22)
    assert (len(shop.rows()), shop.parked()) == (22, [21])


@each_driver()
def test_an_oversized_key_is_parked_and_an_idle_transaction_that_was_ended_is_not(driver, start, shop):
    async def handle(event, db):
        calls.append(event.number)
        if calls == [0]:
            await driver.execute(db, "SET LOCAL idle_in_transaction_session_timeout = 20")
            wait_until(lambda: not shop.query(LOCKS))
        if event.number == 1:
            await driver.execute(db, "INSERT INTO items SELECT string_agg(md5(CAST(n AS text)), '') FROM numbers")
        await inserting(driver)(event, db)

    shop.query("CREATE TABLE items (key TEXT PRIMARY KEY); CREATE VIEW numbers AS SELECT generate_series(1, 200) AS n")
    calls, replica = [], start(handle, on_error=PARK)
    shop.append(3)
    replica.until_at(2)
    assert (shop.rows(), shop.parked()) == ([0, 2], [1])


async def swallow_it(driver, db):
    with suppress(Exception):
        await driver.execute(db, TIME_OUT)


async def raise_another(driver, db):
    await swallow_it(driver, db)
    raise KeyError


async def let_it_through_a_savepoint(driver, db):
    async with driver.savepoint(db):
        await driver.execute(db, TIME_OUT)


async def roll_back_to_a_savepoint(driver, db):
    with suppress(Exception):
        await let_it_through_a_savepoint(driver, db)


async def roll_back_and_give_up(driver, db):
    await roll_back_to_a_savepoint(driver, db)
    raise KeyError


async def commit_by_itself(driver, db):
    await driver.execute(db, "COMMIT")


@each_driver()
def test_a_timeout_counts_unless_the_handler_deals_with_it_in_a_savepoint(driver, start, shop):
    steps = [swallow_it, raise_another, let_it_through_a_savepoint]
    steps += [roll_back_to_a_savepoint, roll_back_and_give_up, commit_by_itself]

    async def handle(event, db):
        calls.append(event.number)
        await inserting(driver)(event, db)
        if calls.count(event.number) == 1:
            await steps[event.number](driver, db)

    calls, replica = [], start(handle, on_error=PARK)
    shop.append(6)
    replica.until(lambda: shop.parked() == [4, 5])
    assert (calls, shop.rows()) == ([0, 0, 1, 1, 2, 2, 3, 4, 5], [0, 1, 2, 3])


async def swallow_an_error(driver, db):
    with suppress(Exception):
        await driver.execute(db, "SELECT 1 / 0")


async def roll_back_and_go_on(driver, db):
    if driver is DRIVERS["django"]:
        db.set_rollback(True)
        return
    await driver.face.do(db.rollback())
    await driver.execute(db, "INSERT INTO seen VALUES (-1)")
    await driver.face.do(db.commit())


@each_driver(LENDING)
@pytest.mark.parametrize("mistake", [swallow_an_error, roll_back_and_go_on])
def test_a_transaction_that_cannot_commit_does_not_count_as_handled(driver, start, shop, mistake):
    async def handle(event, db):
        await inserting(driver)(event, db)
        await mistake(driver, db)

    shop.append(1)
    error = start(handle, on_error=Skip()).until_failed()
    assert isinstance(error, CheckpointError)
    assert "the handler" in str(error)
    assert (shop.rows(), shop.query("SELECT * FROM trio_extreme_checkpoints")) == ([], [])


@each_driver(ALCHEMY)
def test_an_object_that_cannot_be_flushed_is_the_fault_of_its_own_event(driver, start, shop):
    from sqlalchemy import orm  # noqa: PLC0415 - only this test needs it

    class Base(orm.DeclarativeBase):
        pass

    class Seen(Base):
        __tablename__ = "seen"
        number: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    async def handle(event, db):
        calls.append(event.number)
        db.add(Seen(number=event.number))

    shop.query("ALTER TABLE seen ADD CHECK (number <> 2)")
    shop.append(5)
    calls = []
    start(handle, on_error=PARK, batch=500).until_at(4)
    assert (calls, shop.rows(), shop.parked()) == ([0, 1, 2, 0, 1, 2, 3, 4], [0, 1, 3, 4], [2])


@each_driver(ALCHEMY)
def test_a_changed_object_that_cannot_be_flushed_is_the_fault_of_its_own_event(driver, start, shop):
    from sqlalchemy import orm  # noqa: PLC0415 - only this test needs it

    class Base(orm.DeclarativeBase):
        pass

    class Last(Base):
        __tablename__ = "last"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        number: orm.Mapped[int]

    async def handle(event, db):
        (await driver.face.do(db.get(Last, 1))).number = event.number

    shop.query("CREATE TABLE last (id int PRIMARY KEY, number int CHECK (number <> 2))")
    shop.query("INSERT INTO last VALUES (1, -1)")
    shop.append(5)
    start(handle, on_error=PARK).until_at(4)
    assert shop.parked() == [2]


@each_driver(["own-blocking"])
def test_a_heartbeat_leaves_the_errors_of_a_pipeline_to_its_handler(driver, start, shop, monkeypatch):
    def divide(connection):
        with connection.pipeline():
            connection.execute("SELECT pg_sleep(0.1)")
            connection.execute("SELECT 1 / 0")
            threading.Event().wait(0.7)

    async def handle(event, db):
        db.run(divide)

    monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.heartbeat._HEARTBEATS_PER_TIMEOUT", 100)
    replica = start(handle, on_error=PARK)
    shop.append(1)
    replica.until(lambda: shop.parked() == [0])
    assert isinstance(replica.status.last_error, psycopg.errors.DivisionByZero)


@each_driver(["own-blocking"])
def test_a_thread_that_cannot_start_skips_nothing(driver, start, shop, monkeypatch):
    def refuse(*_):
        monkeypatch.setattr("trio.lowlevel.start_thread_soon", start_thread_soon)
        raise RuntimeError("can't start new thread")

    async def handle(event, db):
        await inserting(driver)(event, db)
        if not calls:
            calls.append(event.number)
            monkeypatch.setattr("trio.lowlevel.start_thread_soon", refuse)
        db.run(id)

    from trio.lowlevel import start_thread_soon  # noqa: PLC0415 - before it is replaced

    calls, replica = [], start(handle, on_error=Skip())
    shop.append(1)
    replica.until_at(0)
    assert shop.rows() == [0]


# --- slow or frozen


@each_driver()
def test_a_slow_handler_keeps_its_session(driver, start, shop, caplog):
    async def slow(event, db):
        await inserting(driver)(event, db)
        with suppress(Exception):
            async with driver.savepoint(db):
                await swallow_an_error(driver, db)
                await driver.face.sleep(0.8)
                raise KeyError
        await driver.face.sleep(2.2)

    replica = start(slow, timeout=2)
    shop.append(1)
    replica.until(lambda: replica.status.handled or caplog.text)
    assert (shop.rows(), caplog.text) == ([0], "")


@each_driver()
@pytest.mark.parametrize("limit", ["role", "pool"])
def test_a_slow_statement_completes_while_logins_are_refused(driver, start, shop, role, pgbouncer, *, limit, caplog):
    async def slow(event, db):
        await driver.execute(db, f"SELECT pg_sleep({2 if limit == 'role' else 5})")
        await inserting(driver)(event, db)

    shop.query("ALTER ROLE clerk CONNECTION LIMIT 1")
    address = role if limit == "role" else pgbouncer("session", default_pool_size=1)
    replica = start(slow, store=driver.store(address, timeout=2))
    shop.append(1)
    replica.until(lambda: replica.status.handled or caplog.text)
    assert (shop.rows(), caplog.text) == ([0], "")


@each_driver(["own-aio", "asyncpg", "async-psycopg"])
def test_a_replica_whose_loop_is_stuck_loses_the_name_and_comes_back(driver, start, shop):
    stuck = start(timeout=1.5, standby=True, on_error=PARK)
    stuck.until_in(LIVE)
    other = start(driver=DRIVERS["own-blocking"], standby=True)
    other.until_in(WAITING)
    released = threading.Event()
    stuck.loop.call_soon_threadsafe(released.wait, 60)
    try:
        shop.append(2)
        other.until_at(1)
    finally:
        released.set()
    other.stop()
    shop.append(1)
    stuck.until_at(2)
    assert (shop.rows(), shop.parked()) == ([0, 1, 2], [])


@each_driver()
def test_a_frozen_database_is_noticed_even_in_a_handlers_statement(driver, start, shop, postgres):
    async def handle(event, db):
        if not calls:
            calls.append(event.number)
            postgres.freeze()
        await inserting(driver)(event, db)

    calls, replica = [], start(handle, timeout=2, on_error=PARK)
    shop.append(1)
    replica.until_in(OFFLINE)
    postgres.thaw()
    replica.until_at(0)
    assert (shop.rows(), shop.parked()) == ([0], [])


@each_driver(["own-aio", "asyncpg", "async-psycopg"])
def test_cancelling_ends_a_long_statement_and_the_session(driver, start, shop):
    async def handle(event, db):
        await inserting(driver)(event, db)
        await driver.execute(db, "SELECT pg_sleep(1000)")

    replica = start(handle)
    shop.append(1)
    replica.until(lambda: shop.query(f"SELECT {OTHERS} AND wait_event = 'PgSleep'"))
    replica.stop()
    wait_until(lambda: not shop.query(f"SELECT {OTHERS}"))
    assert (shop.rows(), replica.error) == ([], None)


@each_driver()
def test_a_login_that_has_begun_does_not_outlast_its_listener(driver, start, postgres, monkeypatch):
    # A busy machine may need more than the usual second.
    monkeypatch.setattr("trio_extreme.checkpoints.drivers.base.CANCEL_TIME", 30)
    postgres.freeze()
    replica = start()
    replica.until(lambda: sockets_to(postgres.port))
    thawing = threading.Timer(0.3, postgres.thaw)
    thawing.start()
    replica.stop()
    left = sockets_to(postgres.port)
    thawing.join()
    assert (left, replica.error) == (set(), None)


@each_driver()
def test_a_login_that_hangs_does_not_hold_up_cancelling_and_is_closed_later(driver, start, postgres):
    postgres.freeze()
    replica = start(timeout=1000)
    replica.until(lambda: sockets_to(postgres.port))
    replica.stop()
    postgres.thaw()
    wait_until(lambda: not sockets_to(postgres.port))
    assert replica.error is None


# --- addresses


@each_driver()
def test_a_rotated_password_is_asked_for_at_the_next_login(driver, start, shop, role, caplog):
    def address():
        if isinstance(answers[-1], Exception):
            raise answers[-1]
        return answers[-1]

    answers = [role]
    replica = start(store=driver.store(address))
    replica.until_in(LIVE)
    shop.query("ALTER ROLE clerk PASSWORD 'second'")
    shop.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'clerk'")
    shop.append(1)
    replica.until(lambda: "password authentication failed" in caplog.text)
    answers.append(KeyError(":second@"))
    replica.until(lambda: "raised KeyError" in caplog.text)
    shown = "".join(traceback.format_exception(replica.status.last_error))
    answers.append(role.replace("first", "second"))
    replica.until_at(0)
    assert not [secret for secret in (":first@", ":second@") if secret in caplog.text + shown]


@each_driver(["own-aio"])
def test_an_async_function_for_the_address_runs_on_the_callers_loop(driver, start, shop, dsn):
    async def address():
        loops.append(asyncio.get_running_loop())
        return dsn

    loops, replica = [], start(store=driver.store(address))
    replica.until_in(LIVE)
    assert loops == [replica.loop]


@each_driver()
@pytest.mark.parametrize("wrong", ["password", "database"])
def test_a_refused_connection_is_raised_without_the_password(driver, start, dsn, wrong):
    address = dsn.replace(PASSWORD, f"{PASSWORD}2") if wrong == "password" else f"{dsn}-missing"
    error = start(store=driver.store(address)).until_failed()
    assert isinstance(error, CheckpointError)
    assert "refuses the connection" in str(error)
    assert wrong in str(error)
    assert PASSWORD not in "".join(traceback.format_exception(error)) + repr(error.__context__)


@each_driver()
@pytest.mark.parametrize("mode", ["transaction", "statement"])
def test_a_pool_that_shares_sessions_is_refused(driver, start, shop, pgbouncer, mode):
    error = start(store=driver.store(pgbouncer(mode, default_pool_size=2))).until_failed()
    assert type(error) is CheckpointError
    assert "a pool that shares sessions" in str(error)
    assert shop.query(LOCKS) == []


@each_driver()
def test_a_pool_in_session_mode_works(driver, start, shop, pgbouncer):
    address = pgbouncer("session")
    stores = driver.store(address), driver.store(address)
    actives = [start(store=stores[0], name=name, standby=True) for name in "ab"]
    shop.append(10)
    for replica in actives:
        replica.until_at(9)
    # These share their polls for the locks and the checkpoints.
    standbys = [start(store=stores[1], name=name, standby=True) for name in "ab"]
    standbys[1].until_in(WAITING)
    actives[0].stop()
    shop.append(1)
    standbys[0].until_at(10)
    standbys[1].until(lambda: (standbys[1].status.place, standbys[1].status.state) == (10, WAITING))
    for replica in actives + standbys:
        replica.stop()
    assert sorted(shop.rows()) == sorted([*range(11)] * 2)
    wait_until(lambda: not shop.query(LOCKS))


@each_driver(LENDING)
def test_the_wrong_face_is_refused(driver, start, dsn):
    other = DRIVERS["own-blocking" if driver.face is AIO else "own-aio"]
    error = start(store=driver.store(dsn), driver=other, on_error=Skip()).until_failed()
    assert isinstance(error, InvalidArgument)
    assert f"needs a {driver.face.module.__name__}.Listener" in str(error)


# --- restores


@pytest.fixture
def tool(dsn, tmp_path):
    def run(name, *arguments):
        subprocess.run([find_programs() / name, "-d", dsn, *arguments], cwd=tmp_path, check=True, timeout=60)

    return run


@each_driver()
def test_a_restore_under_a_running_listener_counts_nothing_twice(driver, start, shop, tool):
    replica = start(on_error=PARK, standby=True)
    shop.append(3)
    replica.until_at(2)
    tool("pg_dump", "-Fc", "-f", "dump")
    shop.append(2)
    replica.until_at(4)
    tool("pg_restore", "--clean", "--section=pre-data", "--single-transaction", "dump")
    for each in (replica, late := start(standby=True)):
        each.until(lambda each=each: "has no primary key, as during a restore" in str(each.status.last_error))
    late.stop()
    assert shop.rows() == []
    for section in ("data", "post-data"):
        tool("pg_restore", f"--section={section}", "dump")
    replica.until_at(4)
    assert (shop.rows(), shop.parked()) == (list(range(5)), [])


@each_driver()
def test_a_table_that_is_dropped_or_replaced_by_an_empty_one_is_no_rebuild(driver, start, shop, caplog):
    replica = start()
    shop.append(2)
    replica.until_at(1)
    shop.query("ALTER TABLE trio_extreme_checkpoints RENAME TO kept")
    replica.until(lambda: "was dropped or replaced, and checkpoint 'people' with it" in caplog.text)
    shop.query("CREATE TABLE trio_extreme_checkpoints (LIKE kept INCLUDING ALL)")
    shop.append(1)
    for _ in range(2):
        replica.until(lambda error=replica.status.last_error: replica.status.last_error is not error)
    assert (replica.status.state, shop.rows()) == (OFFLINE, [0, 1])
    shop.query("INSERT INTO trio_extreme_checkpoints SELECT * FROM kept")
    replica.until_at(2)
    assert shop.rows() == [0, 1, 2]


@each_driver()
def test_a_table_that_a_running_restore_has_dropped_parks_nothing(driver, start, shop, dsn):
    replica = start(on_error=PARK)
    replica.until_in(LIVE)
    with psycopg.connect(dsn, application_name="pg_restore", autocommit=True) as restore:
        restore.execute("DROP TABLE seen")
        shop.append(1)
        replica.until(lambda: "pg_restore is working" in str(replica.status.last_error))
        restore.execute(SETUP)
    replica.until_at(0)
    assert (shop.rows(), shop.parked()) == ([0], [])


@each_driver()
def test_a_deleted_row_starts_again_with_a_warning(driver, start, shop, caplog):
    replica = start()
    shop.append(2)
    replica.until_at(1)
    shop.query("DELETE FROM seen; DELETE FROM trio_extreme_checkpoints")
    replica.until(lambda: shop.rows() == [0, 1])
    (warning,) = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert "was deleted, so its listener starts again" in warning
