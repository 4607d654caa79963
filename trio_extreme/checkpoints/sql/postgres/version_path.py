"""Sets the search path of a connection whose store has a version. All functions block.

Rule 1: without a framework, no old table is on the path. A build would write to such a table if `setup` lacked it.
Rule 2: extensions are on the path where rule 1 allows it. If PostgreSQL does not find the operators of `citext`, it
silently uses those of `text`.
"""

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.checkpoints.sql.postgres.batches import Query
from trio_extreme.checkpoints.version import ReadModelVersion

# `public` can be empty in development, and have tables in production. The user's views, sequences, functions and types
# count as tables, because `DROP … IF EXISTS` in a new version would find them.
_ADD_EXTENSIONS = """
    SELECT set_config('search_path', concat_ws(
        ', ', nullif(current_setting('search_path'), ''), string_agg(quote_ident(nspname), ', ' ORDER BY nspname)
    ), false)
    FROM pg_namespace WHERE oid IN (SELECT extnamespace FROM pg_extension) AND has_schema_privilege(oid, 'USAGE')
        AND nspname NOT IN ('public', %s) AND nspname <> ALL (current_schemas(true))
        AND oid NOT IN (SELECT relnamespace FROM pg_class WHERE relkind IN ('r', 'p', 'f'))
        AND NOT EXISTS (
            SELECT FROM pg_depend AS own
            WHERE (refclassid, refobjid) = (pg_namespace.tableoid, pg_namespace.oid)
                AND classid IN (to_regclass('pg_class'), to_regclass('pg_proc'), to_regclass('pg_type'))
                AND NOT EXISTS (
                    SELECT FROM pg_depend WHERE (classid, objid) = (own.classid, own.objid) AND deptype IN ('e', 'i')
                )
        )
"""
#: Selects the `citext` columns that handlers compare by case, each with the schema of the extension.
HIDDEN_CITEXT = """
    WITH RECURSIVE hidden AS (
        SELECT pg_type.oid AS id, nspname FROM pg_type JOIN pg_namespace ON pg_namespace.oid = typnamespace
        WHERE typname = 'citext' AND typtype = 'b' AND nspname <> ALL (current_schemas(true))
        UNION SELECT oid, nspname FROM pg_type JOIN hidden ON id IN (typbasetype, typelem)
    )
    SELECT concat(relname, '.', attname), quote_ident(nspname)
    FROM hidden JOIN pg_attribute ON atttypid = id JOIN pg_class ON pg_class.oid = attrelid
    WHERE relnamespace = to_regnamespace(%s) AND relkind IN ('r', 'p') AND NOT relispartition ORDER BY 1
"""


def set_search_path(connection: Connection, version: ReadModelVersion) -> None:
    """Set the path for `setup`. A framework keeps its usual schemas, because its statements name the version."""
    if not connection.database.has_framework:
        connection.execute("SELECT set_config('search_path', %s, false)", version.schema)
    add_extensions(connection, version)


def add_extensions(connection: Connection, version: ReadModelVersion) -> None:
    """Append each schema that has only extensions and no table, except `public`."""
    connection.execute(_ADD_EXTENSIONS, version.schema)


def adding_new_extensions(version: ReadModelVersion, path: str) -> Query:
    """Return the statement of `add_extensions` for the end of `setup`. It does nothing unless `path` is unchanged."""
    return f"{_ADD_EXTENSIONS} HAVING current_setting('search_path') = %s", version.schema, path
