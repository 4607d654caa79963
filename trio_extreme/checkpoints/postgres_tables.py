"""Finds or creates the table of checkpoints, and runs `setup`.

The table is chosen once for each connection, and then always named with its schema. It is the one in `schema`, or else
the first on the search path; if there is none, it is created where `setup` creates its tables.
"""

from __future__ import annotations

import re
from contextlib import suppress
from hashlib import sha256
from typing import Any, NamedTuple

import psycopg
from psycopg.rows import tuple_row
from psycopg.sql import SQL, Identifier

from trio_extreme.checkpoints.postgres_errors import first_line
from trio_extreme.checkpoints.sql import COLUMNS, TABLE_NAME
from trio_extreme.errors import CheckpointError, InvalidArgument

_FIND = """
    SELECT pg_class.oid, nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE pg_class.oid = to_regclass(%s)
"""
_PUT_ON_PATH = """
    SELECT set_config('search_path', concat_ws(', ', quote_ident(%(schema)s), nullif(path, '')), false)
    FROM current_setting('search_path') AS path WHERE %(schema)s <> ALL (current_schemas(false)::text[])
"""
_PATH_ENTRY = re.compile(r'"((?:[^"]|"")*)"|([^,\s]+)')


class Table(NamedTuple):
    """The table of one checkpoint."""

    schema: str
    #: The number of the advisory lock for the checkpoint's name.
    lock: int
    #: The schema in which `setup` creates tables, if there is one.
    current_schema: str | None


def lock_key(text: str) -> int:
    """Return the number of an advisory lock. Replicas of different releases must compute the same."""
    return int.from_bytes(sha256(f"trio_extreme {text}".encode()).digest()[:8], "big", signed=True)


def table_in(schema: str) -> Identifier:
    return Identifier(schema, TABLE_NAME)


def prepare_tables(driver: psycopg.Connection[Any], name: str, schema: str | None, setup: str) -> Table:
    """Create what is missing and run `setup`, in one transaction. It blocks."""
    with driver.cursor(row_factory=tuple_row) as cursor:
        with driver.transaction():
            # `IF NOT EXISTS` fails if another session creates the same at that moment.
            cursor.execute("SELECT pg_advisory_xact_lock(%s)", [lock_key("setup")])
            if schema is not None:
                _create_schema(cursor, schema)
                cursor.execute(_PUT_ON_PATH, {"schema": schema})
            # `IF NOT EXISTS` also needs the right to create, even if there is nothing to do.
            oid, chosen = _find(cursor, schema) or _create_table(cursor, schema or _choose_schema(cursor, setup))
            try:
                _run_setup(cursor, setup)
            except psycopg.ProgrammingError as error:
                raise _wrong_setup(error) from error
            current = _current_schema(cursor)
        if schema is None and (other := _find(cursor, None)) and other[1] != chosen and _has(cursor, other[1], name):
            # Earlier releases stored the checkpoint along the search path that `setup` had left in the session.
            chosen = other[1]
    # Each schema has its own table, and so its own locks.
    return Table(chosen, lock_key(f"{oid} {name}"), current)


def _choose_schema(cursor: psycopg.Cursor[Any], setup: str) -> str:
    """Return the schema for a new table of checkpoints: the first one on the search path, which `setup` may create."""
    ((path,),) = cursor.execute("SHOW search_path")
    entries = (quoted.replace('""', '"') or plain.lower() for quoted, plain in _PATH_ENTRY.findall(path))
    first = next((entry for entry in entries if entry not in ("", "$user")), None)
    if first is not None and not _schema_exists(cursor, first):
        # This is an extra run of `setup`: the usual one comes after the table is created, because it may refer to it.
        try:
            with cursor.connection.transaction():
                _run_setup(cursor, setup)
                cursor.execute("SELECT set_config('search_path', %s, false)", [path])
        except psycopg.errors.UndefinedTable:
            if _current_schema(cursor) is None:
                _create_schema(cursor, first)
        except psycopg.ProgrammingError as error:
            if _current_schema(cursor) is None:
                raise _wrong_setup(error) from error
    if (current := _current_schema(cursor)) is None:
        raise CheckpointError(
            f"no schema of the search path ({path}) exists and may be used by this role: create one in setup, or pass "
            "schema="
        )
    return current


def _run_setup(cursor: psycopg.Cursor[Any], setup: str) -> None:
    # psycopg wants a literal, against injection. This is the program's own SQL.
    cursor.execute(setup, prepare=False)  # pyright: ignore[reportCallIssue, reportArgumentType]


def _wrong_setup(error: Exception) -> InvalidArgument:
    return InvalidArgument(f"setup: {first_line(error)}")


def _find(cursor: psycopg.Cursor[Any], schema: str | None) -> tuple[int, str] | None:
    """Return the number and the schema of the table of checkpoints: that in this schema, or the first on the path."""
    return cursor.execute(_FIND, [TABLE_NAME if schema is None else table_in(schema).as_string(cursor)]).fetchone()


def _has(cursor: psycopg.Cursor[Any], schema: str, name: str) -> bool:
    with suppress(psycopg.errors.InsufficientPrivilege):
        return cursor.execute(SQL("SELECT FROM {} WHERE name = {}").format(table_in(schema), name)).rowcount > 0
    return False


def _create_table(cursor: psycopg.Cursor[Any], schema: str) -> tuple[int, str]:
    cursor.execute(SQL("CREATE TABLE IF NOT EXISTS {} {}").format(table_in(schema), SQL(COLUMNS)))
    found = _find(cursor, schema)
    assert found is not None
    return found


def _create_schema(cursor: psycopg.Cursor[Any], schema: str) -> None:
    if not _schema_exists(cursor, schema):
        cursor.execute(SQL("CREATE SCHEMA {}").format(Identifier(schema)))


def _schema_exists(cursor: psycopg.Cursor[Any], schema: str) -> bool:
    return cursor.execute("SELECT FROM pg_namespace WHERE nspname = %s", [schema]).rowcount > 0


def _current_schema(cursor: psycopg.Cursor[Any]) -> str | None:
    ((schema,),) = cursor.execute("SELECT current_schema()")
    return None if schema is None else str(schema)
