"""Keeps the record of `setup_runs.py` in PostgreSQL, and looks up what it is compared with. All functions block.

The record is a comment on the column `name` of the table of checkpoints. It is therefore dumped, restored and dropped
with that table, whereas a table of its own would outlast `pg_restore --clean` of an older dump, or make it fail.
"""

from collections.abc import Collection

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.drivers.checkpoint_facts import Table
from trio_extreme.checkpoints.sql.errors import NO_LOCK, NO_PRIVILEGE, classify, code_of
from trio_extreme.checkpoints.sql.postgres import tables
from trio_extreme.checkpoints.sql.setup_runs import SetupRuns
from trio_extreme.checkpoints.sql.tokens import names_in

_COMMENT = """
    SELECT coalesce(col_description(attrelid, attnum), '') FROM pg_attribute
    WHERE attrelid = CAST(%s AS bigint) AND attname = 'name'
"""
# Only the table's owner may write a comment. After SET ROLE in `configure`, that is the role that has logged in.
_OWNER = """
    SELECT current_setting('role'), CAST(pg_get_userbyid(relowner) AS text), quote_literal(CAST(%s AS text))
    FROM pg_class WHERE oid = CAST(%s AS bigint) AND pg_has_role(session_user, relowner, 'MEMBER')
        AND current_setting('transaction_read_only') = 'off'
"""
_SET_ROLE = "SELECT set_config('role', %s, true)"

# Versions and tenants have tables of the same name in other schemas.
_OBJECTS = """
    WITH given AS (SELECT string_to_array(%s, '"') AS names)
    SELECT concat(quote_ident(nspname), '.', quote_ident(relname)),
        relkind IN ('r', 'p') AND has_schema_privilege(relnamespace, 'USAGE')
        AND has_any_column_privilege(pg_class.oid, 'SELECT') AND NOT row_security_active(pg_class.oid)
    FROM given, pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE lower(relname) = ANY (names) AND (lower(nspname) = ANY (names) OR nspname = ANY (current_schemas(false)))
        AND NOT starts_with(relname, 'trio_extreme_') AND NOT starts_with(nspname, 'pg_')
        AND nspname <> 'information_schema'
"""
# `setup` may hold locks meanwhile, so the search for rows must be short.
_BE_SHORT = "SELECT set_config('lock_timeout', '1', true), set_config('statement_timeout', '1000', true)"
_TIMED_OUT = "57014"


def load(connection: Connection, table: Table) -> SetupRuns | None:
    """Return the record, or None if this role may not read comments."""
    rows = tables.fetch_if_allowed(connection, _COMMENT, table.id)
    return SetupRuns(rows[0][0]) if rows else None


def store(connection: Connection, table: Table, runs: SetupRuns) -> None:
    """Store the record in the open transaction, unless this role may not."""
    for role, owner, literal in connection.fetch(_OWNER, str(runs), table.id):
        connection.execute("SAVEPOINT before_record")
        try:
            connection.execute(_SET_ROLE, owner)
            connection.execute(
                f"COMMENT ON COLUMN {tables.table_in(table.schema)}.name IS {literal.replace('%', '%%')}"
            )
            connection.execute(_SET_ROLE, role)
        except connection.errors as error:
            # An event trigger may forbid the statement, whichever privileges the role has.
            if classify(error, "postgresql").is_transient:
                raise
            connection.execute("ROLLBACK TO before_record")


def list_objects(connection: Connection, setup: str) -> dict[str, bool]:
    """Return the tables, indexes and views that `setup` names, each with whether it is a table that can be read."""
    return dict(connection.fetch(_OBJECTS, '"'.join(names_in(setup))))


def look_for_rows(connection: Connection, names: Collection[str]) -> dict[str, bool]:
    """Return whether each of these tables has a row. The result is empty if that cannot be found out at once."""
    if not names:
        return {}
    tests = [f"(SELECT {index} FROM {name} LIMIT 1)" for index, name in enumerate(names)]  # noqa: S608 - quoted names
    connection.execute("SAVEPOINT before_rows")
    try:
        connection.execute(_BE_SHORT)
        filled = connection.fetch(" UNION ALL ".join(tests).replace("%", "%%"))
        found = {name: (index,) in filled for index, name in enumerate(names)}
    except connection.errors as error:
        if code_of(error) not in (NO_LOCK, NO_PRIVILEGE, _TIMED_OUT):
            raise
        found = {}
    connection.execute("ROLLBACK TO before_rows")
    return found
