"""What ordinary handlers do with SQLAlchemy and Django: other tasks, other binds, and objects that they keep."""

import asyncio
import gc
import sqlite3
import threading
import time
from contextlib import closing

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import NullPool, insert, orm, text

from tests.checkpoints.orm import INSERT, SQLITE, Base, Line, Order, Seen, plain, sessions_of
from tests.support.bridge_apis import AIO, BLOCKING, PATIENCE, in_thread, until, wait_until
from tests.support.driver_fixtures import settings, shop, start
from tests.support.drivers import ALCHEMY, DRIVERS, Alchemy, each_driver, inserting
from tests.support.read_models import SETUP, SqliteModel
from trio_extreme import START, CheckpointError, DeadLetter, Retry, Skip, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.postgres
batches = pytest.mark.parametrize("batch", [None, 500])
AT_ONCE = Retry(backoff=0)
SLEEPING = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
SLOW_ORDERS = """
    CREATE FUNCTION pause() RETURNS trigger AS 'BEGIN PERFORM pg_sleep(0.4); RETURN NEW; END' LANGUAGE plpgsql;
    CREATE TRIGGER pause BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION pause()
"""
FAIL_ONCE = """
    CREATE SEQUENCE attempts;
    CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF nextval('attempts') = 1 THEN RAISE deadlock_detected; END IF;
        RETURN NEW;
    END $$;
    CREATE CONSTRAINT TRIGGER fail_once AFTER INSERT ON seen INITIALLY {when}
    FOR EACH ROW EXECUTE FUNCTION fail_once()
"""


async def outcome_of(face, task):
    try:
        return await face.join(task)
    except Exception as error:  # noqa: BLE001 - the test looks at it
        return error


# --- other tasks and threads


@each_driver(ALCHEMY)
@pytest.mark.parametrize("method", ["execute", "scalar", "exec_driver_sql"])
def test_the_connection_of_a_failed_attempt_does_not_reach_the_retry(driver, start, shop, method):
    async def handle(event, db):
        if not kept:
            kept.append(await face.do(db.connection()))
            raise KeyError
        await face.do(db.execute(INSERT, {"number": 0}))
        sql = "INSERT INTO seen VALUES (-1) RETURNING 1"
        with pytest.raises(CheckpointError, match="this transaction is over"):
            await face.do(getattr(kept[0], method)(sql if method == "exec_driver_sql" else text(sql)))
        await face.do(kept[0].rollback())
        with pytest.raises(CheckpointError):
            await face.do(kept[0].close())

    face = driver.face
    kept = []
    shop.append(1)
    start(handle, on_error=Retry(1, backoff=0)).until_at(0)
    assert shop.rows() == [0]


@each_driver(ALCHEMY)
@pytest.mark.parametrize("fails", [False, True], ids=["returns", "fails"])
def test_a_flush_of_another_task_ends_inside_its_transaction(driver, start, shop, dsn, fails):
    async def flush(db):
        db.add(Order(id=1, lines=[Line(id=1)]))
        await face.do(db.flush())

    async def handle(event, db):
        if tasks:
            outcomes.append(await outcome_of(face, tasks[0]))
            return
        tasks.append(face.start(flush(db)))
        await until(face, lambda: shop.query(SLEEPING))
        if fails:
            raise KeyError

    face = driver.face
    tasks = []
    outcomes = []
    Base.metadata.create_all(Alchemy(BLOCKING, "psycopg").engine(dsn, poolclass=NullPool))
    shop.query(SLOW_ORDERS)
    shop.append(2)
    replica = start(handle, on_error=Skip())
    replica.until_at(1)
    assert outcomes == [None]
    assert replica.status.errors == fails
    assert shop.query("SELECT id FROM orders UNION ALL SELECT id FROM lines") == ([] if fails else [(1,), (1,)])


@each_driver(ALCHEMY)
@pytest.mark.parametrize("fails", [False, True], ids=["returns", "fails"])
def test_a_task_that_never_stops_sending_statements_is_refused(driver, start, shop, fails):
    async def insert_for_ever(connection):
        while True:
            await face.do(connection.execute(text("INSERT INTO seen SELECT 1 FROM pg_sleep(0.2)")))
            sent.append((1,))

    async def handle(event, db):
        if tasks:
            outcomes.append(await outcome_of(face, tasks[0]))
            return
        tasks.append(face.start(insert_for_ever(await face.do(db.connection()))))
        await until(face, lambda: shop.query(SLEEPING))
        if fails:
            raise KeyError

    face = driver.face
    tasks = []
    sent = []
    outcomes = []
    shop.append(2)
    start(handle, on_error=Skip()).until_at(1)
    assert "this transaction is over" in str(outcomes[0])
    assert sent
    assert shop.query("SELECT * FROM seen") == ([] if fails else sent)


@each_driver(["asyncpg", "async-psycopg"])
def test_a_slow_statement_beside_a_failure_does_not_prevent_a_dead_letter(driver, start, shop, monkeypatch):
    async def check():
        await until(AIO, lambda: shop.query(SLEEPING))
        raise KeyError

    async def handle(event, db):
        await asyncio.gather(db.execute(text("INSERT INTO seen SELECT 1 FROM pg_sleep(1)")), check())

    monkeypatch.setattr("trio_extreme.checkpoints.sql.session.CLEANUP_TIME", 0.5)
    shop.append(1)
    replica = start(handle, on_error=DeadLetter())
    replica.until(lambda: replica.status.dead_letters)
    assert (type(replica.status.last_error), shop.rows()) == (KeyError, [])


@each_driver(["psycopg"])
def test_a_cancelled_listener_cuts_a_statement_that_keeps_it_from_rolling_back(driver, start, shop, monkeypatch):
    async def handle(event, db):
        calls.append(in_thread(db.connection().execute, text("INSERT INTO seen SELECT 1 FROM pg_sleep(600)")))
        await until(BLOCKING, lambda: shop.query(SLEEPING))
        has_failed.set()
        raise KeyError

    monkeypatch.setattr("trio_extreme.checkpoints.sql.session.CLEANUP_TIME", 0.1)
    calls = []
    has_failed = threading.Event()
    shop.append(1)
    replica = start(handle, on_error=Skip())
    assert has_failed.wait(PATIENCE)
    replica.stop()
    assert calls[0].exception(PATIENCE) is not None
    wait_until(lambda: not shop.query(SLEEPING))
    assert (shop.rows(), shop.query("SELECT FROM trio_extreme_checkpoints")) == ([], [])


# --- other binds


class Archive(orm.DeclarativeBase):
    pass


class Audit(Archive):
    __tablename__ = "seen"
    number: orm.Mapped[int] = orm.mapped_column(primary_key=True)


@pytest.fixture
def archive(path):
    model = SqliteModel(path)
    model.query(SETUP)
    return model


def with_binds(number, db, other):
    db.execute(insert(Audit).values(number=number))


def with_bind_arguments(number, db, other):
    db.execute(INSERT, {"number": number}, bind_arguments={"bind": other})


def with_connection(number, db, other):
    db.connection({"bind": other}).execute(INSERT, {"number": number})


def with_a_look_at_the_session(number, db, other):
    with_bind_arguments(number, db, other)
    assert db.in_transaction()


def after_asking_for_the_bind(number, db, other):
    db.get_bind(bind=other)
    with db.begin():
        with_bind_arguments(number, db, other)


@each_driver(["psycopg", "asyncpg"])
@batches
@pytest.mark.parametrize(
    "way",
    ["binds", "get_bind", with_bind_arguments, with_connection, with_a_look_at_the_session, after_asking_for_the_bind],
)
def test_statements_for_another_bind_are_committed(driver, start, shop, dsn, *, archive, batch, way):
    class Routing(orm.Session):
        def get_bind(self, mapper=None, **options):
            return plain_other if mapper is Audit.__mapper__ else super().get_bind(mapper, **options)

    def handle(number, db):
        # The other events leave a session that a batch can keep.
        if number % 2:
            (way if callable(way) else with_binds)(number, db, plain_other)
        else:
            db.execute(INSERT, {"number": number})

    other_driver = SQLITE if driver.face is BLOCKING else Alchemy(AIO, "aiosqlite")
    other = other_driver.engine(f"sqlite:///{archive.path}", poolclass=NullPool)
    plain_other = getattr(other, "sync_engine", other)
    options = {"binds": {Audit: other}} if way == "binds" else {"kind": Routing} if way == "get_bind" else {}
    sessions = sessions_of(driver, driver.engine(dsn, poolclass=NullPool), **options)
    shop.append(6)
    start(plain(driver, handle), store=SqlAlchemyCheckpoints(sessions), batch=batch).until_at(5)
    assert (shop.rows(), archive.rows()) == ([0, 2, 4], [1, 3, 5])


@each_driver(["psycopg"])
@pytest.mark.parametrize("way", [with_bind_arguments, with_connection])
def test_a_statement_that_names_the_stores_engine_stays_in_the_transaction(driver, start, shop, dsn, way):
    def handle(number, db):
        way(number, db, engine)
        db.commit()
        if failures:
            raise failures.pop()

    failures = [KeyError()]
    engine = driver.engine(dsn, poolclass=NullPool)
    shop.append(2)
    start(plain(driver, handle), store=SqlAlchemyCheckpoints(engine), on_error=AT_ONCE).until_at(1)
    assert shop.rows() == [0, 1]


# --- ending the transaction


def roll_back_after_scalar(number, db):
    db.scalar(text("INSERT INTO seen VALUES (:number) RETURNING number"), {"number": number})
    if number == 1:
        db.rollback()


def close_the_connection(number, db):
    with db.connection() as connection:
        connection.execute(INSERT, {"number": 1})


@each_driver(["psycopg2", "asyncpg"])
@batches
@pytest.mark.parametrize("handle", [roll_back_after_scalar, close_the_connection])
def test_a_handler_that_ends_its_transaction_is_blamed(driver, start, shop, batch, handle):
    shop.append(3)
    error = start(plain(driver, handle), batch=batch, on_error=Skip()).until_failed()
    assert isinstance(error, CheckpointError)
    assert "the listener begins and ends the transaction" in str(error)
    assert 1 not in shop.rows()


@each_driver(["psycopg"])
def test_scalar_cannot_commit(driver, start, shop):
    def handle(number, db):
        db.add(Seen(number=number))
        db.flush()
        db.connection().scalar(text("COMMIT"))

    shop.append(1)
    assert "the listener begins and ends the transaction" in str(start(plain(driver, handle)).until_failed())
    assert shop.rows() == []


# --- the driver's own connection


@each_driver(["psycopg2"])
def test_a_heartbeat_does_not_abort_a_copy(driver, start, shop):
    class Download:
        def read(self, size):
            # The COPY has to last beyond the first heartbeat, which the store times with the real clock.
            time.sleep(0.05)
            return next(lines, "")

    def handle(number, db):
        calls.append(number)
        db.connection().connection.cursor().copy_expert("COPY seen FROM STDIN", Download())

    calls = []
    lines = (f"{number}\n" for number in range(20))
    shop.append(1)
    start(plain(driver, handle), timeout=2).until_at(0)
    assert (calls, shop.rows()) == ([0], list(range(20)))


@each_driver(["psycopg"])
def test_the_authorizer_of_an_sqlite_engine_stays(driver, start, shop, archive):
    def hide_numbers(action, table, *_):
        return sqlite3.SQLITE_IGNORE if (action, table) == (sqlite3.SQLITE_READ, "seen") else sqlite3.SQLITE_OK

    found = []
    query = text("SELECT number FROM seen")
    archive.query("INSERT INTO seen VALUES (7)")
    engine = SQLITE.engine(f"sqlite:///{archive.path}", pool_pre_ping=True)
    sqlalchemy.event.listen(engine, "connect", lambda connection, _: connection.set_authorizer(hide_numbers))
    shop.append(1)
    replica = start(plain(driver, lambda _, db: found.append(db.scalar(query))), store=SqlAlchemyCheckpoints(engine))
    replica.until_at(0)
    replica.stop()
    with engine.connect() as pooled:
        found.append(pooled.scalar(query))
    engine.dispose()
    assert found == [None, None]


# --- Django


@each_driver(["django"])
@pytest.mark.parametrize("is_kept", [False, True])
def test_a_django_connection_from_before_the_run_is_reported_once(driver, start, shop, dsn, *, is_kept, caplog):
    from django.db import connections, transaction  # noqa: PLC0415 - only its tests should load it

    async def handle(event, db):
        if event.number == 0:
            # This runs on the thread's usual connection, and its statement is meant to be outside the transaction.
            transaction.on_commit(keep_connection, alias)
        elif is_kept:
            kept[0].cursor().execute("INSERT INTO seen VALUES (%s)", [event.number])
        else:
            await inserting(driver)(event, db)

    def keep_connection():
        kept.append(connections[alias])
        kept[0].cursor().execute("SELECT 1")

    kept = []
    alias = DRIVERS["django"].alias(dsn)
    shop.append(3)
    replica = start(handle, store=DjangoCheckpoints(alias))
    replica.until_at(2)
    replica.stop()
    assert shop.rows() == [1, 2]
    assert ["outside the listener's transaction" in message for message in caplog.messages] == [True] * is_kept
    assert kept[0].execute_wrappers == []


@each_driver(["django"])
@pytest.mark.parametrize("fails", [False, True], ids=["returns", "fails"])
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_an_atomic_block_that_is_left_open_stops_the_listener(driver, start, shop, fails, options):
    from django.db import transaction  # noqa: PLC0415 - as above

    async def handle(event, db):
        await inserting(driver)(event, db)
        if event.number == 1:
            transaction.atomic(db.alias).__enter__()
            if fails:
                raise KeyError

    shop.append(3)
    error = start(handle, on_error=Skip(), **options).until_failed()
    assert isinstance(error, CheckpointError)
    assert "left a block of transaction.atomic() open" in str(error)
    assert shop.rows() == [0]
    wait_until(lambda: not shop.query("SELECT FROM pg_stat_activity WHERE state LIKE 'idle in transaction%'"))


@each_driver(["django"])
def test_a_rebuild_leaves_the_callers_manual_transaction_alone(driver, settings, shop, dsn):
    from django.db import connections  # noqa: PLC0415 - as above

    alias = driver.alias(dsn)
    own = connections[alias]
    with closing(own), blocking.open_connection(settings) as conn:
        own.set_autocommit(False)
        own.cursor().execute("INSERT INTO seen VALUES (7)")
        listener = blocking.Listener(conn, "people", lambda *_: None, checkpoints=DjangoCheckpoints(alias), start=START)
        listener.rebuild(lambda _: None)
        own.commit()
    assert shop.rows() == [7]


# --- options and hooks


@each_driver(ALCHEMY)
@batches
def test_a_connections_option_does_not_override_the_statements_of_later_events(driver, start, shop, dsn, batch):
    def handle(number, db):
        tenant = {"schema_translate_map": {None: "tenant"}}
        statement = insert(Seen).values(number=number)
        if number == 0:
            db.connection(execution_options=tenant)
        db.execute(statement.execution_options(**tenant) if number == 1 else statement)

    with closing(psycopg.connect(dsn, autocommit=True)) as db:
        db.execute("CREATE SCHEMA tenant; CREATE TABLE tenant.seen (number int)")
    shop.append(3)
    start(plain(driver, handle), batch=batch).until_at(2)
    assert shop.query("SELECT number FROM tenant.seen ORDER BY number") == [(0,), (1,)]
    assert shop.rows() == [2]


class StorageError(Exception):
    pass


@each_driver(ALCHEMY)
@pytest.mark.parametrize("place", ["execute", "scalar", "exec_driver_sql", "commit"])
def test_a_deadlock_skips_no_event_although_a_hook_of_the_engine_replaces_its_error(driver, start, shop, dsn, place):
    def replace_error(context):
        raise StorageError

    def handle(number, db):
        sql = f"INSERT INTO seen VALUES ({number}) RETURNING 1"  # noqa: S608
        method = getattr(db.connection(), "execute" if place == "commit" else place)
        method(sql if place == "exec_driver_sql" else text(sql))

    with closing(psycopg.connect(dsn, autocommit=True)) as db:
        db.execute(FAIL_ONCE.format(when="DEFERRED" if place == "commit" else "IMMEDIATE"))
    engine = driver.engine(dsn, poolclass=NullPool)
    sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), "handle_error", replace_error)
    shop.append(2)
    options = {"store": SqlAlchemyCheckpoints(engine), "on_error": Skip()}
    replica = start(plain(driver, handle), **options)
    if place == "commit":
        assert isinstance(replica.until_failed(), CheckpointError)
        replica = start(plain(driver, handle), **options)
    replica.until_at(1)
    assert shop.rows() == [0, 1]


def engine_at_a_reused_address(driver, dsn, dialects):
    """Return an engine with the `id` of one that a store has used, and whose dialect lives on in `dialects`."""
    used = set()
    for _ in range(20):
        engines = [driver.engine(dsn, poolclass=NullPool) for _ in range(50)]
        by_id = {id(getattr(engine, "sync_engine", engine)): engine for engine in engines}
        if reused := used & by_id.keys():
            return by_id[reused.pop()]
        used |= by_id.keys()
        dialects += [engine.dialect for engine in engines]
        stores = [SqlAlchemyCheckpoints(engine) for engine in engines]
        del engines, by_id, stores
        gc.collect()
    pytest.fail("no engine has got the address of an earlier one")


@each_driver(["psycopg", "async-psycopg"])
def test_a_deadlock_skips_no_event_with_an_engine_that_replaces_another(driver, start, shop, dsn):
    def handle(number, db):
        try:
            db.execute(INSERT, {"number": number})
        except sqlalchemy.exc.DBAPIError:
            raise StorageError from None

    shop.query(FAIL_ONCE.format(when="IMMEDIATE"))
    shop.append(2)
    dialects = []
    store = SqlAlchemyCheckpoints(engine_at_a_reused_address(driver, dsn, dialects))
    start(plain(driver, handle), store=store, on_error=Skip()).until_at(1)
    assert shop.rows() == [0, 1]
