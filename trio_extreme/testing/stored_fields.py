"""Marks the unset fields of a test's pydantic models as set, as a listener finds them after they were stored.

Only those models and their containers are copied. All other values stay the test's own objects, because JSON would turn
a time zone into an offset, and a deep copy would break an object that compares by identity.
"""

from contextlib import suppress
from typing import Any

from trio_extreme.model.typed.bodies import converter
from trio_extreme.model.typed.body_parts import is_model, parts_of, replace_parts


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
    parts = parts_of(value)
    marked = {key: _mark_like(part, parts[key]) for key, part in parts_of(read).items() if key in parts}
    changes = {key: part for key, part in marked.items() if part is not parts[key]}
    if is_model(value):
        changes |= {name: marked[name] for name in read.model_fields_set - value.model_fields_set}
    return replace_parts(value, changes) if changes else value
