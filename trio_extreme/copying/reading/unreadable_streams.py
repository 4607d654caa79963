"""Reads a stream from the log if its `$maxAge` reaches back before the year 1, for `servers.py` and for exports.

Servers store such a value, and then fail at every read of the stream. Its events are still in the log, and one such
stream must not stop a copy or a backup. Each read here searches the log, so it is tried only after a read has failed.
"""

from dataclasses import dataclass

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import retry_on_leader
from trio_extreme.errors import ServerError
from trio_extreme.model.events import Event
from trio_extreme.model.filters import Filter
from trio_extreme.model.metadata import MAX_AGE_SECONDS, StreamMetadata, is_metastream
from trio_extreme.model.values import MAX_NARROW_NUMBER, MAX_NUMBER


@dataclass(frozen=True)
class UnreadableStream:
    """Shows what the stream would show without its `$maxAge`."""

    conn: Connection
    name: str
    metadata: StreamMetadata
    require_master: bool

    async def last_number(self) -> int | None:
        if self.metadata.truncate_before in (MAX_NUMBER, MAX_NARROW_NUMBER):
            return None
        found = await retry_on_leader(self.conn, self._search, range(MAX_NUMBER), 1, backwards=True)
        return found[0].number if found else None

    async def read(self, start: int | None, count: int, *, backwards: bool = False) -> list[Event]:
        last = await self.last_number()
        if last is None:
            return []
        first = max(self.metadata.truncate_before or 0, last + 1 - (self.metadata.max_count or MAX_NUMBER))
        if start is not None and backwards:
            last = min(last, start)
        elif start is not None:
            first = max(first, start)
        numbers = range(first, last + 1)
        if not numbers:
            return []
        return await retry_on_leader(self.conn, self._search, numbers, min(count, len(numbers)), backwards=backwards)

    async def _search(self, numbers: range, count: int, *, backwards: bool) -> list[Event]:
        found: list[Event] = []
        by_prefix = Filter("stream", (self.name,))
        async with self.conn.read_all(filter=by_prefix, backwards=backwards, require_master=self.require_master) as log:
            async for event in log:
                if event.stream == self.name and event.number in numbers:
                    found.append(event)
                    if len(found) == count:
                        break
        return found


async def open_unreadable(
    conn: Connection, stream: str, error: ServerError, *, require_master: bool = False
) -> UnreadableStream:
    """Return the stream whose read has failed with `error`. Raises that error if `$maxAge` is not its cause."""
    if type(error) is ServerError and not is_metastream(stream):
        metadata = await retry_on_leader(conn, conn.get_metadata, stream, require_master=require_master)
        if metadata.max_age is not None and metadata.max_age.total_seconds() > MAX_AGE_SECONDS:
            return UnreadableStream(conn, stream, metadata, require_master)
    raise error
