"""Which table of checkpoints a `PostgresCheckpoints` uses."""

import pytest

from tests.checkpoints.real_clock import node
from tests.support.checkpoint_texts import without_id
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.postgres import PASSWORD, query
from tests.support.read_models import SETUP, PostgresModel, blocks_of
from trio_extreme import START, CheckpointError, InvalidArgument, PostgresCheckpoints

__all__ = ["node"]

needs_server = pytest.mark.postgres
REFERS = "CREATE OR REPLACE VIEW progress AS SELECT * FROM trio_extreme_checkpoints"


def with_path(dsn, path):
    return f"{dsn}?options=-csearch_path%3D{path}"


def schemas_with(dsn, table):
    return [name for (name,) in query(dsn, "SELECT schemaname FROM pg_tables WHERE tablename = %s ORDER BY 1", [table])]


def count(dsn, table):
    return query(dsn, f"SELECT count(*) FROM {table}")[0][0]  # noqa: S608 - our own name


async def follow(conn, dsn, handle=None, start=None, **options):
    """Append two events, and handle all that are left."""
    model = PostgresModel(dsn)
    listener = listen(conn, handle or model.insert, checkpoints=model.store(**options), start=start)
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(2)))
    return listener


@needs_server
@pytest.mark.parametrize("path", ["blue,public", "public"])
async def test_each_schema_has_its_own_tables_and_checkpoint(conn, dsn, caplog, path):
    await follow(conn, dsn)
    await follow(conn, with_path(dsn, path), schema="blue", setup=f"{SETUP}; {REFERS}", start=START)
    await follow(conn, dsn)
    assert (count(dsn, "blue.seen"), count(dsn, "public.seen"), caplog.text) == (4, 6, "")
    assert without_id(query(dsn, "SELECT * FROM blue.progress")) == [("people", "3@people")]


@needs_server
async def test_a_checkpoint_further_down_the_path_is_used_with_a_warning(conn, dsn, caplog):
    await follow(conn, dsn)
    query(dsn, "CREATE SCHEMA blue")
    listener = await follow(conn, with_path(dsn, "blue,public"))
    await listener.rebuild(PostgresModel(dsn).clear)
    (warning,) = caplog.messages
    assert "is in schema 'public', but new tables are created in 'blue'" in warning
    assert "Pass schema='blue'" in warning
    assert (listener.status.handled, schemas_with(dsn, "trio_extreme_checkpoints")) == (2, ["public"])

    # The other remedy of the warning leaves everything where it is.
    await follow(conn, with_path(dsn, "blue,public"), schema="public")
    assert (count(dsn, "blue.seen"), count(dsn, "public.seen"), len(caplog.messages)) == (6, 2, 1)


@needs_server
@pytest.mark.parametrize(
    ("path", "more"), [("lending", ""), ("lending,public", ""), ("lending", REFERS), ('"$user",LENDING', "")]
)
async def test_setup_can_create_its_schema(conn, dsn, caplog, path, more):
    for _ in range(2):
        await follow(conn, with_path(dsn, path), setup=f"CREATE SCHEMA IF NOT EXISTS lending; {SETUP}; {more}")
    assert (schemas_with(dsn, "trio_extreme_checkpoints"), count(dsn, "lending.seen")) == (["lending"], 4)
    assert caplog.text == ""


@needs_server
async def test_a_schema_that_nobody_creates_is_passed_over_or_reported(conn, dsn):
    with pytest.raises(CheckpointError, match=r"no schema of the search path \(typo\) exists .* pass schema="):
        await PostgresCheckpoints(with_path(dsn, "typo")).load("people")
    with pytest.raises(InvalidArgument, match="setup: syntax error"):
        await PostgresCheckpoints(with_path(dsn, "typo"), setup="CRATE SCHEMA typo").load("people")
    await follow(conn, with_path(dsn, "typo,public"), setup=f"{SETUP}; {REFERS}")
    assert schemas_with(dsn, "trio_extreme_checkpoints") == ["public"]


@needs_server
@pytest.mark.parametrize("setter", ["configure", "handler"])
async def test_a_changed_search_path_does_not_move_the_checkpoint(conn, dsn, setter):
    async def handle(event, db):
        if setter == "handler":
            await db.execute("SET search_path = other")
        await db.execute("INSERT INTO seen VALUES (%s)", [event.number])

    await PostgresCheckpoints(dsn, schema="other", setup=SETUP).load("people")
    for _ in range(2):
        listener = await follow(conn, dsn, handle, configure="SET search_path = other" if setter == "configure" else "")
    assert (count(dsn, "other.seen"), count(dsn, "other.trio_extreme_checkpoints")) == (4, 0)
    await listener.rebuild(lambda db: db.execute("DELETE FROM other.seen"))
    assert query(dsn, "SELECT * FROM public.trio_extreme_checkpoints") == [("people", "-1@people")]


@needs_server
async def test_a_checkpoint_that_a_release_stored_along_the_path_of_configure_is_found(conn, dsn):
    await follow(conn, dsn, schema="other")
    await follow(conn, dsn, configure="SET search_path = other")
    assert count(dsn, "other.seen") == 4
    await follow(conn, dsn, setup=f"{SETUP}; SET LOCAL search_path = other")
    assert count(dsn, "public.seen") == 6


@needs_server
async def test_a_schema_can_have_any_name(conn, dsn):
    listener = await follow(conn, dsn, schema='Ж "100%s" {}')
    await listener.rebuild(PostgresModel(dsn).clear)
    assert schemas_with(dsn, "seen") == schemas_with(dsn, "trio_extreme_checkpoints") == ['Ж "100%s" {}']
    query(dsn, 'DROP SCHEMA "Ж ""100%s"" {}" CASCADE')


@needs_server
async def test_a_role_that_owns_nothing_needs_the_grants_of_the_guide(conn, dsn, request):
    (grants,) = [block for block in blocks_of("postgres", "sql") if "GRANT USAGE ON SCHEMA" in block]
    query(dsn, f"CREATE USER shop PASSWORD 'x'; {grants}")
    # Roles outlast the database, and other tests create one with this name.
    request.addfinalizer(lambda: query(dsn, "DROP OWNED BY shop CASCADE; DROP ROLE shop"))

    async def handle(event, db):
        await db.execute("INSERT INTO counts VALUES ('x', 1) ON CONFLICT (type) DO UPDATE SET many = counts.many + 1")

    listener = await follow(conn, dsn.replace(f"tester:{PASSWORD}", "shop:x"), handle, schema="people", setup="")
    assert query(dsn, "SELECT many FROM people.counts") == [(2,)]
    await listener.rebuild(lambda db: db.execute("DELETE FROM counts"))


@pytest.mark.parametrize("schema", ["", "ж" * 32, "a\0b", 1])
def test_a_wrong_schema_is_refused(schema):
    with pytest.raises(InvalidArgument, match="schema must be a name of 1 to 63 bytes"):
        PostgresCheckpoints("", schema=schema)
