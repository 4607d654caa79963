"""JSON as servers read it in metadata: they obey documents that other readers refuse.

They take single quotes, keys without quotes, a comma after the last member, control characters in strings, hexadecimal
numbers, and anything behind the object. They refuse comments.
"""

from __future__ import annotations

import json
import re
from typing import Any

_TOKEN = re.compile(
    r"""\s*(?:(?P<sign>[{}\[\],:])|"(?P<double>(?:[^"\\]|\\.)*)"|'(?P<single>(?:[^'\\]|\\.)*)'|(?P<word>[^\s{}\[\],:"'/]+))""",
    re.DOTALL,
)
_ESCAPE = re.compile(r"\\(?:u([0-9a-fA-F]{4})|(.))", re.DOTALL)
_ESCAPED = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}
_WORDS = {"true": True, "false": False, "null": None, "undefined": None}


def parse_object(text: str) -> dict[str, Any]:
    """Return the object with which a text begins. Raises `ValueError` if it begins with nothing that servers read."""
    try:
        document = json.loads(text)
    except ValueError:
        document = _Reader(text).read_value()
    if not isinstance(document, dict):
        msg = f"an object was expected, not a {type(document).__name__}"
        raise ValueError(msg)  # noqa: TRY004 - callers expect one kind of error for whatever cannot be read
    return document


class _Reader:
    """Reads values one after another, as far as it is asked to."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0

    def _next(self) -> tuple[str, str]:
        """Return the kind and the content of the next token."""
        match = _TOKEN.match(self._text, self._at)
        if match is None or match.lastgroup is None:
            raise ValueError(f"nothing that can be read at character {self._at}")
        self._at = match.end()
        return match.lastgroup, match[match.lastgroup]

    def read_value(self) -> Any:
        """Return the value that begins here."""
        return self._value(*self._next())

    def _value(self, kind: str, content: str) -> Any:
        if kind in ("double", "single"):
            return _ESCAPE.sub(_unescape, content)
        if kind == "word":
            return _WORDS[content] if content in _WORDS else _parse_number(content)
        if content == "{":
            return dict(self._members())
        if content == "[":
            return list(self._items())
        raise ValueError(f"{content!r} where a value was expected")

    def _members(self) -> Any:
        while (token := self._next()) != ("sign", "}"):
            kind, key = token
            if kind == "sign" or self._next() != ("sign", ":"):
                raise ValueError(f"no key and colon before character {self._at}")
            yield key if kind == "word" else self._value(kind, key), self.read_value()
            if self._ends("}"):
                return

    def _items(self) -> Any:
        while (token := self._next()) != ("sign", "]"):
            yield self._value(*token)
            if self._ends("]"):
                return

    def _ends(self, sign: str) -> bool:
        """Return whether the next token is this closing bracket. Otherwise it has to be a comma."""
        token = self._next()
        if token not in (("sign", ","), ("sign", sign)):
            raise ValueError(f"no comma before character {self._at}")
        return token == ("sign", sign)


def _unescape(match: re.Match[str]) -> str:
    return chr(int(match[1], 16)) if match[1] else _ESCAPED.get(match[2], match[2])


def _parse_number(text: str) -> int | float:
    if re.fullmatch(r"-?0[xX][0-9a-fA-F]+", text):
        return int(text, 16)
    return int(text) if re.fullmatch(r"-?[0-9]+", text) else float(text)
