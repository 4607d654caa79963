"""Stored JSON beside the shape of the class that reads it: parsing it without rounding, and following it inwards."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from trio_extreme.model.typed.shapes import (
    UNTYPED,
    Choice,
    Entries,
    Field,
    Hook,
    Items,
    Record,
    Shape,
    Untyped,
    shapes_in,
)

_DECODER = json.JSONDecoder(parse_float=str.encode, parse_int=str.encode, parse_constant=str.encode)


def parse(data: bytes) -> Any:
    """Return JSON as Python's values, but each number as the bytes that spell it."""
    return _DECODER.decode(data.decode())


def write(value: Any) -> bytes:
    """Return the JSON of what `parse` has returned."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, dict):
        return b"{%s}" % b",".join([write(key) + b":" + write(item) for key, item in value.items()])
    if isinstance(value, list):
        try:
            # Long lists mostly hold numbers.
            return b"[%s]" % b",".join(value)
        except TypeError:
            return b"[%s]" % b",".join(map(write, value))
    return json.dumps(value).encode()


def ways_to(root: Shape, is_wanted: Callable[[Shape], bool], *, through_hooks: bool = False) -> set[Shape]:
    """Return the wanted shapes that get JSON as it is stored, and the shapes around them.

    With `through_hooks`, those count too whose JSON a function gets first.
    """
    shapes = shapes_in(root, unless=None if through_hooks else Hook.BEFORE)
    found = set(filter(is_wanted, shapes))
    while around := {shape for shape in shapes - found if not found.isdisjoint(shape.parts)}:
        found |= around
    return found


def follow(parent: Any, key: Any, shapes: Iterable[Shape], ways: set[Shape]) -> Iterator[tuple[Any, Any, list[Shape]]]:
    """Yield the value `parent[key]`, and those inside it on these ways: each as its parent, its key and its readers.

    It stops at a value that may also be read as it is, by a function or without a type.
    """
    value = parent[key]
    found = _readers(value, shapes)
    if any(isinstance(shape, Untyped) for shape in found):
        return
    yield parent, key, found
    if not isinstance(value, dict | list):
        return
    by_key: defaultdict[Any, list[Shape]] = defaultdict(list)
    for shape in found:
        for inner, part in _parts(shape, value):
            by_key[inner].append(part)
    for inner, parts in by_key.items():
        if any(part in ways or isinstance(part, _Step) for part in parts):
            yield from follow(value, inner, parts, ways)


def _readers(value: object, shapes: Iterable[Shape]) -> list[Shape]:
    """Return all that may get this JSON value, without choices. A function that gets it first counts as `UNTYPED`."""
    found: list[Shape] = []
    for shape in shapes:
        if isinstance(shape, Choice):
            found += [UNTYPED] if Hook.BEFORE in shape.hooks else _readers(value, _chosen(shape, value))
        elif isinstance(shape, Record) and shape.is_root:
            found += _readers(value, shape.parts)
        else:
            found.append(shape)
    return found


def _chosen(choice: Choice, value: object) -> Sequence[Shape]:
    for key in choice.tag_keys:
        if isinstance(value, dict) and key in value:
            tag = value[key].decode() if isinstance(value[key], bytes) else str(value[key])
            return [choice.by_tag[tag]] if tag in choice.by_tag else choice.parts
    return choice.parts


class _Step(Record):
    """The JSON that an alias with several steps passes through."""


def _parts(shape: Shape, value: dict[str, Any] | list[Any]) -> Iterable[tuple[str | int, Shape]]:
    """Return the keys of the values that a shape reads, each with the shape that it reads the value as."""
    if isinstance(shape, Record):
        return _parts_of_record(shape, value)
    if isinstance(shape, Entries) and isinstance(value, dict):
        return [(key, shape.parts[1]) for key in value]
    if isinstance(shape, Items) and isinstance(value, list):
        return [(index, shape.parts[min(index, len(shape.parts) - 1)]) for index in range(len(value))]
    return []


def _parts_of_record(record: Record, value: dict[str, Any] | list[Any]) -> list[tuple[str | int, Shape]]:
    found: list[tuple[str | int, Shape]] = []
    for field in record.fields.values():
        for key, *rest in field.paths:
            if has_key(value, key):
                part = _Step(fields={"": Field("", field.shape, (tuple(rest),))}) if rest else field.shape
                found.append((key % len(value) if isinstance(key, int) else key, part))
                if not rest:
                    break
    if record.extra is not None and isinstance(value, dict):
        taken = dict(found)
        found += [(key, record.extra) for key in value if key not in taken]
    return found


def has_key(value: object, key: str | int) -> bool:
    """Return whether this is an object with that key, or an array with that index."""
    if isinstance(key, int):
        return isinstance(value, list) and -len(value) <= key < len(value)
    return isinstance(value, dict) and key in value
