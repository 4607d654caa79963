"""A cache with a limit in bytes."""

from collections import OrderedDict
from typing import Generic, TypeVar

_Value = TypeVar("_Value")

_ENTRY_SIZE = 200
"""Roughly how many bytes an entry takes besides its name."""


class Cache(Generic[_Value]):
    """Values by name. Beyond `limit`, roughly in bytes, the least recently used ones are dropped."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._size = 0
        # A plain dict is slow here: to find its first entry, it goes through all deleted ones.
        self._values: OrderedDict[str, _Value] = OrderedDict()

    def get(self, name: str) -> _Value | None:
        value = self._values.get(name)
        if value is not None:
            self._values.move_to_end(name)
        return value

    def put(self, name: str, value: _Value) -> None:
        self.forget(name)
        self._values[name] = value
        self._size += _ENTRY_SIZE + len(name)
        while self._size > self._limit:
            self.forget(next(iter(self._values)))

    def forget(self, name: str) -> None:
        if self._values.pop(name, None) is not None:
            self._size -= _ENTRY_SIZE + len(name)
