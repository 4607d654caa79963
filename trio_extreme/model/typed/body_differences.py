"""Finding the value of a body that its class has read back as another one.

`==` would not do. A class need not define it, in the hour that repeats no time equals one of another zone, and members
of different enums or named tuples can be equal. No text here shows a value.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set as AbstractSet
from dataclasses import fields, is_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from trio_extreme.model.typed.body_checks import is_body, values_getter, values_of
from trio_extreme.model.typed.shapes import UNTYPED, Entries, Items, Record, Shape, Untyped, members

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SCALARS = frozenset({str, int, float, bool, type(None), bytes, Decimal, UUID, date, datetime, timedelta})
"""Classes whose equal values mean the same."""


def is_identical(written: Any, read: Any) -> bool:
    """Return whether two values have the same classes and equal contents throughout, whatever their fields declare.

    Most bodies do, and this is many times faster than `Comparison`, which decides about the others.
    """
    if type(written) is not type(read):
        return False
    kind: Any = type(written)
    ours: Sequence[Any]
    theirs: Sequence[Any]
    if kind is list or kind is tuple:
        ours, theirs = written, read
    elif kind is dict:
        ours, theirs = [*written, *written.values()], [*read, *read.values()]
    elif (get_values := values_getter(kind)) is not None:
        ours, theirs = get_values(written), get_values(read)
    else:
        return written is read or (kind in _SCALARS and bool(written == read))
    if len(ours) != len(theirs):
        return False
    for index, one in enumerate(ours):
        other = theirs[index]
        # Most values are scalars, and a call for each would double the time.
        if (kind := type(one)) in _SCALARS:
            if kind is not type(other) or one != other:
                return False
        elif one is not other and not is_identical(one, other):
            return False
    return True


class Comparison:
    """Compares a body with what was read back.

    `shape_of` returns the shape of a class. `writes_the_same` returns whether both bodies give the same JSON, which
    decides for values that `==` cannot compare, such as arrays.
    """

    def __init__(self, shape_of: Callable[[type], Shape], writes_the_same: Callable[[], bool]) -> None:
        self._shape_of = shape_of
        self._writes_the_same = writes_the_same

    def find_difference(self, written: Any, read: Any, shapes: Sequence[Shape] = ()) -> str | None:
        """Return the path from these values to the first that differ, or None. `shapes` is what is declared of them."""
        if _has_other_meaning(written, read) and _is_member_of_union(written, shapes):
            return ""
        if is_body(written) and type(read) is type(written):
            return self._compare_fields(written, read, shapes)
        if isinstance(written, Mapping) and isinstance(read, Mapping) and written.keys() == read.keys():
            keys = [each.parts[0] for each in members(shapes) if isinstance(each, Entries)]
            pairs = ((value, read[key], shapes_of_value(shapes, key)) for key, value in written.items())
            return self._compare_items(_paired(written, read, keys)) or self._compare_items(pairs)
        if isinstance(written, AbstractSet) and isinstance(read, AbstractSet) and written == read:
            return self._compare_items(_paired(written, read, shapes_of_item(shapes, 0)))
        if isinstance(written, list | tuple) and isinstance(read, list | tuple) and len(written) == len(read):
            return self._compare_items((item, read[at], shapes_of_item(shapes, at)) for at, item in enumerate(written))
        return None if self._are_equal(written, read) else ""

    def _compare_fields(self, written: Any, read: Any, shapes: Sequence[Shape]) -> str | None:
        # The declared shape of a generic class also has its arguments.
        shapes = [each for each in members(shapes) if each.cls is type(written)] or [self._shape_of(type(written))]
        ours = values_of(written)
        theirs = values_of(read)
        unread = _unread_fields(written)
        for name, value in ours.items():
            if name not in unread:
                path = self.find_difference(value, theirs.get(name), shapes_of_value(shapes, name))
                if path is not None:
                    return f".{name}{path}"
        return None if self._are_equal(ours.keys(), theirs.keys()) else ""

    def _compare_items(self, items: Iterable[tuple[object, object, Sequence[Shape]]]) -> str | None:
        paths = (self.find_difference(*item) for item in items)
        return next((f"[…]{path}" for path in paths if path is not None), None)

    def _are_equal(self, written: Any, read: Any) -> bool:
        if isinstance(written, datetime) and isinstance(read, datetime) and written.tzinfo and read.tzinfo:
            written = written - _EPOCH
            read = read - _EPOCH
        try:
            return bool(written == read)
        except TypeError, ValueError, RuntimeError:
            return type(written) is type(read) and self._writes_the_same()


def _unread_fields(body: Any) -> set[str]:
    """Return the fields that are neither passed nor compared. They need not be stored: a lock, for example."""
    return {each.name for each in fields(body) if not each.init and not each.compare} if is_dataclass(body) else set()


def _has_other_meaning(written: object, read: object) -> bool:
    """Return whether a value has become another body, a member of an unrelated enum, or an unrelated named tuple."""
    if is_body(written) or is_body(read):
        return type(read) is not type(written)
    if isinstance(read, type(written)):
        return False
    return isinstance(read, Enum) or (isinstance(read, tuple) and hasattr(read, "_fields"))


def _is_member_of_union(value: object, shapes: Sequence[Shape]) -> bool:
    """Return whether a union names the class of this value. Elsewhere, a 1 may come back as a `float`."""
    classes = {each.cls for each in members(shapes) if not (each.accepts and each.accepts(None))}
    return len(classes) > 1 and type(value) in classes


def _paired(written: Iterable[Any], read: Iterable[Any], shapes: Sequence[Shape]) -> Iterable[Any]:
    """Return each item of a set with its equal in the other."""
    theirs = {item: item for item in read}
    return ((item, theirs[item], shapes) for item in written)


def shapes_of_value(shapes: Sequence[Shape], key: Any) -> list[Shape]:
    found = []
    for shape in members(shapes):
        if isinstance(shape, Entries):
            found.append(shape.parts[1])
        elif isinstance(shape, Record) and key in shape.fields:
            found.append(shape.fields[key].shape)
        elif isinstance(shape, Untyped):
            found.append(UNTYPED)
    return found


def shapes_of_item(shapes: Sequence[Shape], index: int) -> list[Shape]:
    containers = [each for each in members(shapes) if isinstance(each, Items) or _is_named_tuple(each)]
    untyped = [UNTYPED for each in members(shapes) if isinstance(each, Untyped)]
    return [*[each.parts[min(index, len(each.parts) - 1)] for each in containers if each.parts], *untyped]


def _is_named_tuple(shape: Shape) -> bool:
    return isinstance(shape, Record) and issubclass(shape.cls or dict, tuple)
