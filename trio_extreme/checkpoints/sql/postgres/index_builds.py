"""Keeps `setup` from breaking a concurrent index build. Sessions call it in that transaction. It blocks.

CREATE INDEX CONCURRENTLY and REINDEX CONCURRENTLY hold their table while they wait for all older transactions. If one
of those waits for the table, or for a `setup` that does, PostgreSQL cancels the build, and its index stays invalid.

Rule 1: `setup` does not run while a build holds a table that one of its statements plainly needs.
Rule 2: if `setup` only mentions that table, it may need no lock. It runs, but its lock requests stay short.
Rule 3: whatever takes the same lock counts as a build, as VACUUM does, because it would block `setup` too. Autovacuum
does not count: it gives way, but only to a request that has waited for `deadlock_timeout`.
"""

from __future__ import annotations

from typing import NamedTuple

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.sql.errors import NO_PRIVILEGE, code_of
from trio_extreme.checkpoints.sql.postgres.setup import FIRST_LOCK_LIMIT, SetupGaveWay, names_in, tables_to_lock

# A build that still waits for its lock counts, because `setup` would queue behind it. Autovacuum has no user, and that
# is all that an ordinary role can see of it.
_LOCKS = """
    SELECT pid, relation FROM pg_locks
    WHERE mode = 'ShareUpdateExclusiveLock' AND locktype = 'relation' AND pid <> pg_backend_pid()
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND pid NOT IN (SELECT pid FROM pg_stat_activity WHERE usesysid IS NULL)
"""
_BUILDS = f"""
    SELECT pid, nspname, relname, to_regclass(quote_ident(relname)) = pg_class.oid
    FROM ({_LOCKS}) AS held JOIN pg_class ON pg_class.oid = {{table}}
    JOIN pg_namespace ON pg_namespace.oid = relnamespace
"""  # noqa: S608 - constants
_OF_TABLES = _BUILDS.format(table="relation")
_OF_PARENTS = _BUILDS.format(table="pg_partition_root(relation)")


class _Build(NamedTuple):
    pid: int
    schema: str
    table: str
    #: Whether the table's name alone finds it on the search path.
    is_visible: bool


def give_way_to_builds(connection: Connection, setup: str) -> bool:
    """Raise `SetupGaveWay` if rule 1 applies. Return whether rule 2 does."""
    builds = _list_builds(connection) if setup else []
    if not builds:
        return False
    needed = tables_to_lock(setup)
    for build in builds:
        if (build.schema, build.table) in needed or (build.is_visible and (build.table,) in needed):
            raise SetupGaveWay(setup, f"session {build.pid} on the table {build.schema}.{build.table}")
    return not names_in(setup).isdisjoint(build.table.lower() for build in builds)


def shorten(limit: float) -> float:
    """Return the limit for a lock request under rule 2.

    A build also waits for the sessions that queue for the lock of `setup`. So the first attempts of dozens of listeners
    together have to stay below `deadlock_timeout`, which is a second by default.
    """
    return min(limit / 10, FIRST_LOCK_LIMIT)


def _list_builds(connection: Connection) -> list[_Build]:
    """Return the builds that this role may see. A call such as `reached` needs no permission in the catalog."""
    rows = []
    connection.execute("SAVEPOINT before_builds")
    try:
        rows += connection.fetch(_OF_TABLES)
        if rows:
            # The index of a partitioned table is built on each partition.
            rows += connection.fetch(_OF_PARENTS)
    except connection.errors as error:
        if code_of(error) != NO_PRIVILEGE:
            raise
        connection.execute("ROLLBACK TO before_builds")
    connection.execute("RELEASE before_builds")
    return [_Build(*row) for row in rows]
