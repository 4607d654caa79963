"""Finds the unions whose members may be read back as other members. JSON does not name the class of a value."""

from enum import Enum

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
