"""Copies of the objects in a body, with some of their values replaced. No validator or `__post_init__` runs."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import fields, is_dataclass
from typing import Any

from trio_extreme.model.typed.body_checks import is_body
from trio_extreme.model.typed.body_differences import shapes_of_item, shapes_of_value
from trio_extreme.model.typed.shapes import Record, Shape, members


def with_plain_dicts(value: Any, shapes: Sequence[Shape], shape_of: Callable[[type], Shape]) -> Any:
    """Return a copy with a dict for each frozendict that is declared as another mapping, or else `value` itself.

    pydantic writes only a dict there, even if the type is `Mapping`.
    """
    if is_body(value):
        # The declared shape of a generic class also has its arguments.
        declared = [each for each in members(shapes) if isinstance(each, Record) and isinstance(value, each.cls or ())]
        shapes = declared or [shape_of(type(value))]
    is_named = is_body(value) or isinstance(value, Mapping)
    changes = {}
    for index, (key, part) in enumerate(parts_of(value).items()):
        inner = shapes_of_value(shapes, key) if is_named else shapes_of_item(shapes, index)
        if (plain := with_plain_dicts(part, inner, shape_of)) is not part:
            changes[key] = plain
    if isinstance(value, frozendict) and _needs_dict(shapes):
        return dict(value) | changes
    return replace_parts(value, changes) if changes else value


def _needs_dict(shapes: Sequence[Shape]) -> bool:
    # The record of a `TypedDict` has no class.
    classes = {(each.cls or dict) if isinstance(each, Record) else each.cls for each in members(shapes)}
    return dict in classes and frozendict not in classes


def is_model(value: object) -> bool:
    return hasattr(type(value), "model_fields_set")


def parts_of(value: Any) -> Mapping[Any, Any]:
    """Return the values directly inside a value, by their name, key or index. The members of a set are their keys."""
    if is_model(value):
        return {**vars(value), **(value.model_extra or {})}
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if isinstance(value, set | frozenset):
        return {member: member for member in value}
    return value if isinstance(value, Mapping) else {}


def replace_parts(value: Any, changes: dict[Any, Any]) -> Any:
    """Return a copy with other values for some keys of `parts_of`."""
    if is_model(value):
        return value.model_copy(update=changes)
    if isinstance(value, frozendict):
        return type(value)(value | changes)
    if isinstance(value, tuple | set | frozenset):
        # A named tuple takes an iterable only through `_make`.
        make = getattr(value, "_make", type(value))
        return make({**parts_of(value), **changes}.values())
    result = copy(value)
    for key, part in changes.items():
        if is_dataclass(value):
            # `dataclasses.replace` would run `__post_init__` a second time.
            object.__setattr__(result, key, part)
        else:
            result[key] = part
    return result
