"""The stores for SQLAlchemy and Django on a real MariaDB."""

import logging
import time
import traceback
from contextlib import suppress

import pytest
from sqlalchemy import NullPool, create_engine, text

from tests.support.bridge_apis import wait_until
from tests.support.driver_fixtures import LIVE, OFFLINE, PARK, Shop, settings
from tests.support.drivers import MYSQL_DRIVERS, inserting, replicas
from tests.support.postgres import PASSWORD
from tests.support.read_models import ROWS
from tests.support.upgrade_steps import code_in_step
from trio_extreme import START, CheckpointError, blocking
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings"]

pytestmark = pytest.mark.postgres
SESSIONS = "SELECT id FROM information_schema.processlist WHERE user = 'shop'"


def only(*names):
    return pytest.mark.parametrize("driver", [MYSQL_DRIVERS[name] for name in names], ids=names)


@pytest.fixture(params=MYSQL_DRIVERS)
def driver(request):
    return MYSQL_DRIVERS[request.param]


@pytest.fixture
def shop(settings, mariadb):
    mariadb.query(
        "CREATE TABLE seen (number INTEGER)", "CREATE TABLE stock (many INTEGER)", "INSERT INTO stock VALUES (0)"
    )
    with blocking.open_connection(settings) as conn:
        made = Shop(conn, None)
        made.query = mariadb.query
        yield made


@pytest.fixture
def start(driver, settings, shop, mariadb):
    with replicas(driver, settings, mariadb.url) as start_replica:
        yield start_replica


def test_bad_data_is_parked(driver, start, shop, caplog):
    changes = ["price = -1", "day = 'soon'", "many = many - 99", "price = 'x'", "missing = 1", "price = 2"]

    async def handle(event, db):
        await inserting(driver)(event, db)
        await driver.execute(db, f"UPDATE items SET {changes[event.number]}")  # noqa: S608 - our own

    shop.query("CREATE TABLE items (price INT CHECK (price > 0), day DATE, many INT UNSIGNED)")
    shop.query("INSERT INTO items (many) VALUES (5)")
    shop.append(6)
    start(handle, on_error=PARK, batch=9).until_at(5)
    assert (shop.rows(), shop.parked(), "waits for its database" in caplog.text) == ([5], [0, 1, 2, 3, 4], False)


def counting(driver):
    async def handle(event, db):
        await driver.execute(db, "UPDATE stock SET many = many + 1")

    return handle


def test_a_lock_timeout_parks_nothing(driver, start, shop, mariadb):
    shop.append(1)
    with mariadb.connect() as other:
        other.begin()
        other.cursor().execute("SELECT * FROM stock FOR UPDATE")
        replica = start(counting(driver), on_error=PARK)
        replica.until(lambda: "Lock wait timeout" in str(replica.status.last_error))
    replica.until_at(0)
    assert (shop.query("SELECT * FROM stock"), shop.parked()) == ([(1,)], [])


def test_a_deadlock_that_the_handler_swallows_parks_nothing_and_counts_nothing_twice(driver, start, shop):
    async def handle(event, db):
        await inserting(driver)(event, db)
        if not calls:
            calls.append(event.number)
            with suppress(Exception):
                await driver.execute(db, "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213")
        await counting(driver)(event, db)

    calls = []
    shop.append(1)
    replica = start(handle, on_error=PARK)
    replica.until_at(0)
    assert (shop.rows(), shop.query("SELECT * FROM stock"), shop.parked()) == ([0], [(1,)], [])
    assert "unavailable" in str(replica.status.last_error)


@only("pymysql")
@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_handler_can_go_on_after_a_lock_timeout_unless_that_has_rolled_back(driver, start, shop, mariadb, rolls_back):
    async def handle(event, db):
        calls.append(event.number)
        if len(calls) == 1:
            with mariadb.connect() as other, suppress(Exception):
                other.begin()
                other.cursor().execute("SELECT * FROM stock FOR UPDATE")
                await counting(driver)(event, db)
        await inserting(driver)(event, db)

    if rolls_back:
        mariadb.kill()
        mariadb.start("--innodb-rollback-on-timeout", "--innodb-lock-wait-timeout=1")
    try:
        calls = []
        shop.append(2)
        (replica := start(handle)).until_at(1)
        replica.stop()
        assert (shop.rows(), calls) == ([0, 1], [0, 0, 1] if rolls_back else [0, 1])
    finally:
        if rolls_back:
            mariadb.kill()


def test_a_killed_session_a_read_only_server_and_a_crash_are_waited_for(driver, start, shop, mariadb):
    async def handle(event, db):
        if not calls:
            calls.append(event.number)
            shop.query(*[f"KILL {number}" for (number,) in shop.query(SESSIONS)])
        await inserting(driver)(event, db)

    calls, replica = [], start(handle, on_error=PARK)
    shop.append(1)
    replica.until_at(0)
    shop.query("SET GLOBAL read_only = 1")
    shop.append(1)
    replica.until(lambda: "read-only" in str(replica.status.last_error))
    mariadb.kill()
    replica.until(lambda: "cannot be reached" in str(replica.status.last_error))
    mariadb.start()
    replica.until_at(1)
    assert (shop.rows(), shop.parked()) == ([0, 1], [])


def test_a_silent_server_is_noticed(driver, start, shop, mariadb):
    replica = start(timeout=1, on_error=PARK)
    replica.until_in(LIVE)
    mariadb.freeze()
    shop.append(1)
    replica.until_in(OFFLINE)
    mariadb.thaw()
    replica.until_at(0)
    replica.stop()
    assert shop.rows() == [0]
    wait_until(lambda: not shop.query(SESSIONS))


def test_a_silent_server_does_not_hold_up_cancelling(driver, start, shop, mariadb):
    replica = start(timeout=1000)
    replica.until_in(LIVE)
    mariadb.freeze()
    shop.append(1)
    time.sleep(0.3)  # Until its statement waits for the frozen server, which cannot report that.
    replica.stop()
    mariadb.thaw()
    assert replica.error is None
    if replica.loop is None:
        wait_until(lambda: not shop.query(SESSIONS))


@only("aiomysql", "pymysql")
def test_nor_does_it_in_a_handlers_statement_which_in_blocking_code_needs_a_read_timeout(driver, start, shop, mariadb):
    async def handle(event, db):
        mariadb.freeze()
        calls.append(event.number)
        await inserting(driver)(event, db)

    limit = {"read_timeout": 2} if driver is MYSQL_DRIVERS["pymysql"] else {}
    store = SqlAlchemyCheckpoints(driver.engine(mariadb.url, poolclass=NullPool, connect_args=limit))
    calls, replica = [], start(handle, store=store, on_error=PARK)
    shop.append(1)
    replica.until(lambda: calls)
    replica.stop()
    mariadb.thaw()
    assert (replica.error, shop.query(ROWS), shop.parked()) == (None, [], [])


@only("pymysql")
def test_a_slow_statement_is_no_silent_server(driver, start, shop, mariadb, caplog):
    shop.append(1)
    shop.query("SET GLOBAL innodb_lock_wait_timeout = 60")
    (replica := start(timeout=1)).until_at(0)
    with mariadb.connect() as other:
        other.begin()
        other.cursor().execute("SELECT * FROM trio_extreme_checkpoints FOR UPDATE")
        shop.append(1)
        time.sleep(2.5)  # Long enough for the watchdog to look at the waiting statement.
    replica.until_at(1)
    assert caplog.text == ""


@pytest.mark.parametrize("wrong", ["password", "database"])
def test_a_rejected_login_is_raised_without_the_password(driver, start, mariadb, wrong):
    address = mariadb.url.replace(PASSWORD, f"{PASSWORD}2") if wrong == "password" else f"{mariadb.url}2"
    error = start(store=driver.store(address)).until_failed()
    assert type(error) is CheckpointError
    assert "refuses the connection" in str(error)
    assert PASSWORD not in "".join(traceback.format_exception(error))


def test_names_that_differ_in_case_have_their_own_checkpoints(driver, start, shop, caplog):
    shop.append(2)
    for name in ("sales", "Sales", "salés"):
        start(name=name).until_at(1)
    assert (shop.rows(), caplog.text) == ([0, 0, 0, 1, 1, 1], "")


def test_an_older_table_that_ignores_case_is_reported(driver, start, shop, caplog):
    shop.query("CREATE TABLE trio_extreme_checkpoints (name VARCHAR(255) PRIMARY KEY, checkpoint TEXT NOT NULL)")
    shop.append(2)
    start(name="sales").until_at(1)
    start(name="sales", standby=True).until_at(1)
    assert caplog.text == ""
    start(name="Sales").until_at(1)
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert "listener 'Sales' uses the checkpoint 'sales'" in record.getMessage()


@only("pymysql")
def test_the_upgrade_step_separates_names_that_differ_in_case(driver, start, shop, settings, mariadb):
    def run_until(name, last):
        async def handle(event, db):
            await driver.execute(db, f"INSERT INTO {tables[name]} VALUES ({event.number})")  # noqa: S608 - our own

        replica = start(handle, name=name)
        replica.until_at(last)
        replica.stop()

    def rebuild(name):
        store = SqlAlchemyCheckpoints(create_engine(mariadb.url.replace("://", "+pymysql://"), poolclass=NullPool))
        script = blocking.Listener(conn, "people", blocking.Handlers(), checkpoints=store, name=name, start=START)
        script.rebuild(lambda db: db.execute(text(f"DELETE FROM {tables[name]}")))  # noqa: S608 - our own

    def rows():
        return [sorted(number for (number,) in shop.query(f"SELECT * FROM {table}")) for table in tables.values()]  # noqa: S608 - our own

    tables = {"sales": "seen", "Sales": "other"}
    shop.query("CREATE TABLE trio_extreme_checkpoints (name VARCHAR(255) PRIMARY KEY, checkpoint TEXT NOT NULL)")
    shop.query("CREATE TABLE other (number INTEGER)")
    for name, last in [("sales", 1), ("Sales", 3)]:
        shop.append(2)
        run_until(name, last)
    assert rows() == [[0, 1], [2, 3]]
    statement, _ = code_in_step("differ only in case")
    shop.query(statement)
    with blocking.open_connection(settings) as conn:
        for name in tables:
            rebuild(name)
    shop.append(1)
    for name in tables:
        run_until(name, 4)
    assert rows() == [[0, 1, 2, 3, 4]] * 2


@only("pymysql")
def test_listeners_that_have_shared_a_row_are_correct_after_a_new_name_and_rebuilds(
    driver, start, shop, settings, mariadb
):
    def model(table, name):
        async def handle(event, db):
            await driver.execute(db, f"INSERT INTO {table} VALUES ({event.number})")  # noqa: S608 - our own

        return start(handle, name=name, standby=True)

    def rebuild(table, name):
        store = SqlAlchemyCheckpoints(create_engine(mariadb.url.replace("://", "+pymysql://"), poolclass=NullPool))
        script = blocking.Listener(conn, "people", blocking.Handlers(), checkpoints=store, name=name)
        script.rebuild(lambda db: db.execute(text(f"DELETE FROM {table}")))  # noqa: S608 - our own
        script.reached(3)

    shop.query("CREATE TABLE trio_extreme_checkpoints (name VARCHAR(255) PRIMARY KEY, checkpoint TEXT NOT NULL)")
    shop.query("CREATE TABLE other (number INTEGER)")
    for table, name, last in [("seen", "sales", 1), ("other", "Sales", 3)]:
        shop.append(2)
        replica = model(table, name)
        replica.until_at(last)
        replica.stop()
    with blocking.open_connection(settings) as conn:
        for table, name in [("seen", "sales"), ("other", "revenue")]:
            for _ in range(2):
                model(table, name).until_at(3)
            rebuild(table, name)
            assert sorted(shop.query(f"SELECT * FROM {table}")) == [(0,), (1,), (2,), (3,)]  # noqa: S608 - our own


def test_listeners_that_start_together_wait_for_the_first_login(settings, shop, mariadb, monkeypatch):
    def initialize_slowly(connection):
        time.sleep(0.5)  # The race needs a first login that lasts until the other listeners have logged in.
        initialize(connection)

    def handle(event, db):
        db.execute(text("INSERT INTO seen VALUES (:number)"), {"number": event.number})

    engine = create_engine(mariadb.url.replace("mysql://", "mysql+pymysql://"), poolclass=NullPool)
    initialize = engine.dialect.initialize
    monkeypatch.setattr(engine.dialect, "initialize", initialize_slowly)
    shop.append(1)
    with blocking.open_connection(settings) as conn:
        stores = {name: SqlAlchemyCheckpoints(engine) for name in "abcd"}
        listeners = [blocking.Listener(conn, "people", handle, checkpoints=stores[name], name=name) for name in stores]
        with blocking.run_listeners(*listeners) as running:
            running.settle()
    assert shop.rows() == [0] * 4
