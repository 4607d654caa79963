"""The events of a group that arrived together, as the list that `batches()` returns."""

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
        self.retry_counts: Sequence[int | None] = columns[4]
        self.unique_ids = set(self.ids)

    def _of(self, columns: Sequence[Sequence[Any]]) -> Self:
        return type(self)(self.connection, *columns)

    def iterators(self) -> tuple[Iterator[PersistentEvent], Iterator[bytes]]:
        """Return an iterator that makes events when they are needed, and one whose length hint is how many are left."""
        ids = iter(self.ids)
        return map(PersistentEvent, repeat(self.connection), ids, *self._columns[1:]), ids

    def latest_deliveries(self) -> list[int]:
        """Return the indexes of the events, without those that were delivered again later."""
        # Events can have the same id, in one stream or in several.
        keys = zip(self.ids, self.streams(), self.numbers, strict=True)
        return list({key: index for index, key in enumerate(keys)}.values())

    def streams(self) -> list[str]:
        """Return the streams that the numbers belong to: the link's, if there is one."""
        records, links = self._columns[2:4]
        return [(record if link is None else link).event_stream_id for record, link in zip(records, links, strict=True)]

    def with_ids(self, ids: Sequence[bytes]) -> Self:
        return self._of([ids, *self._columns[1:]])

    def at(self, indexes: Sequence[int]) -> Self:
        return self._of([[column[index] for index in indexes] for column in self._columns])
