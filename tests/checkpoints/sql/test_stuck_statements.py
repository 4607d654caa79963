"""Statements that must end, with their result or with an error of the handler, instead of stalling the listener."""

import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
import trustme
from psycopg.sql import SQL, Identifier

from tests.support.drivers import LENDING, each_driver, inserting, replicas
from tests.support.helpers import new_events
from tests.support.own_stores import SETUP, in_shops, shop
from tests.support.postgres import query
from tests.support.postgres_relay import TlsTerminator, relaying
from trio_extreme import InvalidArgument, Park, PostgresCheckpoints, blocking
from trio_extreme.testing import serve_event_store

__all__ = ["shop"]

pytestmark = pytest.mark.postgres
in_postgres = in_shops(stores=["postgres"])

COPY = "COPY seen FROM STDIN"
COPIES = [
    COPY,
    "copy seen (number) to stdout with (format csv)",
    "/* a /* nested */ comment */ COPY (SELECT ')' FROM seen) TO STDOUT",
    '-- a comment\nSELECT 1; COPY "seen" FROM\nSTDIN;',
    COPY.encode(),
    SQL("COPY {} FROM STDIN").format(Identifier("seen")),
]
# An incomplete row leaves libpq's buffer too little room for the second record of TLS.
TWO_RECORDS = "SELECT repeat('x', 2064) FROM generate_series(1, 15)"


@pytest.mark.parametrize("batch", [None, 10])
@in_postgres
async def test_on_error_applies_to_a_missing_parameter_and_to_a_copy(shop, batch):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])
        if event.number == 1:
            db.defer("INSERT INTO notes VALUES ($1)")
        elif event.number == 3:
            await shop.face.do(db.execute(COPY))
        elif event.number == 5:
            await shop.face.do(db.run(lambda connection: connection.execute(COPY)))

    await shop.handle_all(7, handle, on_error=Park("parked"), batch=batch)
    assert shop.parked() == [1, 3, 5]
    assert shop.model.rows() == [0, 2, 4, 6]


@in_postgres
async def test_each_call_rejects_a_copy_and_the_remedy_works(shop):
    def load(connection):
        with connection.cursor().copy(COPY) as copy:
            copy.write_row([7])

    async def handle(event, db):
        for sql in COPIES:
            for call in (db.defer, db.execute, db.fetchall, db.executemany):
                with pytest.raises(InvalidArgument, match=r"db\.run"):
                    await shop.face.do(call(sql, []))
        await shop.face.do(db.run(load))

    await shop.handle_all(1, handle)
    assert shop.model.rows() == [7]


@in_shops(["trio"], ["postgres"])
async def test_statements_that_only_resemble_such_a_copy_run(shop):
    async def handle(event, db):
        await db.execute("CREATE TEMP TABLE stdin AS SELECT 1 AS copy")
        await db.execute("SELECT copy FROM stdin")
        await db.execute("SELECT E'a'\n'\\'; COPY a FROM STDIN '")
        await db.execute("COPY (SELECT copy FROM stdin) TO '/dev/null' -- to stdout")
        await db.execute("COPY notes FROM PROGRAM 'echo from stdin'")
        await db.execute("COPY notes FROM '/dev/null'; SELECT copy FROM stdin")
        await db.execute("INSERT INTO notes VALUES ($a$; COPY a FROM STDIN$a$) /* /* */ ; COPY a FROM STDIN */")
        await db.execute(SQL("INSERT INTO notes VALUES ({})").format("'; COPY a FROM STDIN"))

    await shop.handle_all(1, handle)
    assert shop.notes() == ["from stdin", "; COPY a FROM STDIN", "'; COPY a FROM STDIN"]


@pytest.fixture
def three_events(dsn):
    query(dsn, SETUP)
    with serve_event_store() as server:
        with blocking.open_connection(server.settings) as conn:
            conn.append("people", new_events(3))
        yield server.settings


@each_driver(LENDING)
def test_on_error_applies_to_the_same_mistakes_in_a_framework(driver, three_events, dsn):
    async def handle(event, db):
        await inserting(driver)(event, db)
        await driver.execute(db, [COPY, "INSERT INTO notes VALUES ($1)", "SELECT 1"][event.number])

    with replicas(driver, three_events, dsn) as start:
        start(handle, on_error=Park("parked")).until_at(2)
    assert query(dsn, "SELECT * FROM seen") == [(2,)]


@pytest.fixture
def tls_proxy(dsn):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    with relaying(dsn, TlsTerminator(context)) as proxy:
        yield f"{proxy.dsn}?sslmode=require"


@pytest.mark.parametrize("way", ["first statement", "later statement", "run"])
@in_postgres
async def test_a_result_arrives_through_a_tls_proxy(shop, tls_proxy, way):
    async def handle(event, db):
        calls.append(event.number)
        if way == "later statement":
            await shop.face.do(db.execute("SELECT 1"))
        if way == "run":
            rows = await shop.face.do(db.run(lambda connection: connection.execute(TWO_RECORDS).fetchall()))
        else:
            rows = await shop.face.do(db.fetchall(TWO_RECORDS))
        assert len(rows) == 15

    calls = []
    await shop.handle_all(2, handle, store=PostgresCheckpoints(tls_proxy))
    assert calls == [0, 1]


@each_driver(["psycopg", "async-psycopg", "psycopg2", "django"])
def test_the_result_of_a_framework_arrives_through_a_tls_proxy(driver, three_events, tls_proxy):
    async def handle(event, db):
        calls.append(event.number)
        await driver.execute(db, TWO_RECORDS)

    calls = []
    with replicas(driver, three_events, tls_proxy) as start:
        start(handle).until_at(2)
    assert calls == [0, 1, 2]


def test_results_also_arrive_with_the_libpq_of_the_system():
    """The libpq in recent wheels of psycopg leaves nothing with TLS, so it cannot show the fault."""
    command = [sys.executable, "-m", "pytest", __file__, "-qx", "-m", "postgres", "-k", "through_a_tls_proxy"]
    environment = os.environ | {"PSYCOPG_IMPL": "python", "PYTEST_ADDOPTS": ""}
    subprocess.run(command, cwd=Path(__file__).parents[3], env=environment, check=True, timeout=110)
