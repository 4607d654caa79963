"""Finds a member of a union that would be read back as another member. JSON does not name the class of a value.

`check_written` uses this for `NewEvent.of`, which accepts other differences, such as a masked secret.
"""

from collections.abc import Sequence, Set as AbstractSet
from enum import Enum
from typing import Any

from trio_extreme.model.typed.body_checks import is_body
from trio_extreme.model.typed.body_differences import Comparison, is_member_of_union
from trio_extreme.model.typed.shapes import Choice, Record, Shape, shapes_in


def has_untagged_union(shape: Shape) -> bool:
    """Return whether pydantic has to guess the class of some value."""
    return any(_is_untagged(each) and any(map(_has_class, shapes_in(each))) for each in shapes_in(shape))


def _is_untagged(shape: Shape) -> bool:
    if not isinstance(shape, Choice) or shape.by_tag:
        return False
    return sum(not (part.accepts and part.accepts(None)) for part in shape.parts) > 1


def _has_class(shape: Shape) -> bool:
    return isinstance(shape, Record) or issubclass(shape.cls or object, Enum)


class MemberComparison(Comparison):
    """Compares only which member of each union the values are."""

    def find_difference(self, written: Any, read: Any, shapes: Sequence[Shape] = ()) -> str | None:
        is_other_class = type(read) is not type(written) and (is_body(written) or is_body(read))
        if is_other_class and is_member_of_union(written, shapes):
            return ""
        if isinstance(written, AbstractSet) and isinstance(read, AbstractSet) and written != read:
            # The items of unequal sets cannot be paired.
            classes = {type(item) for item in written if is_body(item)}
            return "[…]" if not classes <= set(map(type, read)) and _holds_union(shapes) else None
        return super().find_difference(written, read, shapes)

    def _are_equal(self, written: Any, read: Any) -> bool:  # noqa: ARG002 - values do not count
        return True


def _holds_union(shapes: Sequence[Shape]) -> bool:
    return any(map(has_untagged_union, shapes))
