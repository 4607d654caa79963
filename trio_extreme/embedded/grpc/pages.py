"""Pages of a stream or of the log, for reads and subscriptions over gRPC."""

from collections.abc import Callable, Iterator, Sequence
from math import inf
from typing import Any

from trio_extreme.embedded.grpc.errors import stream_deleted
from trio_extreme.embedded.requests.filters import Search
from trio_extreme.embedded.storage.log import LogReadError, position_after
from trio_extreme.embedded.storage.reading import StreamPage, StreamResult, check_max_age, read_for_client, read_forward
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import Store
from trio_extreme.grpc.calls import CallFailed, Status

PAGE = 500
"""Records that are taken from the storage at a time."""
STEP = 32
"""Events that a server looks for at a time, in a read of a stream and in a filtered read."""
_LIVE_BUFFER = 32
"""New events that a server holds for a subscription."""


class StreamNotFound(Exception):
    """There is no such stream, or it was soft-deleted."""


def stream_steps(store: Store, stream: str, number: int, count: int, *, backward: bool) -> Iterator[StreamPage]:
    """Read at most `count` events from `number` on; -1 is the last. Raises `StreamNotFound` and `CallFailed`.

    Each step sees the stream as it is at that moment. There is at least one step.
    """
    if number >= WIDE_TOMBSTONE and not backward:
        reason = "fromEventNumber should be non negative. (Parameter 'fromEventNumber')"
        raise _read_failed(store, "ReadStreamResult", "Error", reason)
    if not count:
        raise _read_failed(store, "ReadStreamResult", "Error", "maxCount should be positive. (Parameter 'maxCount')")
    try:
        check_max_age(store, stream)
    except LogReadError as error:
        raise _read_failed(store, "ReadStreamResult", "Error", str(error)) from error
    size = min(count, STEP)
    is_end = False
    while count and not is_end:
        page = read_for_client(store, stream, number, size, backward=backward)
        if page.result is StreamResult.StreamDeleted:
            raise stream_deleted(stream)
        if page.result is StreamResult.NoStream:
            raise StreamNotFound
        records = page.records[:count]
        count -= len(records)
        number = page.next
        is_end = page.is_end
        yield page._replace(records=records)


def log_pages(
    store: Store,
    start: LogPosition,
    count: int,
    matches: Callable[[Record], bool] | None,
    window: int,
    *,
    backward: bool,
) -> Iterator[Sequence[Record]]:
    """Read at most `count` of the matching events from `start` on. Raises `CallFailed` if no record begins there.

    A filter examines `window` events at a time. After the last event, it searches on up to the next match.
    """
    if not backward and start.commit > store.log.last and not store.storage.begins(start.commit):
        # Within the last record, servers see that no other can follow, before they notice the wrong position.
        return
    search = None
    if matches is not None and store.version.skips_in_transactions:
        search = Search(matches, min(count, STEP), window, skips=True)
    is_end = False
    has_more = False
    while not (is_end or has_more) and (count or matches is not None):
        try:
            if search is None:
                page = (store.log.backward if backward else store.log.forward)(start, PAGE)
                is_end = not page.records
            else:
                page, is_end = search.run(store.log, start, forward=not backward)
        except LogReadError as error:
            kind = "ReadAllResult" if matches is None else "FilteredReadAllResult"
            result = "Error" if start.commit > store.log.end else "InvalidPosition"
            raise _read_failed(store, kind, result, str(error)) from error
        found = [record for record in filter(matches, page.records) if not _is_hidden(store, record)]
        has_more = len(found) > count
        records = found[:count]
        count -= len(records)
        start = page.next
        yield records


def _is_hidden(store: Store, record: Record) -> bool:
    is_of_group = record.stream.startswith("$persistentsubscription-$all::")
    return is_of_group and store.version.hides_log_groups and record.stream.endswith(("-checkpoint", "-parked"))


def _read_failed(store: Store, kind: str, result: str, reason: str) -> CallFailed:
    explanation = f"{result} >> {reason}" if store.version.explains_failed_reads else "Error"
    return CallFailed(Status.UNKNOWN, f"Unexpected {kind}: {explanation}")


class StreamFollower:
    """The events of one stream from `number` on."""

    def __init__(self, store: Store, stream: str, number: int) -> None:
        self._store = store
        self._stream = stream
        self._next = number
        # The end of the log when this subscription began, or had last sent everything.
        self._since = store.log.end

    def progress(self) -> dict[str, Any]:
        """Return the fields of `CaughtUp` that name the last event."""
        return {"stream_revision": self._next - 1} if self._next else {}

    def new_pages(self) -> Iterator[Sequence[Record]]:
        """Return new events. A hard delete is the last of them, and fails the call."""
        while self._next <= WIDE_TOMBSTONE:
            page = read_forward(self._store, self._stream, self._next, PAGE)
            end, last = self._store.log.end, self._store.last_number(self._stream)
            has_overflowed = page.result is StreamResult.Success and last - self._next >= _LIVE_BUFFER
            if not (has_overflowed and self._store.version.rereads_after_overflow):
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
            found = [one for one in page.records if one.stream == self._stream and self._next <= one.number < before]
            if found:
                self._next = found[-1].number + 1
                skipped = self._store.recreating.get(self._stream, ())
                yield [one for one in found if one.number not in skipped]


class LogFollower:
    """The matching events of the log from `start` on, without the one at `after`.

    A page has a checkpoint, as a `LogPosition`, after every `interval` events, whether they match or not.
    """

    def __init__(
        self,
        store: Store,
        start: LogPosition,
        after: LogPosition | None,
        matches: Callable[[Record], bool] | None,
        interval: float = inf,
    ) -> None:
        self._store = store
        self._after = after or LogPosition(-1, -1)
        self._next = min(start, LogPosition(store.log.end, 0))
        self._matches = matches
        self._interval = interval
        self._reports_page_starts = store.version.reports_page_starts
        # The number of events since the last checkpoint.
        self._examined = 0
        self._reached: tuple[int, int] | None = after or (store.log.last, store.log.last)

    def new_pages(self) -> Iterator[Sequence[Record | LogPosition]]:
        matches = self._matches
        while records := self._store.storage.forward(self._next, PAGE):
            self._next = position_after(records[-1])
            page: list[Record | LogPosition] = []
            for record in records:
                position = record.commit, record.position
                if position <= self._after:
                    continue
                self._reached = position
                self._examined += 1
                is_sent = (matches is None or matches(record)) and not _is_hidden(self._store, record)
                if is_sent:
                    page.append(record)
                if self._examined >= self._interval:
                    checkpoint = self.take_checkpoint()
                    begins_page = self._reports_page_starts and not is_sent and record.commit == record.position
                    page += [LogPosition(record.commit, 0)] if begins_page else checkpoint
            yield page
        self._reports_page_starts = False

    def take_checkpoint(self) -> list[LogPosition]:
        """Return a checkpoint, unless none were asked for or no event was examined since the last one."""
        if not self._examined or self._interval == inf or self._reached is None:
            return []
        self._examined = 0
        return [LogPosition(*self._reached)]

    def progress(self) -> dict[str, Any]:
        """Return the fields of `CaughtUp` that name the last event."""
        if self._reached is None:
            return {}
        commit, prepare = self._reached
        return {"position": {"commit_position": commit, "prepare_position": prepare}}
