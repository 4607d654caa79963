"""Compares JSON that two servers have computed. They format it differently, and their clocks differ."""

import json
import re
from collections.abc import Iterator

_TIME = re.compile(r"\d{4}-\d\d-\d\d|\d\d:\d\d:\d\d|\b[1-3]\d{9}(\d{3})?\b")
"""A date, a time of day, or the seconds or milliseconds since 1970 in this century."""

_MISSING = object()


def parse(data: bytes) -> object:
    """Return the value of an event's data, or the bytes if they are no JSON."""
    try:
        return json.loads(data, parse_constant=str)
    except ValueError, RecursionError:
        return data


def differ_only_in_times(ours: object, theirs: object) -> bool:
    """Return whether two values are the same, apart from members that look like a time on both sides."""
    return all(_is_time(one) and _is_time(other) for one, other in _differing_members(ours, theirs))


def _is_time(value: object) -> bool:
    return isinstance(value, str | int | float) and _TIME.search(str(value)) is not None


def _differing_members(ours: object, theirs: object) -> Iterator[tuple[object, object]]:
    pairs = [(ours, theirs)]
    while pairs:
        one, other = pairs.pop()
        if isinstance(one, dict) and isinstance(other, dict):
            pairs += [(one.get(key, _MISSING), other.get(key, _MISSING)) for key in one.keys() | other.keys()]
        elif isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
            pairs += zip(one, other, strict=True)
        elif one != other:
            yield one, other
