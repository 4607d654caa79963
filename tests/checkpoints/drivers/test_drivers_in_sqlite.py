"""The stores for SQLAlchemy and Django in a database without locks, and their arguments."""

import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

import pytest
import sqlalchemy

from tests.support.bridge_apis import AIO, BLOCKING
from tests.support.checkpoint_texts import without_id
from tests.support.drivers import Alchemy, Django, inserting, replicas
from tests.support.helpers import new_events
from tests.support.read_models import SETUP, SqliteModel
from trio_extreme import InvalidArgument, ListenerState, NewEvent, Park, Retry, Stop, blocking
from trio_extreme.bridge.calls import Call
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.testing.threaded import serve_event_store

pytestmark = pytest.mark.slow
SYNC = Alchemy(BLOCKING, "pysqlite")


@pytest.fixture(
    params=[Alchemy(AIO, "aiosqlite"), SYNC, Django()],
    ids=["aiosqlite", "pysqlite", "django"],
)
def driver(request):
    return request.param


@pytest.fixture
def model(path):
    made = SqliteModel(path)
    made.query(SETUP)
    return made


@pytest.fixture
def settings():
    with serve_event_store(version="4.1.1") as serving:
        yield serving.settings


@pytest.fixture
def conn(settings):
    with blocking.open_connection(settings) as opened:
        yield opened


@pytest.fixture
def start(driver, settings, model):
    with replicas(driver, settings, f"sqlite:///{model.path}") as start_replica:
        yield start_replica


def test_replicas_compete_a_bad_event_is_parked_and_a_rebuild_starts_again(driver, start, conn, model):
    async def handle(event, db):
        await inserting(driver)(event, db)
        if event.number == 3:
            await driver.execute(db, "SELECT * FROM missing")

    async def clear(db):
        await driver.execute(db, "UPDATE seen SET number = -1")

    first, _ = (start(handle, standby=True, batch=4, on_error=Park("parked")) for _ in range(2))
    conn.append("people", new_events(6))
    first.until(lambda: model.rows() == [0, 1, 2, 4, 5])
    first.call("rebuild", driver.face.function(clear))
    first.until(lambda: model.rows() == [-1] * 5 + [0, 1, 2, 4, 5])
    assert {event.number for event in conn.read_stream("parked")} == {3}
    assert without_id(model.query("SELECT * FROM trio_extreme_checkpoints")) == [("people", "5@people")]


def test_an_event_that_cannot_be_decoded_fails_in_its_turn(driver, settings, conn, model):
    @dataclass
    class Counted:
        many: int

    face, handlers = driver.face, driver.face.module.Handlers()
    handlers.on(Counted)(face.function(inserting(driver)))

    async def listen():
        async with face.block(face.module.open_connection(settings)) as own:
            store = driver.store(f"sqlite:///{model.path}")
            await face.do(
                face.module.Listener(own, "people", handlers, checkpoints=store, batch=9, on_error=Stop()).run()
            )

    conn.append("people", [NewEvent.json("Counted", {"many": many}) for many in (1, 1, 1, "x", 1)])
    face.run(listen())
    assert model.rows() == [0, 1, 2]


@pytest.mark.parametrize("driver", [SYNC], ids=["pysqlite"])
def test_a_batch_changes_threads_once(driver, start, conn, model, monkeypatch):
    def run_in_caller(call, function, **options):
        switches.append(function)
        return original(call, function, **options)

    switches, original = [], Call.run_in_caller
    monkeypatch.setattr(Call, "run_in_caller", run_in_caller)
    conn.append("people", new_events(20))
    start(batch=500).until_at(19)
    # The first event arrives alone.
    assert (model.rows(), len(switches)) == (list(range(20)), 2)


@pytest.mark.parametrize("driver", [SYNC], ids=["pysqlite"])
def test_a_locked_database_is_waited_for(driver, start, conn, model):
    engine = driver.engine(f"sqlite:///{model.path}", connect_args={"timeout": 0.01})
    replica = start(store=SqlAlchemyCheckpoints(engine), on_error=Park("parked"))
    replica.until_in(ListenerState.LIVE)
    with closing(sqlite3.connect(model.path)) as other:
        other.execute("BEGIN IMMEDIATE")
        conn.append("people", new_events(1))
        replica.until_in(ListenerState.OFFLINE)
    replica.until_at(0)
    replica.stop()
    assert (model.rows(), engine.pool.checkedout()) == ([0], 0)
    engine.dispose()


def test_wrong_arguments_are_refused_and_not_shown():
    Django().alias("sqlite:///unused")
    url = "postgresql://user:hunter@localhost/shop"
    for make, complaint in [
        (lambda: SqlAlchemyCheckpoints(url), "engine must be an Engine or an AsyncEngine, not a str"),
        (lambda: SqlAlchemyCheckpoints(SYNC.engine("sqlite://")), "a database for each thread"),
        (lambda: SYNC.store("sqlite:///unused", schema="blue"), "schema must be None, unless the database is"),
        (lambda: DjangoCheckpoints(url), "using must be an alias in settings.DATABASES: default"),
        (lambda: DjangoCheckpoints(timeout=0), "timeout must be from 1"),
    ]:
        with pytest.raises(InvalidArgument, match=complaint) as caught:
            make()
        assert "hunter" not in str(caught.value)
    alchemy = Alchemy(BLOCKING, "psycopg")
    assert repr(alchemy.store(url)) == "<SqlAlchemyCheckpoints host=localhost dbname=shop>"
    assert "hunter" not in repr(alchemy.store(url.replace("hunter", "a@hunter")))


def test_the_packages_are_needed_only_for_a_store():
    program = """if True:
        import sys
        sys.modules.update(dict.fromkeys(["django", "psycopg", "sqlalchemy"]))
        from trio_extreme.checkpoints.django import DjangoCheckpoints
        from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
        for kind in (DjangoCheckpoints, SqlAlchemyCheckpoints):
            try:
                kind("default")
            except ImportError as error:
                print(str(error).rpartition(": ")[2])
    """
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output == "pip install django\npip install sqlalchemy\n"


@pytest.mark.parametrize("driver", [Alchemy(AIO, "aiosqlite"), SYNC], ids=["aiosqlite", "pysqlite"])
def test_statements_after_a_rollback_by_a_trigger_are_not_committed(driver, settings, conn, model):
    async def handle(event, db):
        if failures:
            with suppress(sqlalchemy.exc.IntegrityError):
                await driver.execute(db, failures.pop())
        await inserting(driver)(event, db)

    failures = ["INSERT INTO seen VALUES (-1)"]
    model.query("CREATE TRIGGER no BEFORE INSERT ON seen WHEN NEW.number < 0 BEGIN SELECT RAISE(ROLLBACK, 'no'); END")
    conn.append("people", new_events(2))
    with replicas(driver, settings, f"sqlite:///{model.path}") as start:
        start(handle).until_at(1)
    assert model.rows() == [0, 1]


# --- the option `autocommit` of sqlite3

each_alchemy = pytest.mark.parametrize("driver", [Alchemy(AIO, "aiosqlite"), SYNC], ids=["aiosqlite", "pysqlite"])


def store_with(driver, model, hooks=(), **options):
    """Return a store for SQLAlchemy. Each of `hooks` is an engine event that sends the statement of that name."""
    engine = driver.engine(f"sqlite:///{model.path}", poolclass=sqlalchemy.NullPool, **options)
    for name in hooks:
        sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), name, partial(send_past_hooks, name))
    return SqlAlchemyCheckpoints(engine)


def send_past_hooks(statement, connection):
    with closing(connection.connection.cursor()) as cursor:
        cursor.execute(statement)


def check_that_a_failed_attempt_leaves_nothing(driver, start, conn, model, store):
    async def handle(event, db):
        await inserting(driver)(event, db)
        if event.number in failures:
            failures.clear()
            raise ConnectionError

    failures = [1]
    conn.append("people", new_events(3))
    start(handle, store=store, on_error=Retry(2)).until_at(2)
    assert (model.rows(), failures) == ([0, 1, 2], [])


@each_alchemy
@pytest.mark.parametrize("hooks", [(), ("begin",)])
def test_an_engine_that_cannot_roll_back_is_refused_before_anything_is_written(driver, start, conn, model, hooks):
    conn.append("people", new_events(1))
    error = start(store=store_with(driver, model, hooks, connect_args={"autocommit": True})).until_failed()
    assert isinstance(error, InvalidArgument)
    assert "remove autocommit=True from connect_args" in str(error)
    assert (model.rows(), model.query("SELECT * FROM sqlite_schema WHERE name LIKE 'trio_extreme%'")) == ([], [])


@pytest.mark.parametrize("driver", [SYNC], ids=["pysqlite"])
def test_a_refused_engine_gets_its_connection_back_without_a_transaction(driver, start, model):
    engine = driver.engine(f"sqlite:///{model.path}", connect_args={"autocommit": True})
    sqlalchemy.event.listen(engine, "begin", partial(send_past_hooks, "BEGIN IMMEDIATE"))
    assert isinstance(start(store=SqlAlchemyCheckpoints(engine)).until_failed(), InvalidArgument)
    with engine.connect() as connection:
        assert not connection.connection.driver_connection.in_transaction
    engine.dispose()


@each_alchemy
@pytest.mark.parametrize(
    "options",
    [
        {"isolation_level": "AUTOCOMMIT"},
        {"connect_args": {"autocommit": False}},
        {"connect_args": {"isolation_level": None}},
        {"connect_args": {"isolation_level": None}, "hooks": ["begin"]},
        {"connect_args": {"autocommit": True}, "hooks": ["begin", "commit", "rollback"]},
    ],
    ids=["the remedy", "no autocommit", "no isolation level", "own begin", "own begin and end"],
)
def test_an_engine_that_can_roll_back_applies_each_event_once(driver, start, conn, model, options):
    check_that_a_failed_attempt_leaves_nothing(driver, start, conn, model, store_with(driver, model, **options))


@pytest.mark.parametrize("driver", [Django()], ids=["django"])
@pytest.mark.parametrize("autocommit", [True, False])
def test_django_is_refused_until_the_option_autocommit_is_removed(driver, start, conn, model, autocommit):
    options = {"autocommit": autocommit}
    alias = driver.alias(f"sqlite:///{model.path}", OPTIONS=options)
    error = start(store=DjangoCheckpoints(alias)).until_failed()
    assert isinstance(error, InvalidArgument)
    assert f"remove 'autocommit' from settings.DATABASES[{alias!r}]['OPTIONS']" in str(error)
    del options["autocommit"]
    check_that_a_failed_attempt_leaves_nothing(driver, start, conn, model, DjangoCheckpoints(alias))
