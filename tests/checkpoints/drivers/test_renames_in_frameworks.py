"""The check for renamed listeners sees what handlers write through SQLAlchemy and Django, in each database."""

import pytest
import sqlalchemy

from tests.support.bridge_apis import AIO, BLOCKING, write
from tests.support.driver_fixtures import settings
from tests.support.drivers import DRIVERS, LENDING, MYSQL_DRIVERS, Alchemy, Django, inserting, replicas
from tests.support.postgres import PASSWORD, query
from tests.support.read_models import ROWS, SETUP, PostgresModel, SqliteModel
from trio_extreme import DeadLetter, Skip

__all__ = ["settings"]

pytestmark = pytest.mark.slow

WROTE = "seen, which had rows when it began"
SILENT = "does not write the first of those events to a table"
SEEN = sqlalchemy.table("seen", sqlalchemy.column("number"))

IN_SQLITE = {"aiosqlite": Alchemy(AIO, "aiosqlite"), "pysqlite": Alchemy(BLOCKING, "pysqlite"), "django": Django()}
CASES = [
    *(pytest.param("sqlite", driver, id=f"sqlite-{name}") for name, driver in IN_SQLITE.items()),
    *(pytest.param("dsn", DRIVERS[name], id=f"postgres-{name}", marks=pytest.mark.postgres) for name in LENDING),
    *(
        pytest.param("mariadb", MYSQL_DRIVERS[name], id=f"mariadb-{name}", marks=pytest.mark.postgres)
        for name in ("pymysql", "django")
    ),
]


@pytest.mark.parametrize(("database", "driver"), CASES)
def test_a_new_read_model_starts_and_a_renamed_listener_stops(database, driver, settings, path, request):
    async def copy(event, db):
        if event.number == 0:
            raise KeyError
        await driver.execute(db, "INSERT INTO fresh SELECT number FROM seen WHERE number = 0 AND 'update seen' <> ''")

    async def insert_object(event, db):
        await driver.face.do(db.execute(SEEN.insert().values(number=9)))

    async def send(event, db):
        await driver.execute(db, "SELECT * FROM seen")
        sent.append(event.number)

    def run(name, handle, until=None, **options):
        with replicas(driver, settings, url) as start:
            replica = start(handle, name=name, **options)
            return str(replica.until_failed()) if until is None else replica.until_at(until)

    if database == "sqlite":
        url, ask = f"sqlite:///{path}", SqliteModel(path).query
    elif database == "dsn":
        url = request.getfixturevalue("dsn")
        ask = PostgresModel(url).query
    else:
        server = request.getfixturevalue("mariadb")
        url, ask = server.url, server.query
    ask(SETUP)
    ask("CREATE TABLE fresh (number INTEGER)")
    write(settings, 3)
    sent = []
    run("old", inserting(driver), 2)

    run("new", copy, 2, on_error=Skip())
    assert len(ask("SELECT * FROM fresh")) == 2
    assert WROTE in run("renamed", inserting(driver))
    if isinstance(driver, Alchemy):
        assert WROTE in run("renamed", insert_object)
    ask("CREATE UNIQUE INDEX once ON seen (number)")
    assert WROTE in run("renamed", inserting(driver), on_error=Skip())
    assert [SILENT in run("mailer", send) for _ in range(2)] == [True, True]
    assert (ask(ROWS), sent) == ([(0,), (1,), (2,)], [0])
    if database != "mariadb":
        ask("DELETE FROM fresh")
        run("queueing", copy, 2, on_error=DeadLetter())


@pytest.mark.postgres
def test_the_check_ends_for_a_role_that_may_not_delete(settings, dsn):
    async def insert(event, db):
        await driver.execute(db, "INSERT INTO fresh VALUES (1)")

    driver = DRIVERS["own-blocking"]
    query(dsn, f"{SETUP}; CREATE TABLE fresh (number INTEGER)")
    write(settings, 3)
    with replicas(driver, settings, dsn) as start:
        start(name="old").until_at(2)
    query(dsn, f"CREATE ROLE worker LOGIN PASSWORD '{PASSWORD}'")
    try:
        query(dsn, "GRANT SELECT, INSERT, UPDATE ON trio_extreme_checkpoints TO worker")
        query(dsn, "GRANT INSERT ON seen, fresh TO worker")
        with replicas(driver, settings, f"{dsn}?user=worker") as start:
            assert WROTE in str(start(name="renamed").until_failed())
            start(insert, name="new").until_at(2)
        assert query(dsn, "SELECT checkpoint FROM trio_extreme_checkpoints WHERE name = 'new:first-pass'") == [("",)]
    finally:
        query(dsn, "DROP OWNED BY worker; DROP ROLE worker")
