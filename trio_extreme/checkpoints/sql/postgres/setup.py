"""Finds the part of a store's `setup` that a further connection needs. It does no I/O.

The listener's own connection has run all of it. `CREATE INDEX IF NOT EXISTS` would wait for each open transaction on
its table, even if the index exists, and all writers would queue behind it.
"""

from __future__ import annotations

import re

from trio_extreme.checkpoints.base import DatabaseUnavailable

_TOKEN = re.compile(
    r"""
    (?P<comment>--[^\n]*|/\*.*?\*/) | [eE]'(?:[^'\\]|\\.|'')*' | '[^']*' | "[^"]*" | \$(?P<tag>\w*)\$.*?\$(?P=tag)\$
    | \w[\w$]* | .
    """,
    re.DOTALL | re.VERBOSE,
)
_PERMANENT = re.compile(
    r"""
    create\s+(unlogged\s+|unique\s+|materialized\s+|foreign\s+)?
        (table|index|schema|sequence|extension|view|statistics|collation)\s+if\s+not\s+exists\b
    | create\s+or\s+replace\s+(view|function|procedure|trigger)\b
    | alter\s+table\b | grant\b | comment\s+on\b
    """,
    re.IGNORECASE | re.VERBOSE,
)
_TEMPORARY = re.compile(r'create\s+temp(?:orary)?\s+(?:table|view)\s+(?:if\s+not\s+exists\s+)?"?(\w+)', re.IGNORECASE)
_OF_SESSION = re.compile(r"(set|prepare|load|select\s+set_config)\b", re.IGNORECASE)


class SetupBlocked(DatabaseUnavailable):
    """`setup` did not get a lock in time on a further connection."""


def needed_again(setup: str) -> str:
    """Return `setup` without the statements whose effect is permanent, or all of it if that is not plainly safe."""
    statements = _split(setup)
    if statements is None or "pg_temp" in setup.lower():
        return setup
    temporary = {found[1].lower() for each in statements if (found := _TEMPORARY.match(each))}
    needed = []
    for statement in statements:
        if _OF_SESSION.match(statement) or temporary.intersection(re.findall(r"\w+", statement.lower())):
            needed.append(statement)
        elif not _PERMANENT.match(statement):
            # It may undo a statement that would be left out, as DROP does.
            return setup
    return ";\n".join(needed)


def _split(sql: str) -> list[str] | None:
    """Return the statements without their comments, or None if a comment is nested."""
    statements = [""]
    for token in _TOKEN.finditer(sql):
        if token["comment"] and "/*" in token[0][2:]:
            return None
        if token[0] == ";":
            statements.append("")
        else:
            statements[-1] += " " if token["comment"] else token[0]
    return [each.strip() for each in statements if each.strip()]
