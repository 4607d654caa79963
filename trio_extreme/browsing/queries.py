"""The values in the query of a request. People type them, so each error says what is wanted."""

import re
from collections.abc import Mapping

from trio_extreme.errors import InvalidArgument, refuse
from trio_extreme.model.values import MAX_NUMBER

# The page writes numbers as "#2500", and counts with the separators of the reader's language.
_NUMBER = re.compile(
    r"#?([0-9]{1,19}|[0-9]{1,3}(?:[,._'\N{RIGHT SINGLE QUOTATION MARK}\s][0-9]{2,3}){0,7}(?<=[0-9]{3}))"
)


def required(query: Mapping[str, str], key: str) -> str:
    """Return a value. Raises `InvalidArgument` if it is missing."""
    if key not in query:
        raise InvalidArgument(f"the address of this page lacks the value {key!r}")
    return query[key]


def parse_number(key: str, text: str) -> int:
    """Return the number that was typed for `key`. Raises `InvalidArgument` for any other text."""
    match = _NUMBER.fullmatch(text.strip())
    if match is None or (number := int(re.sub(r"\D", "", match[1]))) > MAX_NUMBER:
        refuse(key, "a whole number from 0, such as 2500", text)
    return number


def optional_number(query: Mapping[str, str], key: str) -> int | None:
    """Return a number, or None if it is missing. Raises `InvalidArgument` for any other text."""
    return parse_number(key, query[key]) if key in query else None
