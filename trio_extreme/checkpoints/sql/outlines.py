"""Reads the SQL of whatever a driver takes as a statement, for the checks that run before it is sent."""

import sys
from string.templatelib import Template


def outline_of(sql: object) -> str:
    """Return the text of a statement, with `?` for each value and name that is kept apart from that text.

    Converting the values would take time, and can need the connection's adapters.
    """
    if isinstance(sql, str):
        return sql
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    if isinstance(sql, Template):
        return "".join(
            part if isinstance(part, str) else outline_of(part.value) if part.format_spec == "q" else "?"
            for part in sql
        )
    if (composition := sys.modules.get("psycopg.sql")) is not None:
        if isinstance(sql, composition.Composed):
            return "".join(map(outline_of, sql))  # pyright: ignore[reportArgumentType]
        if isinstance(sql, composition.SQL):
            return str(sql.as_string())  # pyright: ignore[reportAttributeAccessIssue]
    return "?"
