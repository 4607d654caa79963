"""The events of a group that arrived together, as the list that `batches()` returns."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import repeat
from typing import Any, Self

from trio_extreme.model.events import Events, PersistentEvent


class GroupEvents(Events[PersistentEvent]):
    """Events that arrived together over one connection to a group, with their ids and numbers as columns."""

    def __init__(self, connection: Any, *columns: Sequence[Any]) -> None:
        super().__init__(partial(PersistentEvent, connection), *columns)
        self.connection = connection
        self.ids: Sequence[bytes] = columns[0]
        self.numbers: Sequence[int] = columns[1]
        self.unique_ids = set(self.ids)

    def _of(self, columns: Sequence[Sequence[Any]]) -> Self:
        return type(self)(self.connection, *columns)

    def iterators(self) -> tuple[Iterator[PersistentEvent], Iterator[bytes]]:
        """Return an iterator that makes events when they are needed, and one whose length hint is how many are left."""
        ids = iter(self.ids)
        return map(PersistentEvent, repeat(self.connection), ids, *self._columns[1:]), ids

    def latest_deliveries(self) -> list[int]:
        """Return the indexes of the events, without those that were delivered again later."""
        # An id alone does not identify an event: a stream can have two events with the same one.
        keys = zip(self.ids, self.numbers, strict=True)
        return list({key: index for index, key in enumerate(keys)}.values())

    def at(self, indexes: Sequence[int]) -> Self:
        return self._of([[column[index] for index in indexes] for column in self._columns])
