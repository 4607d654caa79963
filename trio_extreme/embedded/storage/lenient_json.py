"""JSON as servers read it in metadata: they obey documents that other readers refuse.

They accept single quotes, keys without quotes, a comma after the last member, control characters in strings,
hexadecimal numbers, and anything after the object. They refuse comments.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from math import isinf
from typing import Any

_TOKEN = re.compile(r"""\s*([{}\[\],:]|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|[^\s{}\[\],:"'/]+)""", re.DOTALL)
"""Punctuation, a string in either kind of quotes, or a bare word."""
_ESCAPE = re.compile(r"\\(?:u([0-9a-fA-F]{4})|(.))", re.DOTALL)
_ESCAPED = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
_WORDS = {"true": True, "false": False, "null": None, "undefined": None}


def parse_object(data: bytes) -> dict[str, Any]:
    """Return the object with which the data begins, or raise `ValueError`."""
    # Servers skip a byte order mark, and replace invalid UTF-8.
    text = data.decode("utf-8-sig", "replace")
    try:
        document = json.loads(text)
    except ValueError:
        tokens = _tokenize(text)
        document = _parse_value(next(tokens), tokens)
    if not isinstance(document, dict):
        raise ValueError("an object was expected")  # noqa: TRY004 - one kind of error for all invalid data
    return document


def has_overflow(data: bytes) -> bool:
    """Return whether an object has a number such as `1e999`."""
    words = _TOKEN.findall(data.decode("utf-8-sig", "replace"))
    return any(re.fullmatch(r"-?[0-9]+(\.[0-9]*)?[eE]\+?[0-9]+", word) and isinf(float(word)) for word in words)


def _tokenize(text: str) -> Iterator[str]:
    offset = 0
    while match := _TOKEN.match(text, offset):
        yield match[1]
        offset = match.end()
    raise ValueError(f"a token was expected at character {offset}")


def _parse_value(first: str, tokens: Iterator[str]) -> Any:
    """Parse the value that begins with the token `first`."""
    if first == "{":
        members = {}
        for key in _elements(tokens, "}"):
            if key in "{}[],:" or next(tokens) != ":":
                raise ValueError("a key and a colon were expected")
            name = _parse_value(key, tokens) if key[0] in "\"'" else key
            members[name] = _parse_value(next(tokens), tokens)
        return members
    if first == "[":
        return [_parse_value(item, tokens) for item in _elements(tokens, "]")]
    if first[0] in "\"'":
        return _ESCAPE.sub(_unescape, first[1:-1])
    if first in _WORDS:
        return _WORDS[first]
    if re.fullmatch(r"-?0[xX][0-9a-fA-F]+", first):
        return int(first, 16)
    return int(first) if re.fullmatch(r"-?[0-9]+", first) else float(first)


def _elements(tokens: Iterator[str], bracket: str) -> Iterator[str]:
    """Yield the first token of each element up to the closing bracket. The caller consumes the rest of the element."""
    while (token := next(tokens)) != bracket:
        yield token
        separator = next(tokens)
        if separator == bracket:
            return
        if separator != ",":
            raise ValueError("a comma was expected")


def _unescape(match: re.Match[str]) -> str:
    return chr(int(match[1], 16)) if match[1] else _ESCAPED.get(match[2], match[2])
