"""Finds the tables that have rows, and those that a transaction has written to, for `first_pass.py`.

In PostgreSQL, a table is named `schema.table`, without quotes. Elsewhere its name is in lower case.
"""

import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import batched

from trio_extreme.checkpoints.sql.statements import Result

type Execute = Callable[..., Result]

OWN_PREFIX = "trio_extreme_"
"""The beginning of the names of the library's tables."""

_TABLES_AT_ONCE = 100

# A partition counts as its parent. The second column is NULL for a table that the role cannot read completely, or that
# is locked in a schema off the search path. Such a table is taken to have rows.
_POSTGRES_TABLES = f"""
    WITH locked AS MATERIALIZED (
        SELECT relation FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND NOT pg_table_is_visible(relation)
    )
    SELECT concat(nspname, '.', root.relname), CASE
        WHEN NOT is_locked AND has_table_privilege(own.oid, 'SELECT') AND NOT row_security_active(own.oid)
        THEN concat(CAST(own.relnamespace AS regnamespace), '.', quote_ident(own.relname)) END
    FROM pg_class AS own JOIN pg_class AS root ON root.oid = coalesce(pg_partition_root(own.oid), own.oid)
        JOIN pg_namespace ON pg_namespace.oid = root.relnamespace,
        LATERAL (SELECT own.oid IN (SELECT relation FROM locked) AS is_locked) AS lock
    WHERE CASE WHEN own.relkind = 'r' AND own.relpersistence <> 't' AND NOT starts_with(own.relname, '{OWN_PREFIX}')
        AND nspname NOT IN ('pg_catalog', 'information_schema') AND has_schema_privilege(own.relnamespace, 'USAGE')
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = own.tableoid AND objid = own.oid AND deptype = 'e')
        THEN CASE WHEN is_locked THEN true ELSE pg_relation_size(own.oid) > 0 END END
"""  # noqa: S608 - a constant
# A transaction holds a lock on each table that it has used, even through a trigger or a view.
_POSTGRES_LOCKS = """
    SELECT CAST(relation AS bigint) FROM pg_locks
    WHERE pid = pg_backend_pid() AND mode = %s AND locktype = 'relation'
"""
_POSTGRES_NAME = """
    SELECT concat(nspname, '.', relname)
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace, CAST(CAST(%s AS bigint) AS oid) AS id
    WHERE pg_class.oid = coalesce(pg_partition_root(id), id) AND relkind IN ('r', 'p', 'f') AND relpersistence <> 't'
        AND nspname <> 'pg_catalog'
"""
# A virtual table has no page, and keeps its data in other tables. Three of those have rows even if it is empty.
_SQLITE_TABLES = """
    SELECT name FROM sqlite_master AS own WHERE type = 'table' AND rootpage > 0 AND NOT EXISTS (
        SELECT 1 FROM sqlite_master WHERE type = 'table' AND rootpage = 0
            AND own.name IN (name || '_config', name || '_data', name || '_node')
    )
"""
_MYSQL_TABLES = """
    SELECT table_name FROM information_schema.tables WHERE table_schema = database() AND table_type = 'BASE TABLE'
"""
_NAME = r'(?:"[^"]+"|`[^`]+`|\[[^]]+\]|[\w$]+)'
_WRITE = re.compile(
    r"\b(?:insert|replace|update|delete)\s+(?:(?:or\s+\w+|ignore|low_priority|into|from)\s+)*"
    rf"(?:{_NAME}\s*\.\s*)?({_NAME})",
    re.IGNORECASE,
)
_NOT_A_WRITE = re.compile(r"'[^']*'|/\*.*?\*/|--[^\n]*|\b(?:for|key|do)\s+update\b", re.IGNORECASE | re.DOTALL)


def filled_in_postgres(execute: Execute) -> set[str]:
    tables = execute(_POSTGRES_TABLES).rows
    filled = {root for root, table in tables if table is None}
    for some in batched([row for row in tables if row[1] is not None], _TABLES_AT_ONCE, strict=False):
        queries = [
            f"SELECT {index} WHERE EXISTS (SELECT FROM ONLY {table.replace('%', '%%')})"  # noqa: S608 - it is quoted
            for index, (_, table) in enumerate(some)
        ]
        filled |= {some[index][0] for (index,) in execute(" UNION ALL ".join(queries)).rows}
    return filled


def locked_in_postgres(execute: Execute, mode: str, names: dict[int, list[str]]) -> set[str]:
    """Return the tables that the open transaction has locked. `names` caches them, by their numbers in the catalog."""
    numbers = [number for (number,) in execute(_POSTGRES_LOCKS, mode).rows]
    for number in numbers:
        if number not in names:
            names[number] = [name for (name,) in execute(_POSTGRES_NAME, number).rows]
    return {name for number in numbers for name in names[number]}


def violated_in_postgres(error: BaseException | None) -> Iterator[str]:
    """Yield the table whose constraint has caused an error. The failed transaction has released its locks."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        # psycopg has these fields in `diag`, and asyncpg in the error itself.
        fields = getattr(error, "diag", error)
        if table := getattr(fields, "table_name", None):
            yield f"{getattr(fields, 'schema_name', '')}.{table}"
        error = error.__cause__


def filled_in_sqlite(execute: Execute) -> set[str]:
    return _filled(execute, _SQLITE_TABLES)


def filled_in_mysql(execute: Execute) -> set[str]:
    return _filled(execute, _MYSQL_TABLES)


def _filled(execute: Execute, listing: str) -> set[str]:
    names = [name for (name,) in execute(listing).rows if not name.startswith((OWN_PREFIX, "sqlite_"))]
    return {name.lower() for name in names if _may_have_rows(execute, name)}


def _may_have_rows(execute: Execute, table: str) -> bool:
    try:
        return bool(execute(f"SELECT 1 FROM {quoted(table)} LIMIT 1").rows)  # noqa: S608 - it is quoted
    except Exception:  # noqa: BLE001 - the user may not read it. After an outage, the next statement fails too
        return True


def quoted(table: str) -> str:
    """Return the name of a table for a statement in SQLite or MySQL."""
    return f"`{table.replace('`', '``')}`"


@lru_cache(maxsize=500)
def written_by(sql: str) -> frozenset[str]:
    """Return the tables that a statement names as its target. This misses triggers, procedures and joins."""
    return frozenset(name.strip('"`[]').lower() for name in _WRITE.findall(_NOT_A_WRITE.sub(" ", sql)))
