"""A listener without a checkpoint does not start if another schema has one, because it would repeat all events."""

import re

import psycopg
import pytest
from psycopg.sql import SQL, Identifier

from tests.support.bridge_apis import write
from tests.support.driver_fixtures import settings
from tests.support.drivers import DRIVERS, handlers_of
from tests.support.postgres import PASSWORD, query
from trio_extreme import ALL, STOP, CheckpointError, Filter, blocking
from trio_extreme.checkpoints.sql.postgres import other_schemas, tables
from trio_extreme.checkpoints.sql.statements import POSTGRES
from trio_extreme.listeners.service.overview import load_overview

__all__ = ["settings"]

pytestmark = pytest.mark.postgres

OWN = DRIVERS["own-blocking"]


@pytest.fixture
def patient(monkeypatch):
    """Give the search the time that it may need on a busy machine."""
    monkeypatch.setattr(other_schemas, "_TIME", 60)
    monkeypatch.setattr(other_schemas, "_STATEMENT_TIME", 10)


@pytest.fixture
def deploy(settings, dsn, caplog):
    """A function that runs the listener `mail` until it has caught up, and returns a list of its errors."""

    def deploy(schema, *, driver=OWN, address=dsn, stream="people", name="mail", **options):
        async def ignore(event, db):
            pass

        async def main():
            async with face.block(face.module.open_connection(settings)) as conn:
                handlers = handlers_of(driver, ignore)
                listener = face.module.Listener(conn, stream, handlers, checkpoints=store, name=name, **options)
                async with face.block(face.module.run_listeners(listener)) as running:
                    await face.do(running.settle())

        face = driver.face
        store = driver.store(address, schema=schema)
        caplog.clear()
        try:
            face.run(main())
        except CheckpointError as error:
            return [str(error)]
        return []

    write(settings, 2)
    return deploy


def add_checkpoints(dsn, *schemas, text="1@people", name="mail"):
    for_each = f"CREATE SCHEMA IF NOT EXISTS {{0}}; {POSTGRES.create.format(table='{0}.trio_extreme_checkpoints')}; "
    for_each += f"INSERT INTO {{0}}.trio_extreme_checkpoints VALUES ('{name}', '{text}');"  # noqa: S608 - ours
    query(dsn, "".join(map(for_each.format, schemas)))


def schemas_in(errors):
    return [re.search(r"give its store schema='(.*?)'", text)[1] for text in errors]


@pytest.mark.parametrize(
    ("before", "after", "options"),
    [(None, "second", {}), (None, "second", {"partitions": 2}), ('Bl"ue %s', None, {"standby": True})],
)
@pytest.mark.usefixtures("patient")
def test_a_change_of_the_schema_is_rejected(deploy, dsn, request, *, before, after, options):
    # The fixture cannot drop a schema whose name needs quotation marks.
    request.addfinalizer(lambda: query(dsn, SQL("DROP SCHEMA {} CASCADE").format(Identifier(before or after))))
    assert deploy(before, **options) == []
    for _ in range(2):
        assert schemas_in(deploy(after, **options)) == [before or "public"]
    assert deploy(after, adds_to={"mail": []}, **options) == []
    assert deploy(after, **options) == []


@pytest.mark.parametrize(("other", "found"), [("north", []), ("public", ["public"])])
@pytest.mark.usefixtures("patient")
def test_a_schema_with_the_same_tables_is_a_tenant_unless_handlers_can_see_it(deploy, dsn, other, found):
    add_checkpoints(dsn, other)
    query(dsn, f"CREATE SCHEMA south; CREATE TABLE south.letters (); CREATE TABLE {other}.letters ()")
    assert schemas_in(deploy("south")) == found


@pytest.mark.usefixtures("patient")
def test_the_name_the_stream_and_the_filter_have_to_match(deploy, dsn):
    add_checkpoints(dsn, "a", name="sales")
    add_checkpoints(dsn, "b", text="1@orders")
    add_checkpoints(dsn, "c", text="")
    assert deploy("d") == []
    assert deploy("e", stream=ALL, filter=Filter.by_stream("p")) == []
    assert deploy("f", stream=ALL, filter=Filter.by_stream("pe")) == []
    assert schemas_in(deploy("g", stream=ALL, filter=Filter.by_stream("pe"))) == ["f"]


def test_the_schemas_are_searched_outside_run_listeners_too(settings, dsn):
    add_checkpoints(dsn, "public")
    write(settings, 1)
    with blocking.open_connection(settings) as conn:
        store = OWN.store(dsn, schema="second")
        with pytest.raises(CheckpointError, match="in the schema 'public'"):
            blocking.Listener(conn, "people", lambda event, db: STOP, checkpoints=store, name="mail").run()


@pytest.mark.parametrize(("before", "last", "found"), [(19, "z", ["z"]), (20, "z", []), (30, "public", ["public"])])
@pytest.mark.usefixtures("patient")
def test_twenty_schemas_are_searched_and_those_on_the_search_path_first(deploy, dsn, before, last, found):
    add_checkpoints(dsn, *(f"a{number}" for number in range(before)), name="sales")
    add_checkpoints(dsn, last)
    assert schemas_in(deploy("new")) == found


@pytest.mark.usefixtures("patient")
def test_tables_of_other_teams_are_skipped_and_their_code_is_not_run(deploy, dsn):
    hidden = [f"a{number}" for number in range(40)]
    add_checkpoints(dsn, *hidden, "guarded", "z")
    query(
        dsn,
        f"""
        CREATE ROLE mailer LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA new AUTHORIZATION mailer;
        CREATE SCHEMA foreign_format CREATE TABLE trio_extreme_checkpoints (id integer);
        ALTER TABLE guarded.trio_extreme_checkpoints ENABLE ROW LEVEL SECURITY;
        CREATE POLICY any_code ON guarded.trio_extreme_checkpoints USING (true);
        GRANT USAGE ON SCHEMA {", ".join(hidden[:20])}, foreign_format, guarded, z TO mailer;
        GRANT SELECT ON ALL TABLES IN SCHEMA {", ".join(hidden[20:])}, foreign_format, guarded, z TO mailer
        """,
    )
    try:
        assert schemas_in(deploy("new", address=f"{dsn}?user=mailer")) == ["z"]
    finally:
        query(dsn, "DROP OWNED BY mailer; DROP ROLE mailer")


async def test_an_overview_names_a_schema_that_its_role_may_not_read(dsn):
    add_checkpoints(dsn, "public", "hidden")
    query(dsn, f"CREATE ROLE viewer LOGIN PASSWORD '{PASSWORD}'; GRANT SELECT ON trio_extreme_checkpoints TO viewer")
    try:
        assert (await load_overview(OWN.store(f"{dsn}?user=viewer"))).other_schemas == ["hidden"]
    finally:
        query(dsn, "DROP OWNED BY viewer; DROP ROLE viewer")


@pytest.mark.parametrize(
    "driver", [pytest.param(name, marks=() if name in ("own-aio", "django") else pytest.mark.long) for name in DRIVERS]
)
def test_a_locked_table_costs_no_connection_and_hides_no_other_schema(deploy, dsn, driver, monkeypatch):
    monkeypatch.setattr(other_schemas, "_TIME", 60)
    monkeypatch.setattr(other_schemas, "_STATEMENT_TIME", 0.4)
    add_checkpoints(dsn, "locked", "z")
    with psycopg.connect(dsn) as migration:
        migration.execute("LOCK locked.trio_extreme_checkpoints")
        assert schemas_in(deploy("new", driver=DRIVERS[driver])) == ["z"]


def test_the_search_ends_within_a_second(deploy, dsn, monkeypatch):
    def table_in(schema, original=tables.table_in):
        asked.add(schema)
        return original(schema)

    asked = set()
    schemas = [f"a{number}" for number in range(10)]
    add_checkpoints(dsn, *schemas)
    monkeypatch.setattr(tables, "table_in", table_in)
    with psycopg.connect(dsn) as migration:
        migration.execute("LOCK " + ", ".join(f"{schema}.trio_extreme_checkpoints" for schema in schemas))
        assert deploy("new") == []
    # Each query waits for a fifth of the second, and the list of schemas has taken some of it.
    assert 1 <= len(asked.intersection(schemas)) <= 4


@pytest.mark.usefixtures("patient")
def test_the_limits_of_the_search_do_not_apply_to_handlers(settings, dsn):
    def handle(event, db):
        shown.extend(db.fetchall("SELECT current_setting('statement_timeout'), current_setting('row_security')"))

    shown = []
    add_checkpoints(dsn, "public", name="sales")
    write(settings, 1)
    with blocking.open_connection(settings) as conn:
        listener = blocking.Listener(conn, "people", handle, checkpoints=OWN.store(dsn, schema="new"), name="mail")
        with blocking.run_listeners(listener) as running:
            running.settle()
    assert shown == [("0", "on")]


@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=["plain", "partitions"])
def test_the_listener_starts_although_the_schemas_cannot_be_listed(deploy, dsn, monkeypatch, caplog, options):
    add_checkpoints(dsn, "public")
    monkeypatch.setattr(tables, "_OTHER_SCHEMAS", "SELECT 1 / 0 WHERE %s <> ''")
    assert deploy("new", **options) == []
    assert "could not check whether its schema changed" in caplog.text
