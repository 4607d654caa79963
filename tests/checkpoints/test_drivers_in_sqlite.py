"""The stores for SQLAlchemy and Django in a database without locks, and their arguments."""

import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from dataclasses import dataclass

import pytest
import sqlalchemy

from tests.bridge.using import AIO, BLOCKING
from tests.checkpoints.drivers import Alchemy, Django, inserting, replicas
from tests.checkpoints.models import SETUP, SqliteModel
from tests.support.checkpoint_texts import without_id
from tests.support.helpers import new_events
from trio_extreme import InvalidArgument, ListenerState, NewEvent, Park, Stop, blocking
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
    def visit(call, function, **options):
        visits.append(function)
        return original(call, function, **options)

    visits, original = [], Call.visit
    monkeypatch.setattr(Call, "visit", visit)
    conn.append("people", new_events(20))
    start(batch=500).until_at(19)
    # The first event arrives alone.
    assert (model.rows(), len(visits)) == (list(range(20)), 2)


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
