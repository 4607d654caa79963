"""A test in `open_scratch_db` ends its transaction. Nothing before or after that may change a real table."""

from contextlib import nullcontext, suppress

import psycopg
import pytest

from tests.support.bridge_apis import in_face
from tests.support.pool_sessions import REFUSAL, sessions
from tests.support.postgres import dsn, pgbouncer, postgres, query
from tests.support.scratch_databases import CATALOG, COPIES, SETUP, clerk, face, scratch
from trio_extreme import CheckpointError, InvalidArgument, PostgresCheckpoints
from trio_extreme.testing.blocking import open_scratch_db

__all__ = ["clerk", "dsn", "face", "pgbouncer", "postgres"]

pytestmark = pytest.mark.postgres

MIGRATION = "-- 001.sql\nBEGIN; DROP TABLE IF EXISTS board; CREATE TABLE board (copy text); COMMIT;"


@pytest.fixture(autouse=True)
def real_tables(dsn):
    """Create two tables, and check after the test that the database is unchanged."""
    query(dsn, "CREATE TABLE board AS SELECT 'real' AS copy; CREATE SCHEMA app; CREATE TABLE app.board AS TABLE board")
    before = query(dsn, CATALOG)
    yield
    assert query(dsn, "TABLE board UNION ALL TABLE app.board") == [("real",), ("real",)]
    assert query(dsn, CATALOG) == before


def raises_ended():
    return pytest.raises(CheckpointError, match=r"ended its transaction.*remove BEGIN, COMMIT")


@pytest.mark.parametrize("way", ["execute", "defer", "run"])
@in_face
async def test_a_migration_with_commit_drops_no_real_table(face, dsn, way):
    with raises_ended():
        async with scratch(face, PostgresCheckpoints(dsn, schema="app")) as db:
            if way == "defer":
                db.defer(MIGRATION)
            else:
                await face.do(db.run(psycopg.Connection.execute, MIGRATION) if way == "run" else db.execute(MIGRATION))


def test_the_migration_works_without_begin_and_commit(dsn):
    with open_scratch_db(PostgresCheckpoints(dsn, schema="app")) as db:
        db.execute(MIGRATION.replace("BEGIN;", "").replace("COMMIT;", ""))
        assert db.fetchall(COPIES) == []


@pytest.mark.parametrize(
    "ending",
    [
        "END; BEGIN",
        "COMMIT AND CHAIN",
        "SAVEPOINT one; COMMIT",
        "SET CONSTRAINTS ALL IMMEDIATE; CLOSE ALL; RESET ALL; COMMIT",
        "ROLLBACK",
        "ROLLBACK; DELETE FROM app.board",
        "ROLLBACK AND CHAIN; DROP TABLE IF EXISTS board; COMMIT",
    ],
)
def test_no_statement_runs_after_the_end(dsn, ending):
    with raises_ended(), open_scratch_db(PostgresCheckpoints(dsn, setup=SETUP)) as db:
        for sql in (f"DROP TABLE app.board; {ending}", "RESET ALL", "DELETE FROM board"):
            with raises_ended():
                db.execute(sql)


@pytest.mark.parametrize(
    "sql", ["DELETE FROM board", "DELETE FROM app.board", "BEGIN; DROP TABLE app.board; END", COPIES]
)
def test_the_drivers_connection_reaches_no_real_table_after_the_commit(dsn, sql):
    def load_and_clean_up(connection):
        with suppress(psycopg.Error):
            connection.execute(MIGRATION)
        with suppress(psycopg.Error):
            succeeded.append(connection.execute(sql))
        connection.execute("ROLLBACK")

    succeeded = []
    with raises_ended(), open_scratch_db(PostgresCheckpoints(dsn, setup=SETUP)) as db:
        db.run(load_and_clean_up)
    assert succeeded == []


def test_the_commit_is_reported_if_a_function_replaces_its_error(dsn):
    def migrate(connection):
        with suppress(psycopg.Error):
            connection.execute(MIGRATION)
        raise RuntimeError

    with raises_ended(), open_scratch_db(PostgresCheckpoints(dsn)) as db:
        db.run(migrate)


def test_setup_reaches_no_real_table_after_a_rollback(dsn):
    store = PostgresCheckpoints(dsn, setup="ROLLBACK; DROP TABLE board")
    with pytest.raises(InvalidArgument, match="setup must not end"), open_scratch_db(store):
        pass


@pytest.mark.parametrize("schema", [None, "app"])
def test_copy_freeze_works(dsn, schema):
    def load(connection):
        with connection.cursor().copy("COPY board FROM STDIN (FREEZE)") as copy:
            copy.write_row(["a"])

    with open_scratch_db(PostgresCheckpoints(dsn, setup=SETUP, schema=schema)) as db:
        db.run(load)
        assert db.fetchall(COPIES) == [("a",)]


def test_a_role_without_temporary_tables_cannot_commit_either(dsn, clerk):
    ((name,),) = query(dsn, "SELECT quote_ident(current_database())")
    query(dsn, f"GRANT CREATE ON DATABASE {name} TO clerk; GRANT ALL ON board TO clerk")
    query(dsn, f"GRANT USAGE ON SCHEMA public TO clerk; REVOKE TEMPORARY ON DATABASE {name} FROM PUBLIC")
    try:
        with raises_ended(), open_scratch_db(PostgresCheckpoints(clerk)) as db:
            db.execute("DELETE FROM board; COMMIT")
    finally:
        query(dsn, f"GRANT TEMPORARY ON DATABASE {name} TO PUBLIC")


def test_a_read_only_login_stays_read_only(dsn):
    store = PostgresCheckpoints(psycopg.conninfo.make_conninfo(dsn, options="-c default_transaction_read_only=on"))
    with pytest.raises(CheckpointError, match="read-only"), open_scratch_db(store):
        pass


@pytest.mark.parametrize("mode", ["session", "transaction"])
@pytest.mark.parametrize("size", [1, 3])
def test_no_setting_stays_in_the_sessions_of_a_pool(pgbouncer, mode, size):
    pooled = pgbouncer(mode, default_pool_size=size)
    outcome = nullcontext() if mode == "session" else pytest.raises(CheckpointError, match=REFUSAL)
    with outcome, open_scratch_db(PostgresCheckpoints(pooled, setup=SETUP)) as db:
        assert db.fetchall(COPIES) == []
    with sessions(pooled, size) as left:
        assert left == []
