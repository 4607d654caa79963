"""Keeps the record of `setup_runs.py` in PostgreSQL, and looks up what it is compared with. All functions block.

The record is a comment on the column `name` of the table of checkpoints. It is therefore dumped, restored and dropped
with that table, whereas a table of its own would outlast `pg_restore --clean` of an older dump, or make it fail.
"""

from collections.abc import Collection
from typing import NamedTuple

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.drivers.checkpoint_facts import Table
from trio_extreme.checkpoints.sql.errors import NO_LOCK, NO_PRIVILEGE, classify, code_of
from trio_extreme.checkpoints.sql.postgres import tables
from trio_extreme.checkpoints.sql.postgres.batches import UNDO, attempt, fetch_if_allowed
from trio_extreme.checkpoints.sql.setup_runs import SetupRuns, checksum_of
from trio_extreme.checkpoints.sql.tokens import names_in

_COMMENT = """
    SELECT coalesce(col_description(attrelid, attnum), '') FROM pg_attribute
    WHERE attrelid = CAST(%s AS bigint) AND attname = 'name'
"""
# Only the table's owner may write a comment. After SET ROLE in `configure`, that is the role that has logged in.
_OWNER = """
    SELECT current_setting('role'), CAST(pg_get_userbyid(relowner) AS text)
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
_OBSTACLES = (NO_LOCK, NO_PRIVILEGE, _TIMED_OUT)


class Survey(NamedTuple):
    """The record, and the present state of what a `setup` depends on."""

    #: None if this role may not read comments.
    runs: SetupRuns | None
    checksum: str
    #: The tables, indexes and views that `setup` names, each with whether it is a table that can be read.
    objects: dict[str, bool]
    #: The session's role, and the role that writes the record. None if this login may not write it.
    roles: tuple[str, str] | None


def survey(connection: Connection, table: Table, setup: str) -> Survey:
    """Load the record, and look up the rest in the same round trip."""
    comment, roles, ((schema,),), objects = fetch_if_allowed(
        connection,
        (_COMMENT, table.id),
        (_OWNER, table.id),
        then=[tables.CURRENT_SCHEMA, (_OBJECTS, '"'.join(names_in(setup)))],
    )
    runs = SetupRuns(comment[0][0]) if comment else None
    return Survey(runs, checksum_of(setup, schema or ""), dict(objects), roles[0] if roles else None)


def store(connection: Connection, table: Table, runs: SetupRuns, roles: tuple[str, str]) -> None:
    """Store the record in the open transaction, unless the server rejects that. `roles` is from a survey."""
    role, owner = roles
    # COMMENT takes no parameter, but psycopg quotes those of a batch itself.
    comment = f"COMMENT ON COLUMN {tables.table_in(table.schema)}.name IS %s", str(runs)
    attempt(connection, _is_rejection, (_SET_ROLE, owner), comment, (_SET_ROLE, role))


def _is_rejection(error: Exception) -> bool:
    # An event trigger may forbid the statement, whichever privileges the role has.
    return not classify(error, "postgresql").is_transient


def look_for_rows(connection: Connection, names: Collection[str]) -> dict[str, bool]:
    """Return whether each of these tables has a row. The result is empty if that cannot be found out at once."""
    if not names:
        return {}
    tests = [f"(SELECT {index} FROM {name} LIMIT 1)" for index, name in enumerate(names)]  # noqa: S608 - quoted names
    query = " UNION ALL ".join(tests).replace("%", "%%")
    results = attempt(connection, lambda error: code_of(error) in _OBSTACLES, (_BE_SHORT,), (query,), UNDO)
    return {} if results is None else {name: (index,) in results[1] for index, name in enumerate(names)}
