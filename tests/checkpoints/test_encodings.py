"""The stores and the commands work in a database that was created without a locale."""

import subprocess
import sys

import pytest

from tests.support.drivers import each_driver, replicas
from tests.support.postgres import query
from trio_extreme import DeadLetter, NewEvent, blocking
from trio_extreme.testing.threaded import serve_event_store

pytestmark = pytest.mark.postgres
IN_UTF8 = "?client_encoding=UTF8"


@pytest.fixture
def bare(dsn):
    query(dsn, "CREATE DATABASE bare TEMPLATE template0 ENCODING 'SQL_ASCII'")
    address = dsn.removesuffix("postgres") + "bare"
    query(address + IN_UTF8, "CREATE TABLE städte (name TEXT); CREATE SCHEMA büro")
    yield address
    query(dsn, "DROP DATABASE bare WITH (FORCE)")


@pytest.fixture
def settings():
    with serve_event_store() as serving, blocking.open_connection(serving.settings) as conn:
        conn.append("people", [NewEvent("Niš"), NewEvent("Köln")])
        yield serving.settings


def run_with_a_dead_letter(driver, settings, address, schema=None, **options):
    async def handle(event, db):
        await driver.execute(db, f"INSERT INTO public.städte VALUES ('{event.type}')")  # noqa: S608 - our own text
        if event.number:
            raise ValueError("überfüllt")

    with replicas(driver, settings, address) as start:
        store = driver.store(address, schema=schema)
        replica = start(handle, store=store, name="zählung", on_error=DeadLetter(), **options)
        replica.until_at(1)
        return replica.call("dead_letters")


@each_driver()
@pytest.mark.parametrize("options", [{}, {"partitions": 4, "schema": "büro"}], ids=["plain", "partitions"])
def test_names_and_values_outside_ascii_are_stored(driver, options, settings, bare):
    (entry,) = run_with_a_dead_letter(driver, settings, bare, **options)
    assert (entry.stream, entry.number, entry.error) == ("people", 1, "ValueError")
    assert query(bare + IN_UTF8, "TABLE städte") == [("Niš",)]


@each_driver(["own-blocking"])
def test_the_command_line_shows_the_names(driver, settings, bare):
    run_with_a_dead_letter(driver, settings, bare)
    command = [sys.executable, "-X", "utf8", "-m", "trio_extreme", "listeners", "--postgres", bare]
    assert "zählung" in subprocess.check_output(command, encoding="utf-8")
    assert "ValueError" in subprocess.check_output([*command, "dead-letters", "zählung"], encoding="utf-8")


@each_driver(["own-aio", "async-psycopg", "psycopg", "psycopg2"])
def test_an_encoding_that_the_user_has_chosen_stays(driver, settings, bare):
    async def handle(event, db):
        await driver.execute(db, "INSERT INTO towns VALUES ('Köln')")

    query(bare, "CREATE TABLE towns (name TEXT)")
    with replicas(driver, settings, bare + "?client_encoding=LATIN1") as start:
        start(handle).until_at(1)
    assert query(bare, "TABLE towns") == [("Köln".encode("latin-1"),)] * 2
