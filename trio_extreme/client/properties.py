"""Metadata as the properties of a record, which is how it travels in an atomic append.

Properties are a JSON object whose numbers are doubles. Metadata that would come back with other values is refused.
"""

import json
from decimal import Decimal
from typing import Any

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.events import NewEvent
from trio_extreme.operations.atomic import Properties

MAX_DEPTH = 30
"""Levels of objects and arrays. Each takes up to three of the 100 levels of messages that protobuf parses."""
MAX_INTEGER = 2**53

_TYPE_KEY = "$schema.name"
_FORMAT_KEY = "$schema.format"
_JSON_FORMATS = ("Json",)
_BINARY_FORMATS = ("Bytes", "Protobuf", "Avro")


class _CannotTravel(Exception):
    """The text completes "its metadata …", and shows no value."""


def to_properties(stream: str, event: NewEvent) -> Properties:
    """Return the properties of an event. Raises `InvalidArgument` if its type or metadata cannot travel unchanged."""
    where = f"event {event.type!r} of stream {stream!r}"
    if not all(letter.isalpha() or letter.isdecimal() or letter in "_-.:$" for letter in event.type):
        msg = f"type: in an atomic append, servers allow only letters, digits and _-.:$, so {where} needs another one"
        raise InvalidArgument(msg)
    try:
        values = _parse(event.metadata)
        return Properties(values, _take_schema(values, event))
    except _CannotTravel as problem:
        msg = f"metadata of {where} {problem}; an atomic append cannot carry that, but append() can"
        raise InvalidArgument(msg) from None


def _parse(metadata: bytes) -> dict[str, Any]:
    if not metadata:
        return {}
    try:
        values = json.loads(metadata.decode(), parse_float=Decimal, parse_constant=Decimal, object_pairs_hook=_unique)
    except ValueError, ArithmeticError, RecursionError:
        values = None
    if not isinstance(values, dict):
        raise _CannotTravel("is not a JSON object in UTF-8")
    if not all(key.strip() for key in values):
        raise _CannotTravel("has a blank key")
    return {_check_text(key, key): _convert(value, key, 1) for key, value in values.items()}


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values = {}
    for key, value in pairs:
        if key in values:
            raise _CannotTravel(f"has the key {key!r} twice")
        values[key] = value
    return values


def _convert(value: Any, key: str, depth: int) -> Any:
    """Return a value with floats instead of decimals. `key` is the outermost one."""
    if isinstance(value, dict | list) and depth >= MAX_DEPTH:
        raise _CannotTravel(f"is more than {MAX_DEPTH} levels deep in {key!r}")
    if isinstance(value, dict):
        if "" in value:
            # Servers store it, and then fail whenever a read comes to the event, also in `$all`.
            raise _CannotTravel(f"has an empty key in {key!r}")
        return {_check_text(name, key): _convert(inner, key, depth + 1) for name, inner in value.items()}
    if isinstance(value, list):
        return [_convert(inner, key, depth + 1) for inner in value]
    if isinstance(value, str):
        return _check_text(value, key)
    if isinstance(value, Decimal):
        if not value.is_finite() or Decimal(repr(float(value))) != value:
            raise _CannotTravel(f"has a number in {key!r} that a double cannot hold: write it as a string")
        return float(value)
    if isinstance(value, int) and abs(value) > MAX_INTEGER:
        raise _CannotTravel(f"has an integer beyond 2**53 in {key!r}: write it as a string")
    return value


def _check_text(text: str, key: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise _CannotTravel(f"has half of a surrogate pair in {key!r}") from None
    return text


def _take_schema(values: dict[str, Any], event: NewEvent) -> str:
    """Remove the two keys that servers add to the metadata of each such event, and return the format.

    Metadata that was read from such an event has them already.
    """
    formats = _JSON_FORMATS if event.is_json else _BINARY_FORMATS
    if values.pop(_TYPE_KEY, event.type) != event.type:
        raise _CannotTravel(f"has the key {_TYPE_KEY!r}, which servers overwrite with the type")
    name: str = values.pop(_FORMAT_KEY, formats[0])
    if name not in formats:
        raise _CannotTravel(f"has the key {_FORMAT_KEY!r}, which servers overwrite with {formats[0]!r}")
    return name
