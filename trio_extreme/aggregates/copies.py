"""Deep copies of states, several times as fast as `copy.deepcopy` for lists, dicts, sets and dataclasses.

The result is the same. Everything else is left to `deepcopy`, which shares the memo, so an object that the state has in
two places is still one in the copy.
"""

from copy import deepcopy
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any
from uuid import UUID

_ATOMS = frozenset({type(None), bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta})
"""The classes whose instances cannot change, and contain nothing that can."""

_HOOKS = ("__deepcopy__", "__reduce_ex__", "__reduce__", "__getstate__", "__setstate__", "__new__")
"""A class that defines one of these is more than its attributes."""

_UNSET = object()
_are_atoms = _ATOMS.issuperset


def deep_copy(value: Any, memo: dict[int, Any]) -> Any:
    """Return a deep copy. `memo` gets each object that was copied, as for `deepcopy`."""
    cls: type = type(value)
    if cls in _ATOMS:
        return value
    if (key := id(value)) in memo:
        return memo[key]
    copy: Any
    if (slots := _slots_of(cls)) is not None:
        copy = object.__new__(cls)
        memo[key] = copy
        _copy_attributes(value, copy, slots, memo)
    elif cls is dict and _are_atoms(map(type, value)):
        copy = {}
        memo[key] = copy
        copy.update(_copy_values(value, memo))
    elif cls is list:
        copy = []
        memo[key] = copy
        copy.extend([deep_copy(item, memo) for item in value])
    elif cls is set and _are_atoms(map(type, value)):
        copy = value.copy()
        memo[key] = copy
    elif cls is tuple and _are_atoms(map(type, value)):
        copy = value
    else:
        copy = deepcopy(value, memo)
    return copy


def _copy_attributes(value: object, copy: object, slots: tuple[str, ...], memo: dict[int, Any]) -> None:
    if (items := getattr(value, "__dict__", None)) is not None:
        copy.__dict__.update(items if _are_atoms(map(type, items.values())) else _copy_values(items, memo))
    for name in slots:
        if (item := getattr(value, name, _UNSET)) is not _UNSET:
            object.__setattr__(copy, name, deep_copy(item, memo))


def _copy_values(items: dict[Any, Any], memo: dict[int, Any]) -> dict[Any, Any]:
    return {key: deep_copy(item, memo) for key, item in items.items()}


@lru_cache(1024)
def _slots_of(cls: type) -> tuple[str, ...] | None:
    """Return the slots of a dataclass that is only its attributes, or None for any other class."""
    if not is_dataclass(cls):
        return None
    members = [member for base in cls.__mro__[:-1] for member in vars(base).items()]
    # `dataclass` itself gives a frozen class with slots a `__getstate__` and a `__setstate__`.
    if any(name in _HOOKS and getattr(value, "__module__", None) != "dataclasses" for name, value in members):
        return None
    return tuple(name for name, value in members if isinstance(value, MemberDescriptorType))
