"""A handler's session behaves like one that the application has opened itself."""

import threading
from functools import partial

import pytest
import sqlalchemy
from sqlalchemy import NullPool, StaticPool, orm, text

from tests.checkpoints.orm import INSERT, SQLITE, Base, Line, Order, Seen, offset, plain, sessions_of
from tests.support.bridge_apis import BLOCKING, write
from tests.support.driver_fixtures import PARK, settings, shop, start
from tests.support.drivers import ALCHEMY, Alchemy, each_driver, inserting, replicas
from tests.support.read_models import ROWS, SETUP, SqliteModel
from trio_extreme import InvalidArgument, Retry
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.postgres
batches = pytest.mark.parametrize("batch", [None, 500])


@each_driver(ALCHEMY)
def test_a_later_event_of_a_batch_sees_no_stale_object(driver, start, shop, dsn):
    def handle(number, db):
        db.add(Line(order_id=1))
        # Without this reference, the garbage collector would decide.
        kept.append(db.get(Order, 1))
        db.add(Seen(number=len(kept[-1].lines)))

    Base.metadata.create_all(Alchemy(BLOCKING, "psycopg").engine(dsn, poolclass=NullPool))
    shop.query("INSERT INTO orders VALUES (1)")
    shop.append(9)
    kept = []
    start(plain(driver, handle), batch=500).until_at(8)
    assert shop.rows() == list(range(1, 10))


def use_begin(number, db):
    assert not db.in_transaction()
    with db.begin():
        db.execute(INSERT, {"number": number})


def use_with(number, db):
    with db:
        db.execute(INSERT, {"number": number})
        db.commit()


def roll_back_nothing(number, db):
    db.rollback()
    db.execute(INSERT, {"number": number})


def add_and_use_another_schema(number, db):
    db.add(Seen(number=-1))
    db.connection(execution_options={"schema_translate_map": {None: "other"}})
    db.flush()
    db.execute(INSERT, {"number": number})


def leave_traces(number, db):
    db.execute(INSERT, {"number": number})
    if number == 2:
        db.info["trace"] = True
    elif number == 5:
        db.autoflush = False
    elif number == 8:
        sqlalchemy.event.listen(db, "do_orm_execute", lambda _: 1 / 0)
    else:
        db.trace = True


@each_driver(["asyncpg", "psycopg"])
@pytest.mark.parametrize("step", [use_begin, use_with, roll_back_nothing, add_and_use_another_schema, leave_traces])
def test_a_session_that_was_kept_for_the_next_event_is_like_a_new_one(driver, start, shop, step):
    def handle(number, db):
        assert (db.info, db.autoflush, hasattr(db, "trace")) == ({}, True, False)
        sessions.append(db)
        if number % 3 == 2:
            step(number, db)
        else:
            db.execute(sqlalchemy.insert(Seen.__table__).values(number=number))

    shop.query("CREATE SCHEMA other; CREATE TABLE other.seen (number INTEGER)")
    shop.append(15)
    sessions = []
    replica = start(plain(driver, handle), batch=500, on_error=PARK)
    replica.until_at(14)
    assert (shop.rows(), replica.status.errors) == (list(range(15)), 0)
    assert len(shop.query("SELECT * FROM other.seen")) == (5 if step is add_and_use_another_schema else 0)
    assert len(set(sessions)) < len(sessions)


@each_driver(ALCHEMY)
@batches
def test_the_flush_has_the_handlers_context(driver, start, shop, batch):
    async def handle(event, db):
        if event.number != 2:
            offset.set(100 + event.number)
        db.add(Seen())

    shop.append(4)
    start(handle, batch=batch).until_at(3)
    assert shop.rows() == [0, 100, 101, 103]


@each_driver(ALCHEMY)
@batches
def test_the_class_the_options_and_the_hooks_of_a_sessionmaker_apply(driver, start, shop, dsn, batch):
    class Own(orm.Session):
        def record(self, number):
            self.add(Seen(number=number))

    def handle(number, db):
        assert (db.autoflush, db.info["app"]) == (False, "shop")
        db.record(number)
        if number == 2:
            raise KeyError

    calls = []
    for name in ("after_begin", "before_commit", "after_flush", "after_commit", "after_rollback"):
        sqlalchemy.event.listen(Own, name, lambda db, *_, name=name: db.info.setdefault("calls", []).append(name))
    for name in ("after_commit", "after_rollback"):
        sqlalchemy.event.listen(Own, name, lambda db: calls.append(" ".join(db.info["calls"])))
    sessions = sessions_of(driver, driver.engine(dsn, poolclass=NullPool), Own, autoflush=False, info={"app": "shop"})
    shop.append(4)
    start(plain(driver, handle), store=SqlAlchemyCheckpoints(sessions), batch=batch, on_error=PARK).until_at(3)
    assert (shop.rows(), shop.parked()) == ([0, 1, 3], [2])
    flushed = "before_commit after_begin after_flush"
    undone = [f"{flushed} after_rollback"] * (2 if batch else 0)
    assert [each for each in calls if each != "after_rollback"] == undone + [f"{flushed} after_commit"] * 3
    assert "after_rollback" in calls


@each_driver(["asyncpg", "psycopg"])
@pytest.mark.parametrize("way", ["binds", "get_bind"])
def test_a_session_that_chooses_its_engine_stays_in_the_transaction(driver, start, shop, dsn, way):
    class Routing(orm.Session):
        def get_bind(self, *_, **__):
            return getattr(engine, "sync_engine", engine)

    def handle(number, db):
        db.add(Seen(number=number))
        db.commit()
        if number == 1:
            raise KeyError

    engine = driver.engine(dsn, poolclass=NullPool)
    sessions = (
        sessions_of(driver, None, binds={Base: engine}) if way == "binds" else sessions_of(driver, engine, Routing)
    )
    shop.append(3)
    start(plain(driver, handle), store=SqlAlchemyCheckpoints(sessions), on_error=PARK).until_at(2)
    assert shop.rows() == [0, 2]


@each_driver(ALCHEMY)
@pytest.mark.parametrize("hook", ["connect", "checkout", "engine_connect"])
def test_the_settings_of_the_engines_and_the_pools_hooks_survive(driver, start, shop, dsn, hook):
    def set_offset(db, *_):
        if hook == "engine_connect":
            db.exec_driver_sql("SET shop.first = 100")
        else:
            db.cursor().execute("SET shop.first = 100")

    async def handle(event, db):
        await driver.execute(db, "INSERT INTO seen VALUES (CAST(current_setting('shop.first') AS int))")

    engine = driver.engine(dsn, poolclass=NullPool)
    sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), hook, set_offset)
    shop.append(2)
    start(handle, store=SqlAlchemyCheckpoints(engine)).until_at(1)
    assert shop.rows() == [100, 100]


@each_driver(ALCHEMY)
@pytest.mark.parametrize("options", [{"batch": 500}, {"on_error": Retry(2, 0, then=PARK)}, {"partitions": 4}], ids=str)
def test_a_value_that_is_too_large_is_parked_without_an_outage(driver, start, shop, options, caplog):
    async def handle(event, db):
        await driver.face.do(db.execute(INSERT, {"number": 3_000_000_000 if event.number % 10 == 7 else event.number}))

    key = {"key": lambda event: event.number} if "partitions" in options else {}
    shop.append(30)
    start(handle, **{"on_error": PARK} | options | key).until_at(29)
    assert (len(shop.rows()), sorted(shop.parked())) == (27, [7, 17, 27])
    assert "waits for its database" not in caplog.text


@each_driver(["asyncpg"])
def test_a_column_that_is_widened_between_two_retries_parks_nothing(driver, start, shop):
    async def handle(event, db):
        await db.execute(INSERT, {"number": 3_000_000_000 * event.number})

    shop.append(2)
    replica = start(handle, on_error=Retry(100, 0.05, 0.05, then=PARK))
    replica.until(lambda: replica.status.errors >= 2)
    shop.query("ALTER TABLE seen ALTER number TYPE BIGINT")
    replica.until_at(1)
    assert shop.rows() == [0, 3_000_000_000]


@pytest.mark.parametrize("writes_afterwards", [True, False])
def test_a_static_pool_is_warned_of_and_a_query_does_not_double_an_event(settings, shop, writes_afterwards, caplog):
    def numbers():
        with engine.connect() as db:
            return db.scalars(text(ROWS)).all()

    async def handle(event, db):
        if not writes_afterwards:
            await inserting(SQLITE)(event, db)
        if not has_queried.is_set():
            has_queried.set()
            numbers()
        if writes_afterwards:
            await inserting(SQLITE)(event, db)

    engine = SQLITE.engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})
    with engine.begin() as db:
        db.execute(text(SETUP))
    has_queried = threading.Event()
    shop.append(2)
    with replicas(SQLITE, settings, None) as start_replica:
        start_replica(handle, store=SqlAlchemyCheckpoints(engine)).until_at(1)
    assert numbers() == [0, 1]
    assert "use a database in a file" in caplog.records[0].getMessage()
    engine.dispose()


@each_driver(["asyncpg", "psycopg"])
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_tenants_with_a_schema_map_need_their_own_checkpoints(driver, start, shop, dsn, options):
    def handle(number, db):
        db.add(Seen(number=number))

    shop.append(2)
    for tenant in "north", "south":
        shop.query(f"CREATE SCHEMA {tenant}; CREATE TABLE {tenant}.seen (number int)")
        engine = driver.engine(dsn, poolclass=sqlalchemy.NullPool)
        engine = engine.execution_options(schema_translate_map={None: tenant})
        with pytest.raises(InvalidArgument, match=f"map {{None: '{tenant}'}}.*pass the tenant's schema as schema="):
            SqlAlchemyCheckpoints(engine)
        start(plain(driver, handle), store=SqlAlchemyCheckpoints(engine, schema=tenant), **options).until(
            lambda tenant=tenant: len(shop.query(f"TABLE {tenant}.seen")) == 2
        )
        # Tenants whose listeners have their own names share the table in `public`.
        start(plain(driver, handle), store=SqlAlchemyCheckpoints(engine, schema="public"), name=tenant).until_at(1)
    assert shop.query("SELECT name FROM public.trio_extreme_checkpoints ORDER BY 1") == [("north",), ("south",)]


@pytest.mark.parametrize("url", ["mysql+pymysql://localhost/shop", "sqlite:///shop.db"])
def test_a_schema_map_is_rejected_in_other_databases_too(url):
    engine = sqlalchemy.create_engine(url)
    with pytest.raises(InvalidArgument, match="an engine whose URL names its database"):
        SqlAlchemyCheckpoints(orm.sessionmaker(engine.execution_options(schema_translate_map={None: "north"})))
    SqlAlchemyCheckpoints(engine.execution_options(schema_translate_map={"reports": None}))


def test_a_schema_map_may_name_the_mysql_database_of_its_engine():
    engine = sqlalchemy.create_engine("mysql+pymysql://localhost/north")
    assert "dbname=north" in repr(SqlAlchemyCheckpoints(engine.execution_options(schema_translate_map={None: "north"})))


def test_tenants_with_their_own_names_can_set_the_map_in_the_handler(settings, tmp_path):
    def handle(tenant, number, db):
        db.connection(execution_options={"schema_translate_map": {None: tenant}})
        db.add(Seen(number=number))

    def attach(connection, _):
        for tenant, model in models.items():
            connection.execute(f"ATTACH ? AS {tenant}", [str(model.path)])

    models = {tenant: SqliteModel(tmp_path / f"{tenant}.db") for tenant in ("north", "south")}
    engine = SQLITE.engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.NullPool)
    sqlalchemy.event.listen(engine, "connect", attach)
    write(settings, 2)
    for tenant, model in models.items():
        model.query(SETUP)
        with replicas(SQLITE, settings, None) as start_replica:
            store = SqlAlchemyCheckpoints(engine)
            start_replica(plain(SQLITE, partial(handle, tenant)), store=store, name=tenant).until_at(1)
    assert [model.rows() for model in models.values()] == [[0, 1], [0, 1]]


def test_a_sessionmaker_that_cannot_work_is_rejected():
    with pytest.raises(InvalidArgument, match="the sessionmaker has no engine"):
        SqlAlchemyCheckpoints(orm.sessionmaker())
    with pytest.raises(InvalidArgument, match="without twophase"):
        SqlAlchemyCheckpoints(orm.sessionmaker(SQLITE.engine("sqlite:///unused"), twophase=True))
    with pytest.raises(InvalidArgument, match=r"use a file$"):
        SqlAlchemyCheckpoints(SQLITE.engine("sqlite://"))


@each_driver(["psycopg"])
def test_a_hook_can_read_its_objects_but_cannot_use_the_listeners_connection(driver, start, shop):
    def handle(number, db):
        def check(_):
            found.append(row.number)
            with pytest.raises(sqlalchemy.exc.InvalidRequestError, match="open another session"):
                db.execute(INSERT, {"number": -1})

        db.add(row := Seen(number=number))
        sqlalchemy.event.listen(db, "after_commit", check)

    found = []
    shop.append(2)
    start(plain(driver, handle), batch=9).until_at(1)
    assert found == shop.rows() == [0, 1]
