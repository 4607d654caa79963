"""JSON as servers read metadata: they accept more than the standard allows (recorded on all versions)."""

from __future__ import annotations

import json
import re

_TOKEN = re.compile(
    r"""\s*(?:
        (?P<open>[{\[]) | (?P<close>[}\]]) | (?P<comma>,) | (?P<colon>:)
        | (?P<double>"(?:[^"\\]|\\.)*") | '(?P<single>(?:[^'\\]|\\.)*)'
        | (?P<key>[\w$]+)(?=\s*:)
        | (?P<hex>0[xX][0-9a-fA-F]{1,16}\b)
        | (?P<plain>[-+.\w]+)
    )""",
    re.VERBOSE | re.DOTALL,
)

_QUOTES = {"\\'": "'", '"': '\\"'}
"""The replacements inside a string when single quotes around it become double quotes."""


def to_strict_json(text: str) -> str:
    """Return a lenient JSON object as strict JSON. Text that is not even lenient JSON stays invalid.

    Servers accept single quotes, unquoted keys, a comma after the last member, hexadecimal numbers, and any text after
    the object. They do not accept comments.
    """
    parts: list[str] = []
    depth = offset = 0
    while match := _TOKEN.match(text, offset):
        offset = match.end()
        kind = match.lastgroup or ""
        part = match[kind]
        if kind == "open":
            depth += 1
        elif kind == "close":
            depth -= 1
            if parts and parts[-1] == ",":
                parts.pop()
        elif kind == "single":
            escaped = re.sub(r"""\\[\s\S]|\"""", lambda found: _QUOTES.get(found[0], found[0]), part)
            part = f'"{escaped}"'
        elif kind == "key":
            part = json.dumps(part)
        elif kind == "hex":
            part = str(int(part, 16))
        parts.append(part)
        if depth == 0:
            break
    return " ".join(parts)
