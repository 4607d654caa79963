"""Rejects `COPY … FROM STDIN` and `COPY … TO STDOUT` as plain statements. `check_statement` calls this before sending.

After such a statement, the connection waits for a transfer that never happens, which would look like an outage.
A COPY with a file or a program of the server is an ordinary statement, and must pass.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from trio_extreme.errors import InvalidArgument

_CLIENT = re.compile(r"\bstd(in|out)\b", re.IGNORECASE)
# After a line break, another literal continues the string, with the same escapes.
_ESCAPED_STRING = r"[eE]'(?:[^'\\]|\\.|''|'[ \t\r]*\n\s*')*'"
_TOKEN = re.compile(
    rf"""--[^\n]* | /\* | {_ESCAPED_STRING} | '[^']*' | "[^"]*" | \$(\w*)\$.*?\$\1\$ | \w[\w$]* | \S""",
    re.DOTALL | re.VERBOSE,
)
_COMMENT_EDGE = re.compile(r"/\*|\*/")


def reject_client_copy(sql: object) -> None:
    """Raise `InvalidArgument` if any statement of `sql` copies rows from or to the client."""
    text = _text_of(sql)
    if not _CLIENT.search(text):
        return
    command = ""
    previous = ";"
    for token in _outer_tokens(text):
        if previous == ";":
            command = token
        if command == "COPY" and previous in ("FROM", "TO") and token in ("STDIN", "STDOUT"):
            raise InvalidArgument(
                f"sql: COPY … {previous} {token} cannot run as a plain statement; pass db.run a function that uses "
                "connection.cursor().copy(sql), or with SQLAlchemy or Django use the driver's own method for COPY"
            )
        previous = token


def _text_of(sql: Any) -> str:
    if isinstance(sql, str):
        return sql
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    # Composing a statement of psycopg converts its literals. That takes time, and can need the connection's adapters.
    with suppress(Exception):
        if "std" in repr(sql).lower():
            return str(sql.as_string())
    return ""


def _outer_tokens(text: str) -> Iterator[str]:
    """Yield the tokens outside comments and parentheses, in upper case."""
    position = 0
    depth = 0
    while found := _TOKEN.search(text, position):
        token = found[0]
        position = found.end()
        if token == "/*":  # noqa: S105 - not a password
            position = _end_of_comment(text, position)
        elif token in ("(", ")"):
            depth += 1 if token == "(" else -1  # noqa: S105 - not a password
        elif depth == 0 and not token.startswith("--"):
            yield token.upper()


def _end_of_comment(text: str, start: int) -> int:
    depth = 1
    for edge in _COMMENT_EDGE.finditer(text, start):
        depth += 1 if edge[0] == "/*" else -1
        if depth == 0:
            return edge.end()
    return len(text)
