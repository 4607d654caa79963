"""Lets `stored_states.py` reject a huge state before its JSON is built, which could take all memory.

The count is a lower bound, so it rejects no state that fits. Its work is limited by the size that it checks for.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable
from itertools import chain
from typing import Any

from trio_extreme.model.typed.shapes import Choice, Hook, Record, Shape, shapes_in

_ARRAYS = frozenset({list, tuple, set, frozenset, deque})
_SCALARS = frozenset({int, float, bool, type(None)})
_OBJECTS = frozenset({dict, frozendict, defaultdict, OrderedDict, Counter})


class SizeCheck:
    """Measures the states of one declared type."""

    def __init__(self, state: Shape) -> None:
        shapes = shapes_in(state)
        self._records = {shape.cls: shape for shape in shapes if isinstance(shape, Record)}
        self._is_measurable = not any(map(_may_shrink, shapes))

    def exceeds(self, state: object, most: int) -> bool:
        """Return True if the JSON of a state is certain to have more bytes than `most`."""
        size = 0
        waiting = [iter([state])] if self._is_measurable else []
        while waiting:
            for value in waiting[-1]:
                own_size, parts = self._measure(value)
                size += own_size
                if size > most or len(waiting) > most:
                    return True
                if parts:
                    waiting.append(iter(parts))
                    break
            else:
                waiting.pop()
        return False

    def _measure(self, value: Any) -> tuple[int, Iterable[Any]]:
        """Return the fewest bytes that a value needs apart from its parts, and these parts."""
        cls = type(value)
        if cls is str or cls is bytes:
            return len(value), ()
        if cls in _ARRAYS:
            # Visiting each number would take longer than building the JSON.
            return (2 * len(value), ()) if _SCALARS.issuperset(map(type, value)) else (len(value), value)
        if cls in _OBJECTS:
            return len(value), chain(value, value.values())
        if (record := self._records.get(cls)) is None:
            return 1, ()
        # A snapshot omits the fields of a model that were never set.
        written = value.model_fields_set if hasattr(cls, "model_fields_set") else record.fields
        names = [name for name, field in record.fields.items() if name in written and field.excludes is None]
        # The attribute of a deprecated field would warn.
        stored = getattr(value, "__dict__", {})
        parts = [stored[name] if name in stored else getattr(value, name, None) for name in names]
        return 0 if record.is_root else len(names), parts


def _may_shrink(shape: Shape) -> bool:
    """Return whether the JSON can be smaller than a value, although the value's class does not show that."""
    if isinstance(shape, Record):
        return shape.cls is None and any(field.excludes for field in shape.fields.values())
    return isinstance(shape, Choice) and (
        Hook.USERS_SERIALIZER in shape.hooks or {Hook.AFTER, Hook.SERIALIZER} <= shape.hooks
    )
