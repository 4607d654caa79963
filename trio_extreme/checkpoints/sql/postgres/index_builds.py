"""Keeps `setup` from breaking a concurrent index build. Sessions call it in that transaction. It blocks.

CREATE INDEX CONCURRENTLY and REINDEX CONCURRENTLY hold their table while they wait for all older transactions. If one
of those waits for the table, or for a `setup` that does, PostgreSQL cancels the build, and its index stays invalid.

Rule 1: `setup` does not run while a build holds a table that one of its statements plainly needs.
Rule 2: if `setup` only mentions that table, it may need no lock. It runs, but its lock requests stay short.
Rule 3: whatever takes the same lock counts as a build, except VACUUM and ANALYZE. They wait for no transaction, and
autovacuum gives way only to a request that has waited for `deadlock_timeout`.
Rule 4: a build checks for a deadlock once in each wait, after `deadlock_timeout`. Even a short request can meet that
check, so rule 2 lets `setup` run only if the build does not wait, or has that check behind it.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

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
_VACUUMS = "SELECT pid FROM pg_stat_progress_vacuum UNION ALL SELECT pid FROM pg_stat_progress_analyze"
# On a busy host, the check can be late. `waitstart` is NULL for a moment after a wait has begun.
_BEFORE_DEADLOCK_CHECK = """
    SELECT pid FROM pg_locks WHERE NOT granted
        AND coalesce(clock_timestamp() - waitstart < 2 * CAST(current_setting('deadlock_timeout') AS interval), true)
"""


class _Build(NamedTuple):
    pid: int
    schema: str
    table: str
    #: Whether the table's name alone finds it on the search path.
    is_visible: bool
    #: True if it holds only a partition of this table.
    is_on_partition: bool = False

    def describe(self) -> str:
        return f"session {self.pid} on the table {self.schema}.{self.table}"


def give_way_to_builds(connection: Connection, setup: str) -> bool:
    """Raise `SetupGaveWay` if rule 1 or 4 applies. Return whether rule 2 does."""
    builds = _list_builds(connection) if setup else []
    if not builds:
        return False
    for build in builds:
        needed = tables_to_lock(setup, with_partitions=build.is_on_partition)
        if (build.schema, build.table) in needed or (build.is_visible and (build.table,) in needed):
            raise SetupGaveWay(setup, build.describe())
    names = names_in(setup)
    # Versions and tenants have tables of the same name in other schemas.
    reachable = [build for build in builds if build.is_visible or names & {build.schema.lower(), "search_path"}]
    mentioned = {build.pid: build for build in reachable if build.table.lower() in names}
    if not mentioned:
        return False
    for (pid,) in _fetch_if_allowed(connection, _BEFORE_DEADLOCK_CHECK):
        if pid in mentioned:
            raise SetupGaveWay(setup, mentioned[pid].describe())
    return True


def shorten(limit: float) -> float:
    """Return the limit for a lock request under rule 2.

    A build may begin to wait at any moment, so a request must end well within `deadlock_timeout`. Dozens of listeners
    make their first attempts one after another, and each of those holds up the table's writers.
    """
    return min(limit / 10, FIRST_LOCK_LIMIT)


def _list_builds(connection: Connection) -> list[_Build]:
    builds = [_Build(*row) for row in _fetch_if_allowed(connection, _OF_TABLES)]
    if not builds:
        return []
    builds += [_Build(*row)._replace(is_on_partition=True) for row in _fetch_if_allowed(connection, _OF_PARENTS)]
    harmless = {pid for (pid,) in _fetch_if_allowed(connection, _VACUUMS)}
    return [build for build in builds if build.pid not in harmless]


def _fetch_if_allowed(connection: Connection, sql: str) -> Sequence[Any]:
    """Return the rows that this role may see. A call such as `reached` needs no permission in the catalog."""
    rows: Sequence[Any] = []
    connection.execute("SAVEPOINT before_builds")
    try:
        rows = connection.fetch(sql)
    except connection.errors as error:
        if code_of(error) != NO_PRIVILEGE:
            raise
        connection.execute("ROLLBACK TO before_builds")
    connection.execute("RELEASE before_builds")
    return rows
