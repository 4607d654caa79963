"""Keeps `setup` from breaking a concurrent index build. Sessions call it in that transaction. It blocks.

CREATE INDEX CONCURRENTLY and REINDEX CONCURRENTLY hold their table while they wait for all older transactions. If one
of those waits for the table, or for a `setup` that does, PostgreSQL cancels the build, and its index stays invalid.

Rule 1: while a build holds a table that `setup` names, `setup` waits for no lock. It may need none.
Rule 2: whatever takes the same lock counts as a build, except VACUUM and ANALYZE. They wait for no transaction, and
autovacuum gives way only to a request that has waited for `deadlock_timeout`.
Rule 3: a build checks for a deadlock once in each wait, after `deadlock_timeout`. Even a short request can meet that
check, so `setup` runs only if the build does not wait, or has that check behind it.
"""

from typing import NamedTuple

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.sql.postgres.batches import fetch_if_allowed
from trio_extreme.checkpoints.sql.postgres.setup_retries import SetupGaveWay
from trio_extreme.checkpoints.sql.tokens import names_in

LIMIT = 0.001
"""Seconds for which a lock request lasts under rule 1. It is the lowest `lock_timeout`."""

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

    def describe(self) -> str:
        return f"session {self.pid} on the table {self.schema}.{self.table}"


def give_way_to_builds(connection: Connection, setup: str) -> str | None:
    """Describe a build to which rule 1 applies, if there is one. Raises `SetupGaveWay` under rule 3."""
    builds = _list_builds(connection)
    names = names_in(setup)
    # Versions and tenants have tables of the same name in other schemas.
    reachable = [build for build in builds if build.is_visible or names & {build.schema.lower(), "search_path"}]
    mentioned = {build.pid: build for build in reachable if build.table.lower() in names}
    if not mentioned:
        return None
    for (pid,) in fetch_if_allowed(connection, (_BEFORE_DEADLOCK_CHECK,))[0]:
        if pid in mentioned:
            raise SetupGaveWay(setup, mentioned[pid].describe())
    return mentioned[min(mentioned)].describe()


def _list_builds(connection: Connection) -> list[_Build]:
    (rows,) = fetch_if_allowed(connection, (_OF_TABLES,))
    if not rows:
        return []
    of_parents, harmless = fetch_if_allowed(connection, (_OF_PARENTS,), (_VACUUMS,))
    return [build for build in map(_Build._make, rows + of_parents) if (build.pid,) not in harmless]
