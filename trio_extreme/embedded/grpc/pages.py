"""Pages of a stream or of the log, for reads and subscriptions over gRPC."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from trio_extreme.embedded.grpc.errors import stream_deleted
from trio_extreme.embedded.storage.log import LogReadError
from trio_extreme.embedded.storage.reading import StreamResult, first_visible, read_backward, read_forward
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import Store
from trio_extreme.grpc.calls import CallFailed, Status

PAGE = 500
"""Records that are taken from the storage at a time."""


class StreamNotFound(Exception):
    """There is no such stream, or it was soft-deleted."""


def stream_pages(store: Store, stream: str, number: int, count: int, *, backward: bool) -> Iterator[Sequence[Record]]:
    """Read at most `count` events from `number` on; -1 is the last. Raises `StreamNotFound` and `CallFailed`."""
    if not count or (number >= WIDE_TOMBSTONE and not backward):
        raise CallFailed(Status.UNKNOWN, "Unexpected ReadStreamResult: Error")
    is_end = False
    while count and not is_end:
        page = (read_backward if backward else read_forward)(store, stream, number, min(count, PAGE))
        if page.result is StreamResult.StreamDeleted:
            raise stream_deleted(stream)
        if page.result is StreamResult.NoStream:
            raise StreamNotFound
        count -= len(page.records)
        number, is_end = page.next, page.is_end
        yield page.records


def log_pages(
    store: Store, start: LogPosition, count: int, matches: Callable[[Record], bool], *, backward: bool
) -> Iterator[Sequence[Record]]:
    """Read at most `count` of the matching events from `start` on. Raises `CallFailed` if no record begins there."""
    while count:
        try:
            page = (store.log.backward if backward else store.log.forward)(start, PAGE)
        except LogReadError as error:
            raise CallFailed(Status.UNKNOWN, "Unexpected ReadAllResult: Error") from error
        if not page.records:
            return
        records = [record for record in page.records if matches(record)][:count]
        count -= len(records)
        start = page.next
        yield records


class StreamFollower:
    """The events of one stream from `number` on."""

    def __init__(self, store: Store, stream: str, number: int) -> None:
        self._store = store
        self._stream = stream
        self._next = number
        # The end of the log when this subscription began, or had last sent everything.
        self._since = store.log.end
        # Numbers that were truncated in advance are never sent. A soft delete truncates all, but only until an append.
        least = first_visible(store.metadata(stream), -1)
        self._least = least if least < WIDE_TOMBSTONE else 0

    def progress(self) -> dict[str, Any]:
        """Return the fields of `CaughtUp` that name the last event."""
        return {"stream_revision": self._next - 1} if self._next else {}

    def new_pages(self) -> Iterator[Sequence[Record]]:
        """Return new events. A hard delete is the last of them, and fails the call."""
        while self._next <= WIDE_TOMBSTONE:
            page = read_forward(self._store, self._stream, self._next, PAGE)
            end, last = self._store.log.end, self._store.last_number(self._stream)
            yield from self._hidden_pages(page.records[0].number if page.records else last + 1)
            if page.result is StreamResult.StreamDeleted:
                raise stream_deleted(self._stream)
            self._next = max(self._next, page.next)
            if page.records:
                yield page.records
            # More may have been written while the page was sent.
            if (page.is_end or page.result is StreamResult.NoStream) and last == self._store.last_number(self._stream):
                self._since = end
                return

    def _hidden_pages(self, before: int) -> Iterator[Sequence[Record]]:
        """Take new events from the log that the stream does not show: deleted or truncated ones, and a tombstone."""
        start = LogPosition(self._since, self._since)
        while self._next < before and (page := self._store.log.forward(start, PAGE)).records:
            start = page.next
            least = max(self._next, self._least)
            found = [one for one in page.records if one.stream == self._stream and least <= one.number < before]
            if found:
                self._next = found[-1].number + 1
                yield found


class LogFollower:
    """The matching events of the log from `start` on, without the one at `after`.

    Raises `LogReadError` if no record begins at `start`.
    """

    def __init__(
        self, store: Store, start: LogPosition, after: LogPosition | None, matches: Callable[[Record], bool]
    ) -> None:
        #: The number of events since the last checkpoint, including those that did not match.
        self.examined = 0
        self._store = store
        self._after = after or LogPosition(-1, -1)
        self._next = start
        self._matches = matches
        self._reached = after or LogPosition(store.log.last, store.log.last)
        store.log.forward(start, 1)

    def new_pages(self) -> Iterator[Sequence[Record]]:
        while (page := self._store.log.forward(self._next, PAGE)).records:
            self._next = page.next
            self._reached = LogPosition(page.records[-1].commit, page.records[-1].position)
            self.examined += len(page.records)
            after = self._after
            yield [one for one in page.records if (one.commit, one.position) > after and self._matches(one)]

    def progress(self) -> dict[str, Any]:
        """Return the fields of `CaughtUp` that name the last event."""
        return {"position": {"commit_position": self._reached.commit, "prepare_position": self._reached.prepare}}
