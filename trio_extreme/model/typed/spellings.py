"""Finds stored keys such as `discountCents` for a field `discount_cents`, which would silently get its default.

`Converter` checks every event. To search the JSON costs about half as much as to read it. So as long as the events of a
class have no other keys at all, `Converter` lets pydantic prove that, which costs nearly nothing.
"""

import re
from collections.abc import Iterable
from itertools import groupby, takewhile
from operator import eq

from trio_extreme.model.typed.shapes import Choice, Field, Hook, Record, Shape, shapes_in
from trio_extreme.model.typed.stored_json import follow, has_key, parse, ways_to
from trio_extreme.model.typed.union_members import has_untagged_union
from trio_extreme.model.typed.unreadable import Misread


class Spellings:
    """The check for one class. It is false if the class has no field with a default."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape
        self._ways = ways_to(shape, lambda each: bool(_optional_fields(each)))
        self._suspects = _make_pattern(self._ways)

    def __bool__(self) -> bool:
        return bool(self._ways)

    def check(self, data: bytes) -> None:
        """Raise `Misread` for such a key. `data` is JSON that the class has read."""
        if not self._suspects.search(data):
            return
        try:
            found = list(follow([parse(data)], 0, [self._shape], self._ways))
        except ValueError, RecursionError:
            raise Misread("its keys cannot be checked, because it is nested too deeply or is not UTF-8") from None
        for parent, key, readers in found:
            if isinstance(parent[key], dict):
                _check_keys(parent[key], [each for each in readers if isinstance(each, Record)])


def may_forbid_other_keys(shape: Shape) -> bool:
    """Return whether `extra="forbid"` can only make reading fail, and never change what is read."""
    return not has_untagged_union(shape) and not any(
        (isinstance(each, Record) and each.extra is not None)
        or (isinstance(each, Choice) and each.hooks & {Hook.BEFORE, Hook.FALLBACK})
        for each in shapes_in(shape)
    )


def _check_keys(value: dict[str, object], records: list[Record]) -> None:
    known = {key for record in records for key in _keys(record)}
    # Nothing is lost with a null.
    unknown = {_letters(key): key for key, item in value.items() if key not in known and item is not None}
    for record in records:
        absent = [each for each in record.fields.values() if not any(has_key(value, path[0]) for path in each.paths)]
        # A class with `extra` keeps the key. One that lacks a required key is another member of a union.
        if record.extra is not None or any(field.is_required and field.paths for field in absent):
            continue
        for field in absent:
            for letters in _spellings(field) & unknown.keys() if field.paths else ():
                choices = ", ".join(map(repr, [*(path[0] for path in field.paths if len(path) == 1), unknown[letters]]))
                raise Misread(
                    f"the field {field.name} would get its default instead of the stored key {unknown[letters]!r}. To "
                    f"read both spellings, declare its type as Annotated[…, pydantic.Field(validation_alias="
                    f"pydantic.AliasChoices({choices}))]"
                )


def _make_pattern(records: Iterable[Shape]) -> re.Pattern[bytes]:
    """Return a pattern for keys that are worth a closer look, which costs many times as much as reading."""
    wanted = [(record, each) for record in records for field in _optional_fields(record) for each in _spellings(field)]
    # A key is right only if every class that could miss it reads it.
    right = {key for record, _ in wanted for key in _keys(record)}
    right -= {key for record, each in wanted for key in right - set(_keys(record)) if _letters(key) == each}
    exact = _tree([[re.escape(letter) for letter in key] for key in right])
    loose = _tree([list(map(_any_case, each)) for _, each in wanted])
    key = f'(?!{exact}")[-_]*{loose}"\\s*:'
    # Most quotes begin no such key, and the test of one byte is much faster than a lookahead.
    first = "".join(sorted({each[:1] for _, each in wanted}))
    return re.compile(f'"[{re.escape(first + first.upper())}_-](?<=(?={key}).)'.encode())


def _any_case(letter: str) -> str:
    lower, upper = re.escape(letter), re.escape(letter.upper())
    # Other letters have several bytes.
    return (f"[{lower}{upper}]" if letter.isascii() else f"(?:{lower}|{upper})") + "[-_]*"


def _tree(words: list[list[str]]) -> str:
    """Return a pattern for any of these sequences of patterns. It matches a common beginning only once."""
    branches = []
    for _, group in groupby(sorted(words), lambda word: word[:1]):
        alike = list(group)
        # The words are sorted, so all share what the first and the last one share.
        shared = sum(takewhile(bool, map(eq, alike[0], alike[-1], strict=False)))
        rest = "" if alike[0] == alike[-1] else _tree([word[shared:] for word in alike])
        branches.append("".join(alike[0][:shared]) + rest)
    return f"(?:{'|'.join(branches)})"


def _optional_fields(shape: Shape) -> list[Field]:
    declared = shape.fields.values() if isinstance(shape, Record) else ()
    return [field for field in declared if field.paths and not field.is_required]


def _keys(shape: Shape) -> list[str]:
    """Return the keys that a record reads."""
    declared = shape.fields.values() if isinstance(shape, Record) else ()
    return [path[0] for field in declared for path in field.paths if isinstance(path[0], str)]


def _spellings(field: Field) -> set[str]:
    return {_letters(key) for key in [field.name, *[path[0] for path in field.paths]] if isinstance(key, str)}


def _letters(key: str) -> str:
    """Return what camelCase, PascalCase, snake_case and kebab-case have in common."""
    return key.replace("_", "").replace("-", "").lower()
