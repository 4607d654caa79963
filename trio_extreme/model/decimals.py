"""Keeping the digits of JSON numbers that a float cannot hold, such as the decimals of .NET.

pydantic reads a bare number as a float before it makes a `Decimal` of it, but takes a quoted one as it is. So those
numbers are quoted that go into a `Decimal`. Only pydantic knows which these are, given aliases, unions and validators:
it gets a marker instead of each number, and its errors say which type it wanted there.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Self

_MAY_HAVE_FRACTION = re.compile(rb"(?:^|[:,\[])\s*-?\d+[.eE]")
_STRING_OR_NUMBER = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"?|(-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][-+]?\d+)?)')
_MARKER = "trio_extreme.number"
_RIVALS = {"float_type", "string_type"}
"""The errors of the members of a union that would get the number, or its quoted form, instead of the `Decimal`."""


def quote_decimals(data: bytes, validate: Callable[[bytes], object]) -> bytes:
    """Return JSON in which the numbers are quoted that `validate` would round on their way into a `Decimal`."""
    if not _MAY_HAVE_FRACTION.search(data):
        return data
    numbers = [match for match in _STRING_OR_NUMBER.finditer(data) if match[1] and _is_changed_by_float(match[1])]
    return _replace(data, [(match, b'"%s"' % match[1]) for match in _find_decimals(data, numbers, validate)])


def _is_changed_by_float(number: bytes) -> bool:
    if number.lstrip(b"-").isdigit():
        return False
    return b"e" in number or number.endswith(b".0") or repr(float(number)).encode() != number


def _find_decimals(
    data: bytes, numbers: Sequence[re.Match[bytes]], validate: Callable[[bytes], object]
) -> list[re.Match[bytes]]:
    """Return those of the numbers that go into a `Decimal`."""
    from pydantic import ValidationError  # noqa: PLC0415 - it is an extra

    wanted: defaultdict[object, set[str]] = defaultdict(set)
    try:
        if numbers:
            validate(_replace(data, [(match, json.dumps({_MARKER: match.start()}).encode()) for match in numbers]))
    except ValidationError as error:
        for each in error.errors(include_url=False):
            if isinstance(each["input"], dict):
                wanted[each["input"].get(_MARKER)].add(each["type"])
    except Exception:  # noqa: BLE001 - a validator of the class has failed at a marker; it gets that number as a float
        half = len(numbers) // 2
        parts = (numbers[:half], numbers[half:]) if half else ()
        return [match for part in parts for match in _find_decimals(data, part, validate)]
    return [match for match in numbers if wanted[match.start()] & {"decimal_type", *_RIVALS} == {"decimal_type"}]


def _replace(data: bytes, replacements: Iterable[tuple[re.Match[bytes], bytes]]) -> bytes:
    parts: list[bytes] = []
    end = 0
    for match, text in replacements:
        parts += data[end : match.start()], text
        end = match.end()
    return b"".join([*parts, data[end:]])


class _Number(float):
    """A float that remembers how it was written."""

    text: str

    @classmethod
    def parse(cls, text: str) -> Self:
        number = cls(text)
        number.text = text
        return number


def change_json(data: bytes, change: Callable[[Any], object]) -> bytes:
    """Return the JSON of what `change` makes of parsed JSON. Numbers that it only moves keep their digits."""
    try:
        return _write(change(json.loads(data, parse_float=_Number.parse)))
    except RecursionError:
        raise ValueError("the data is nested too deeply") from None


def _write(value: object) -> bytes:
    from pydantic_core import to_json  # noqa: PLC0415 - it is an extra

    if isinstance(value, _Number):
        return value.text.encode()
    if isinstance(value, dict):
        return b"{%s}" % b",".join([to_json(str(key)) + b":" + _write(item) for key, item in value.items()])
    if isinstance(value, list | tuple):
        return b"[%s]" % b",".join(map(_write, value))
    return to_json(value)
