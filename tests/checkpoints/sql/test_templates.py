"""Template strings as SQL. They mean the same in PostgreSQL and SQLite, and are as safe as a text with parameters."""

import logging
import pickle
import sqlite3
import traceback
from decimal import Decimal
from enum import StrEnum
from functools import wraps
from string.templatelib import Template

import psycopg
import pytest
import trio
from psycopg import sql
from psycopg.adapt import Dumper
from psycopg.types.json import Jsonb

from tests.support.helpers import new_events
from tests.support.own_stores import in_shops, shop
from trio_extreme import InvalidArgument, Park, PostgresCheckpoints, ReadModelVersion, SqliteCheckpoints
from trio_extreme.checkpoints.sql.postgres import pipeline
from trio_extreme.testing import open_scratch_db

__all__ = ["shop"]

EMAIL = "ana@example.com"
NOTES = "CREATE TABLE IF NOT EXISTS notes (note TEXT)"
MISSING_TABLE = (sqlite3.OperationalError, psycopg.errors.UndefinedTable)
ODD_TEXTS = ["", "it's", "'); DROP TABLE notes; --", "\\", "\\'", "%s %% %(a)s %", "? :a $1 $$", '"`', "é\n{}"]


class Table(StrEnum):
    NOTES = "notes"


@pytest.fixture
def make_store(request, path):
    if request.param == "sqlite":
        return lambda **options: SqliteCheckpoints(path, **options)
    address = request.getfixturevalue("dsn")
    return lambda **options: PostgresCheckpoints(address, **options)


def in_stores(*kinds):
    """Run a coroutine function as a test with the fixture `make_store`, for these stores or for both."""
    marks = {"sqlite": [], "postgres": [pytest.mark.postgres]}
    cases = [pytest.param(kind, marks=marks[kind]) for kind in kinds or marks]

    def decorate(test):
        @wraps(test)
        def run(**fixtures):
            trio.run(lambda: test(**fixtures))

        return pytest.mark.parametrize("make_store", cases, indirect=True)(run)

    return decorate


async def value_of(db, template):
    ((value,),) = await db.fetchall(template)
    return value


async def check_rejection(db, template, complaint, *parameters):
    async def defer(*arguments):
        db.defer(*arguments)

    for call in db.execute, db.fetchall, defer:
        with pytest.raises(InvalidArgument, match=complaint) as raised:
            await call(template, *parameters)
        assert EMAIL not in "".join(traceback.format_exception(raised.value))


# --- in a listener


@pytest.mark.parametrize("batch", [None, 500])
@in_shops()
async def test_a_handler_writes_and_reads_with_templates(shop, batch):
    async def handle(event, db):
        db.defer(t"INSERT INTO {table:i} VALUES ({event.number})")
        changed = await shop.face.do(db.execute(t"UPDATE {table:i} SET number = {-event.number} WHERE number > {0}"))
        found.append((changed, await shop.face.do(db.fetchall(t"SELECT min(number) + {100} FROM {table:i}"))))

    found, table = [], "seen"
    setup = t"CREATE TABLE IF NOT EXISTS {table:i} (number INTEGER)"
    await shop.handle_all(3, handle, store=shop.store(setup=setup), batch=batch)
    assert found == [(0, [(100,)]), (1, [(99,)]), (1, [(98,)])]
    assert sorted(shop.model.rows()) == [-2, -1, 0]


@pytest.mark.parametrize("method", ["execute", "fetchall", "defer"])
@in_shops(["trio", "blocking"])
async def test_a_template_cannot_commit_half_an_event(shop, method):
    async def handle(event, db):
        db.defer(t"INSERT INTO seen VALUES ({event.number})")
        await shop.face.do(getattr(db, method)(statements[event.number]))

    statements = [t"COMMIT", t" {t'end':q}", t"ROLL{t'BACK':q}", t"BEGIN"]
    if shop.is_postgres:
        statements += [t"{sql.SQL('COMMIT'):q}", sql.SQL("COMMIT"), sql.SQL("END") + sql.SQL(" WORK"), b"COMMIT"]
    status = await shop.handle_all(len(statements), handle, on_error=Park("parked"))
    assert (shop.model.rows(), shop.parked()) == ([], list(range(len(statements))))
    assert status.errors == len(statements)


@in_shops(["trio"])
async def test_the_log_has_no_value_of_a_failed_template(shop, caplog):
    async def handle(event, db):
        db.defer([t"INSERT INTO missing VALUES ({EMAIL})", t"INSERT INTO missing VALUES ({EMAIL:l})"][event.number])

    caplog.set_level(logging.INFO, "trio_extreme")
    await shop.handle_all(2, handle, on_error=Park("parked"))
    assert (shop.parked(), "was deferred at" in caplog.text, EMAIL in caplog.text) == ([0, 1], True, False)


@in_shops(["trio"], ["postgres"])
async def test_deferred_templates_need_no_more_cursors_or_round_trips_than_texts(shop, monkeypatch):
    async def handle(event, db):
        db.defer(t"INSERT INTO seen VALUES ({event.number})")
        db.defer(t"INSERT INTO {Table.NOTES:i} VALUES ({t'{EMAIL:t}':q}), ({event.number:l})")
        await db.execute("INSERT INTO notes VALUES (%(note)s)", frozendict(note="frozen"))

    monkeypatch.setattr(pipeline, "send", None)
    monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.psycopg_session.PsycopgSession._try_execute", None)
    await shop.handle_all(new_events(20), handle)
    assert (shop.model.rows(), len(shop.notes())) == (list(range(20)), 60)


# --- values, names and nested templates


@in_stores()
async def test_a_value_stays_a_value_as_a_parameter_and_as_a_literal(make_store):
    async with open_scratch_db(make_store()) as db:
        for value in [*ODD_TEXTS, None, 0, -7, 2**62, b"\0'\xff"]:
            assert await db.fetchall(t"SELECT {value}, {value:s}, {value:l}") == [(value,) * 3]
            assert await value_of(db, t"SELECT {value:l}") == value
        assert await db.fetchall(t"SELECT 1-{-1:l}, 1-{-0.5:l}, {True:l}") == [(2, 1.5, True)]


@in_stores()
async def test_a_name_stays_a_name(make_store):
    async with open_scratch_db(make_store()) as db:
        for name in [*ODD_TEXTS[1:], "Select"]:
            await db.execute(t"CREATE TABLE {name:i} ({name:i} INTEGER)")
            db.defer(t"INSERT INTO {name:i} ({name:i}) VALUES ({1})")
            assert await value_of(db, t"SELECT {name:i} FROM {name:i}") == 1


@in_stores()
async def test_a_misspelled_column_is_not_taken_for_a_string(make_store):
    async with open_scratch_db(make_store(setup=NOTES)) as db:
        with pytest.raises((sqlite3.OperationalError, psycopg.errors.UndefinedColumn)):
            await db.fetchall(t"SELECT {'nose':i} FROM notes")


@in_stores()
async def test_signs_in_the_text_are_no_placeholders(make_store):
    async with open_scratch_db(make_store()) as db:
        assert await db.fetchall(t"SELECT '%s %% ? :a {{}}', 7 % 4") == [("%s %% ? :a {}", 3)]
        assert await db.fetchall(t"SELECT '%s %% ? :a {{}}', {7}%{4} -- it's 100%?") == [("%s %% ? :a {}", 3)]
        assert await db.fetchall(t"SELECT {t"'%'":q}, /* ' */ {'%':l}, {'%'}") == [("%", "%", "%")]


@in_stores()
async def test_templates_are_nested_and_joined(make_store):
    async with open_scratch_db(make_store(setup=NOTES)) as db:
        rows = sum((t", ({str(number)})" for number in range(1, 300)), t"({'0'})")
        assert await db.execute(t"INSERT INTO {Table.NOTES:i} VALUES {rows:q}") == 300
        assert await db.execute(t"INSERT INTO notes VALUES " + rows) == 300
        either = t"{t'note = {"1"}':q} OR note = {'299'}"
        query = t"SELECT DISTINCT note, {7} FROM notes WHERE {either:q} ORDER BY note {Template('DESC'):q} LIMIT {5}"
        assert await db.fetchall(query) == [("299", 7), ("1", 7)]


@in_stores()
async def test_defer_copies_the_values(make_store):
    async with open_scratch_db(make_store(setup=NOTES)) as db:
        value = bytearray(b"a")
        db.defer(t"INSERT INTO notes VALUES (length({value})), (length({value:l}))")
        value += b"b"
        assert await db.fetchall("SELECT * FROM notes") == [("1",), ("1",)]


@in_stores("postgres")
async def test_postgres_has_all_formats_and_objects_of_psycopg(make_store):
    def ask_psycopg(connection):
        return connection.execute(template).fetchall()

    composed = sql.SQL("{} % 2, {}").format(Decimal(5), sql.Literal("%s"))
    table = sql.Identifier("pg_catalog", "pg_am")
    template = (
        # libcst, which the async linter uses, cannot parse adjacent template strings.
        t"SELECT {1:t}, {2:b}, {[3]}, {Jsonb({'a': 4})}, {sql.Literal('5%'):l}, {composed:q}, "  # noqa: ISC003
        + t"jsonb_build_array('a') ? 'a' "
        + t"FROM {table:i} WHERE amname IN ({sql.SQL(', ').join([t'{"heap"}', t'{"none"}']):q})"
    )
    async with open_scratch_db(make_store()) as db:
        assert await db.fetchall(template) == await db.run(ask_psycopg) == [(1, 2, [3], {"a": 4}, "5%", 1, "%s", True)]
        await check_rejection(db, t"SELECT * FROM {table:q}", r"of type Identifier: write \{table:i\}")
        await check_rejection(db, t"SELECT {sql.Placeholder():q}", "put the value itself")
        await check_rejection(db, t"COPY {table:i} TO STDOUT", "cannot run as a plain statement")


@in_stores("postgres")
async def test_values_get_the_adapters_of_the_connection(make_store):
    class Shouting(Dumper):
        def dump(self, value):
            return value.upper().encode()

    async with open_scratch_db(make_store()) as db:
        await db.fetchall(t"SELECT {'a':l}")
        await db.run(lambda connection: connection.adapters.register_dumper(Table, Shouting))
        assert await db.fetchall(t"SELECT {Table.NOTES:l}, {Table.NOTES:t}") == [("NOTES", "NOTES")]


# --- mistakes


@in_stores()
async def test_a_mistake_is_rejected_with_its_remedy_and_without_its_value(make_store):
    inner, number, cut = t"{EMAIL}", 1, f"{EMAIL}\0"
    async with open_scratch_db(make_store(setup=NOTES)) as db:
        for template, complaint in [
            (t"SELECT {EMAIL!r}", r"^sql: \{EMAIL!r\} has a conversion.*write \{repr\(EMAIL\)\}"),
            (t"SELECT {EMAIL!s:l}", r"write \{str\(EMAIL\)\}"),
            (t"SELECT {EMAIL=}", "has a conversion"),
            (t"SELECT {EMAIL:>9}", r"\{EMAIL:>9\} has a format that \w+ lacks: write \{EMAIL\}"),
            (t"SELECT {EMAIL:q}", "is of type str, which cannot be inserted as SQL"),
            (t"SELECT {inner}", r"is a template.*write \{inner:q\}"),
            (t"SELECT {inner:l}", r"write \{inner:q\}"),
            (t"SELECT {number:i}", "is of type int, and is not a name: pass a str"),
            (t"SELECT {cut:i}", "is not a name"),
            (t"SELECT {'':i}", "is not a name"),
            (t"INSERT INTO notes VALUES ('{number}')", "in quotes or in a comment"),
            (t"SELECT {number} WHERE 'a' LIKE '%{EMAIL}%'", "after \" WHERE 'a' LIKE '%\" is in quotes"),
            (t"SELECT '{inner:q}'", "in quotes"),
            (t'SELECT "{EMAIL:i}"', "in quotes"),
            (t"SELECT 1 -- {EMAIL:l}", "in a comment"),
            (t"SELECT /* {EMAIL} */ {number}", "in a comment"),
        ]:
            await check_rejection(db, template, complaint)
        await check_rejection(db, t"SELECT {number}, %s", "parameters must be omitted", [EMAIL])
        await check_rejection(db, t"SELECT :a", "parameters must be omitted", {"a": EMAIL})
        with pytest.raises(InvalidArgument, match="call defer with a template for each row"):
            await db.executemany(t"INSERT INTO notes VALUES ({EMAIL})", [[]])
        assert await db.fetchall(t"SELECT * FROM notes") == []


@in_stores("sqlite")
async def test_sqlite_rejects_what_it_cannot_do(make_store):
    async with open_scratch_db(make_store()) as db:
        await check_rejection(db, t"SELECT {EMAIL:b}", r"SQLite lacks: write \{EMAIL\}")
        await check_rejection(db, t"SELECT {EMAIL:t}", r"SQLite lacks: write \{EMAIL\}")
        await check_rejection(db, t"SELECT {EMAIL + '\0':l}", "has a NUL character")
        await check_rejection(db, t"SELECT {sql.Identifier('a'):i}", "is not a name: pass a str")
        with pytest.raises(sqlite3.ProgrammingError, match="number of bindings"):
            await db.fetchall(t"SELECT ?, {1}")


@in_stores("postgres")
async def test_only_names_and_literals_can_be_in_the_body_of_a_function(make_store):
    async with open_scratch_db(make_store(setup=NOTES)) as db:
        await db.execute(t"DO $$ BEGIN INSERT INTO {Table.NOTES:i} VALUES ({"it's":l}); END $$")
        assert await value_of(db, t"SELECT note FROM notes") == "it's"
        await check_rejection(db, t"DO $$ BEGIN PERFORM {EMAIL}; END $$", "give it the format :l")
        await check_rejection(db, t"DO $a$ BEGIN PERFORM {'$a$':l}; END $a$", "could end the dollar quotes")


@pytest.mark.parametrize("count", [1, 2, 20])
@in_stores()
async def test_the_error_of_a_deferred_template_has_none_of_its_values(make_store, count):
    with pytest.raises(MISSING_TABLE) as raised:  # noqa: PT012 - the block raises
        async with open_scratch_db(make_store()) as db:
            for _ in range(count):
                db.defer(t"INSERT INTO missing VALUES ({EMAIL}, {t'{EMAIL}':q})")
    shown = "".join(traceback.format_exception(raised.value))
    assert "has failed: INSERT INTO missing VALUES (" in shown
    assert EMAIL not in shown


@in_stores()
async def test_the_note_of_a_deferred_template_has_none_of_its_literals(make_store):
    with pytest.raises(MISSING_TABLE) as raised:
        async with open_scratch_db(make_store()) as db:
            db.defer(t"INSERT INTO missing VALUES ({EMAIL:l})")
    assert raised.value.__notes__ == ["this deferred statement has failed: INSERT INTO missing VALUES (…)"]


@in_stores()
async def test_a_template_is_refused_after_the_transaction(make_store):
    async with open_scratch_db(make_store()) as db:
        pass
    with pytest.raises(RuntimeError, match="transaction is over"):
        await db.execute(t"SELECT {1}")


# --- setup


@in_stores()
async def test_setup_has_names_and_literals_and_its_store_can_be_pickled(make_store):
    table, default = "100% Notes", "it's 100%; ?"
    create = t"CREATE TABLE IF NOT EXISTS {table:i} (id INTEGER PRIMARY KEY, note TEXT DEFAULT {default:l})"
    store = make_store(setup=t"{create:q}; INSERT INTO {table:i} (id) VALUES ({1:l}) ON CONFLICT DO NOTHING")
    data = pickle.dumps(store)
    assert b"template" not in data.lower()
    async with open_scratch_db(pickle.loads(data)) as db:  # noqa: S301 - our own bytes
        assert await db.fetchall(t"SELECT * FROM {table:i}") == [(1, default)]


@in_stores()
async def test_a_mistake_in_setup_is_rejected_when_the_store_is_created(make_store):
    with pytest.raises(InvalidArgument, match=r"^setup: \{EMAIL\} is a parameter.*\{EMAIL:l\} for a literal"):
        make_store(setup=t"INSERT INTO notes VALUES ({EMAIL})")
    with pytest.raises(InvalidArgument, match=r"^setup: the field after .* is in quotes"):
        make_store(setup=t"INSERT INTO notes VALUES ('{EMAIL:l}')")


@in_shops(["trio"], ["postgres"])
async def test_a_version_creates_the_tables_of_a_template(shop):
    async def handle(event, db):
        db.defer(t"INSERT INTO {Table.NOTES:i} VALUES ({EMAIL})")

    version = ReadModelVersion("mail", "1")
    setup = t"CREATE TABLE IF NOT EXISTS {version.schema:i}.{Table.NOTES:i} (note TEXT)"
    await shop.handle_all(1, handle, store=shop.store(version=version, setup=setup))
    with psycopg.connect(shop.model.dsn) as db:
        assert db.execute(t"SELECT * FROM {version.schema:i}.notes").fetchall() == [(EMAIL,)]
        db.execute(t"DROP SCHEMA {version.schema:i} CASCADE")
