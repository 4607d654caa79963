"""Parses the query of a standard projection, which configures it (docs/internals/protocol.md, 3.13)."""

import json
from typing import NamedTuple

_FIRST_HYPHEN = "first\r\n-"
USUAL_QUERIES = {
    "$by_category": _FIRST_HYPHEN,
    "$stream_by_category": _FIRST_HYPHEN,
    "$by_correlation_id": '{"correlationIdProperty":"$correlationId"}',
}
"""The queries of a new server. The other standard projections have an empty one."""


class InvalidConfiguration(Exception):
    """The projection faults when it starts."""


class Configuration(NamedTuple):
    """The settings of the standard projections. Each uses only its own."""

    separator: str = "-"
    splits_at_last: bool = False
    correlation_key: str = "$correlationId"

    def category_of(self, stream: str) -> str | None:
        """Return the part of a stream's name before the separator, if there is one."""
        end = stream.rfind(self.separator) if self.splits_at_last else stream.find(self.separator)
        return stream[:end] if end > 0 and not stream.startswith("$") else None


def parse_configuration(name: str, query: str) -> Configuration:
    """Return what a query means for a standard projection. Raises `InvalidConfiguration`."""
    text = query.strip()
    if name in ("$by_category", "$stream_by_category"):
        return _parse_separator(text)
    if not text:
        return Configuration()
    if name == "$by_correlation_id":
        return _parse_correlation_key(text)
    raise InvalidConfiguration(f"the query of {name} must be empty")


def _parse_separator(text: str) -> Configuration:
    if len(text) == 1:
        return Configuration(text, splits_at_last=True)
    first_line, _, separator = text.partition("\n")
    direction = first_line.strip().lower()
    if direction not in ("first", "last") or len(separator) != 1:
        raise InvalidConfiguration("the query must have two lines: 'first' or 'last', and one separator character")
    return Configuration(separator, splits_at_last=direction == "last")


def _parse_correlation_key(text: str) -> Configuration:
    try:
        key = json.loads(text)["correlationIdProperty"]
    except ValueError, LookupError, TypeError, RecursionError:
        key = None
    if not isinstance(key, str):
        raise InvalidConfiguration("the query must be a JSON object with the string 'correlationIdProperty'")
    return Configuration(correlation_key=key)
