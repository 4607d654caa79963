"""Tells statements that only read or change rows from those that may leave state in their session. It does no I/O.

A doubtful statement counts as one that leaves state, because that mistake only costs a login.
"""

from __future__ import annotations

import re

_OF_ROWS = re.compile(r"[\s(]*(select|insert|update|delete|merge|with|begin|savepoint|release|rollback\s+to)\b")
_OF_SESSION = re.compile(r";\s*\S|:=|\binto\s+(@|(local\s+|global\s+|pg_)?temp)|\bpg_settings\b")
_TARGET = re.compile(r"\binto\s+[\w.\"`]+")
_CALL = re.compile(r"(?<![\w$\"`])([\w$\"`]+)\s*\(")

_KEYWORDS = """
    all and any array as between by case cast conflict distinct else except exists filter from having in intersect join
    lateral like not on or over returning row select set then union using values when where
"""
_FUNCTIONS = """
    abs array_agg avg coalesce concat count date_trunc extract greatest least length lower max min now nullif
    pg_backend_pid round row_number statement_timestamp string_agg sum unnest upper varchar numeric
"""
_HARMLESS = frozenset((_KEYWORDS + _FUNCTIONS).split())
"""The words that may precede a parenthesis. Any other function could change a setting, or take a lock."""


def is_plain(sql: object) -> bool:
    """Return whether the text of a statement shows that it leaves its session as it was."""
    if not isinstance(sql, str):
        return False
    text = sql.lower()
    if not _OF_ROWS.match(text) or _OF_SESSION.search(text):
        return False
    return _HARMLESS.issuperset(_CALL.findall(_TARGET.sub(";", text)))
