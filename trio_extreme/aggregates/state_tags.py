"""Lets `stored_states.py` store a union of pydantic models whose tags have defaults.

A snapshot omits the fields that were never set, so that `model_fields_set` stays the same. A union cannot be read
without its tag, however. So the tags are marked as set for writing, and the marks are removed after reading.

The marks are stored as a string with one digit for each tag in the state: 1 if it was unset, and otherwise 0. Every
process and every later release must therefore visit the tags in the same order.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any, Literal, NamedTuple, get_args, get_origin

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.typed.shapes import Choice, Shape, members, shapes_in


class Tag(NamedTuple):
    """The tag of one object in a state."""

    name: str
    #: The object's own `model_fields_set`.
    fields_set: set[str]

    @property
    def is_unset(self) -> bool:
        return self.name not in self.fields_set


class UnionTags:
    """Finds the tags in the states of one declared type."""

    def __init__(self, state: Shape) -> None:
        self._by_model: dict[type, set[str]] = {}
        for shape in shapes_in(state):
            if isinstance(shape, Choice) and (shape.tag_keys or len(shape.parts) > 1):
                for model, name in _tags_of_union(shape):
                    self._by_model.setdefault(model, set()).add(name)

    def list_unset(self, state: object) -> list[str]:
        """Return the names of the tags that are unset anywhere in a state."""
        return sorted({tag.name for tag in self._find(state) if tag.is_unset}) if self._by_model else []

    def mark_as_set(self, state: object) -> str:
        """Mark all tags of a state as set, in place. Return the digits with which `restore` undoes that."""
        tags = list(self._find(state))
        digits = "".join("1" if tag.is_unset else "0" for tag in tags)
        for tag in tags:
            tag.fields_set.add(tag.name)
        return digits

    def restore(self, state: object, digits: str) -> None:
        """Undo `mark_as_set` in a state that was read from JSON."""
        tags = list(self._find(state))
        if len(tags) != len(digits):
            raise InvalidArgument("the state comes back from JSON with other tags; correct the type, or raise version")
        for tag, digit in zip(tags, digits, strict=True):
            if digit == "1":
                tag.fields_set.discard(tag.name)

    def _find(self, value: Any) -> Iterator[Tag]:
        # A generic model with arguments is a subclass of the class that its shape names.
        names = {name for cls in type(value).__mro__ for name in self._by_model.get(cls, ())}
        yield from (Tag(name, value.model_fields_set) for name in sorted(names))
        inner = [tag for part in _stored_parts(value) for tag in self._find(part)]
        # Another process can iterate over a set in another order, and would give the digits to other objects.
        if isinstance(value, set | frozenset) and len({tag.is_unset for tag in inner}) > 1:
            name = min(tag.name for tag in inner if tag.is_unset)
            raise InvalidArgument(f"only some models in a set were given their tag; pass {name!r} to all of them")
        yield from inner


def _tags_of_union(union: Choice) -> Iterator[tuple[type, str]]:
    """Yield each model with its tags: the union's discriminator, or else each `Literal` that has only one value."""
    for member in members(union.parts):
        for name, field in getattr(member.cls, "model_fields", {}).items():
            is_constant = get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1
            is_tag = name in union.tag_keys if union.tag_keys else is_constant
            if is_tag and member.cls is not None:
                yield member.cls, name


def _stored_parts(value: Any) -> list[Any]:
    """Return the values directly inside a value, in an order that does not depend on the order of fields."""
    if hasattr(type(value), "model_fields_set"):
        # An unset field is not in the JSON, and may hold a default object that all states share.
        return [getattr(value, name, None) for name in sorted(value.model_fields_set)]
    if is_dataclass(value):
        return [getattr(value, name, None) for name in sorted(field.name for field in fields(value))]
    if isinstance(value, Mapping):
        # The keys of a `TypedDict` are fields too.
        keys = sorted(value) if all(isinstance(key, str) for key in value) else value
        return [value[key] for key in keys]
    return list(value) if isinstance(value, list | tuple | deque | set | frozenset) else []
