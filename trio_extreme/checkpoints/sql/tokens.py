"""Splits SQL into tokens as PostgreSQL does, for the checks that must not look inside strings and comments."""

import re
from collections.abc import Iterator

# After a line break, another literal continues the string, with the same escapes.
_ESCAPED_STRING = r"[eE]'(?:[^'\\]|\\.|''|'[ \t\r]*\n\s*')*'"
_TOKEN = re.compile(
    rf"""--[^\n]* | /\* | {_ESCAPED_STRING} | '[^']*' | "[^"]*" | \$(\w*)\$.*?\$\1\$ | \w[\w$]* | \s+ | .""",
    re.DOTALL | re.VERBOSE,
)
_WORD = re.compile(r"[\w$]+")
_QUOTED_NAME = re.compile(r'"([^"]+)"')
_COMMENT_EDGE = re.compile(r"/\*|\*/")


def tokenize(sql: str) -> Iterator[str]:
    """Yield the words, literals, signs and white space of SQL. A comment becomes a space."""
    position = 0
    while found := _TOKEN.match(sql, position):
        token = found[0]
        position = _end_of_comment(sql, found.end()) if token.startswith("/*") else found.end()
        yield " " if token.startswith(("--", "/*")) else token


def split_statements(sql: str) -> list[str]:
    """Return the statements without their comments. BEGIN ATOMIC has statements inside, so it ends the splitting."""
    statements = [""]
    is_splitting = True
    for token in tokenize(sql):
        is_splitting = is_splitting and token.lower() != "atomic"
        if token == ";" and is_splitting:  # noqa: S105 - not a password
            statements.append("")
        else:
            statements[-1] += token
    return [each.strip() for each in statements if each.strip()]


def names_in(sql: str) -> set[str]:
    """Return all words and quoted names in lower case, also those in literals such as the body of a DO block."""
    return {*_WORD.findall(sql.lower()), *_QUOTED_NAME.findall(sql.lower())}


def _end_of_comment(sql: str, start: int) -> int:
    depth = 1
    for edge in _COMMENT_EDGE.finditer(sql, start):
        depth += 1 if edge[0] == "/*" else -1
        if depth == 0:
            return edge.end()
    return len(sql)
