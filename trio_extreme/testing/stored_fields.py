"""Marks the unset fields of a test's pydantic models as set, as a listener finds them after they were stored.

Only those models and their containers are copied. All other values stay the test's own objects, because JSON would turn
a time zone into an offset, and a deep copy would break an object that compares by identity.
"""

from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from dataclasses import fields, is_dataclass
from typing import Any

from trio_extreme.model.typed.bodies import converter


def with_stored_fields(body: object, stored: bytes) -> object:
    """Return an equal body for which `exclude_unset=True` has the same effect as in a listener."""
    adapter = converter("data", type(body)).adapter
    # A class need not read its own JSON, and its validators can raise anything.
    with suppress(Exception):
        if adapter.dump_json(body, exclude_unset=True, warnings=False) != adapter.dump_json(body, warnings=False):
            read = adapter.validate_json(stored)
            if read == body:
                return _mark_like(read, body)
    return body


def _mark_like(read: Any, value: Any) -> Any:
    """Return `value`, or a copy whose models have the fields set that they have in the equal `read`."""
    parts = _parts_of(value)
    marked = {key: _mark_like(part, parts[key]) for key, part in _parts_of(read).items() if key in parts}
    changes = {key: part for key, part in marked.items() if part is not parts[key]}
    if _is_model(value):
        changes |= {name: marked[name] for name in read.model_fields_set - value.model_fields_set}
    return _replace_parts(value, changes) if changes else value


def _is_model(value: object) -> bool:
    return hasattr(type(value), "model_fields_set")


def _parts_of(value: Any) -> Mapping[Any, Any]:
    if _is_model(value):
        return {**vars(value), **(value.model_extra or {})}
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if isinstance(value, set | frozenset):
        return {member: member for member in value}
    return value if isinstance(value, Mapping) else {}


def _replace_parts(value: Any, changes: dict[Any, Any]) -> Any:
    if _is_model(value):
        return value.model_copy(update=changes)
    if isinstance(value, tuple | set | frozenset):
        # A named tuple takes an iterable only through `_make`.
        make = getattr(value, "_make", type(value))
        return make({**_parts_of(value), **changes}.values())
    result = copy(value)
    for key, part in changes.items():
        if is_dataclass(value):
            # `dataclasses.replace` would run `__post_init__` a second time.
            object.__setattr__(result, key, part)
        else:
            result[key] = part
    return result
