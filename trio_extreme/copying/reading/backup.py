"""A backup as the source of a copy: the events of an export, in a temporary SQLite file.

Rule 1: the log has the order of the lines, except for placeholders. An export learns late where a hidden stream ends,
so such a placeholder goes back to the position of its event. Otherwise it would follow the checkpoints of consumers.
Rule 2: a target's record knows a backup by its first and its last line, wherever rule 1 puts the placeholders.
A newer backup of the same server lacks those events if they have been truncated or deleted since.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import trio

from trio_extreme.copying.reading.group_lists import complete_list
from trio_extreme.copying.reading.servers import LOG_PAGE, PAGE_BYTES, Source
from trio_extreme.copying.selection import Selection, is_soft_delete, is_tombstone, parse_metadata
from trio_extreme.copying.state.record import SourceEvent
from trio_extreme.copying.writing.placeholders import PLACEHOLDER_TYPE, placeholder
from trio_extreme.errors import InvalidArgument, StreamDeleted
from trio_extreme.messages import EventRecord, ResolvedEvent
from trio_extreme.model.events import YEAR_1970, Event, LogEvent, NewEvent
from trio_extreme.model.metadata import StreamMetadata, is_metastream, metastream, stream_of
from trio_extreme.model.values import MAX_NUMBER, Position
from trio_extreme.operations.group_settings import CONFIGURATION

HIDDEN = "$export-hidden-"
"""In an export, the prefix of the stream's name for what its readers do not see, and a restore needs.

These are tombstones, a placeholder for the last event of a stream that shows none, earlier lists of groups, and events
that were hidden only while the export ran.
"""

_MILLISECOND = timedelta(milliseconds=1)
_BY_NUMBER = "stream = ? AND number = ?"

_SCHEMA = """
CREATE TABLE events (commit_ INTEGER, prepare INTEGER, stream TEXT, number INTEGER, is_real INTEGER, created INTEGER,
                     id BLOB, message BLOB);
CREATE UNIQUE INDEX by_position ON events (commit_, prepare);
CREATE UNIQUE INDEX by_number ON events (stream, number);
"""


@contextmanager
def open_backup() -> Iterator[Backup]:
    """Return an empty backup, whose file is gone when the block ends."""
    with closing(sqlite3.connect("")) as database:
        database.executescript(_SCHEMA)
        yield Backup(database)


class Backup(Source):
    """Fill it with `add`, and call `finish` before it is read."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._end = Position(0, 0)
        # The stream and the number of the latest line.
        self._latest: tuple[str, int] | None = None
        self.has_positions = False
        #: The end of the server's log when the export began, if the backup states it.
        self.head: Position | None = None

    def add(self, stream: str, number: int, event: NewEvent, created: datetime, position: Position | None) -> None:
        """Add the next event of the export. Raises `InvalidArgument` unless the numbers of a stream ascend."""
        stream = stream.removeprefix(HIDDEN)
        last = self._latest[1] if self._latest and self._latest[0] == stream else self.end_of(stream)
        if last is not None and number <= last:
            raise InvalidArgument(
                f"event {number} of stream {stream!r} comes after its event {last}, but event numbers must ascend: "
                "use one export, with its lines in their original order"
            )
        self.has_positions |= position is not None
        is_next = position is not None and position > self._end
        self._end = position if position and is_next else Position(self._end.commit, self._end.prepare + 1)
        self._latest = (stream, number)
        if not (event.type == PLACEHOLDER_TYPE and position and self._can_stand_at(stream, position)):
            position = self._end
        self._insert(stream, number, event, created, position)

    def _can_stand_at(self, stream: str, position: Position) -> bool:
        """Return whether the next event of a stream can have this position. An edited backup may state any."""
        previous = self._last(stream)
        return (previous is None or previous.position < position) and self._is_free(position)

    def _is_free(self, position: Position) -> bool:
        query = "SELECT count(*) FROM events WHERE commit_ = ? AND prepare = ?"
        return not self._value(query, position.commit, position.prepare)

    def _insert(self, stream: str, number: int, event: NewEvent, created: datetime, position: Position) -> None:
        record = EventRecord(
            event_stream_id=stream,
            event_number=number,
            event_id=event.id_bytes,
            event_type=event.type,
            data_content_type=int(event.is_json),
            data=event.data,
            metadata=event.metadata,
            created_epoch=(created - YEAR_1970) // _MILLISECOND,
        )
        commit = position.commit
        prepare = position.prepare
        message = ResolvedEvent(event=record, commit_position=commit, prepare_position=prepare).SerializeToString()
        is_real = event.type != PLACEHOLDER_TYPE
        row = (commit, prepare, stream, number, is_real, record.created_epoch, event.id_bytes, message)
        self._database.execute("INSERT INTO events VALUES (?, ?, ?, ?, ?, ?, ?, ?)", row)

    def finish(self) -> None:
        """Complete the log after the last line."""
        if self._latest is not None and self._is_free(self._end):
            # Rule 2: a backup that was cut off before its placeholders must not pass for this one. No copy writes this.
            stream, number = self._latest
            self._insert(HIDDEN + stream, number, placeholder(stream, number), YEAR_1970, self._end)
        if not self.has_positions:
            self._end_truncated_streams()
        self._complete_groups()

    def _complete_groups(self) -> None:
        """Give the last list of groups all its settings. It lacks some if the backup was cut off."""
        last = self._last(CONFIGURATION)
        if last is None:
            return
        key = (CONFIGURATION, last.number)
        stored = self._value("SELECT message FROM events WHERE stream = ? AND number = ?", *key)
        message = ResolvedEvent.FromString(stored)
        message.event.data = complete_list(last, self._select("stream = ? AND number < ? ORDER BY number DESC", *key))
        update = "UPDATE events SET message = ? WHERE stream = ? AND number = ?"
        self._database.execute(update, (message.SerializeToString(), *key))

    def _end_truncated_streams(self) -> None:
        """Let streams without events continue at their `$tb`, if the export does not say where they end.

        Format 1 does not. An export with positions has the end of each stream, so a stream without one never existed.
        """
        lonely = "substr(stream, 3) NOT IN (SELECT stream FROM events)"
        for stream in map(stream_of, self.streams("$$", lonely)):
            metadata = self._last(metastream(stream))
            before = parse_metadata(metadata).truncate_before
            if before and not is_soft_delete(metadata) and Selection().includes_events(stream):
                self.add(stream, before - 1, placeholder(stream, before - 1), YEAR_1970, None)

    def end_of(self, stream: str) -> int | None:
        """Return the last number that the backup has of a stream, even if the stream is deleted."""
        last: int | None = self._value("SELECT max(number) FROM events WHERE stream = ?", stream)
        return last

    def has_original(self, event: Event) -> bool:
        """Return whether an event of a target is in the backup, even if hidden. Renumbering only lowers numbers."""
        query = "SELECT EXISTS (SELECT 1 FROM events WHERE stream = ? AND number >= ? AND id = ?)"
        return bool(self._value(query, event.stream, event.number, event.id_bytes))

    def end_before_tombstone(self, stream: str) -> int:
        """Like `end_of`, but a hard delete does not count. Return -1 if the stream has no other event."""
        last_two = list(self._select("stream = ? ORDER BY number DESC LIMIT 2", stream))
        return next((event.number for event in last_two if not is_tombstone(event)), -1)

    def streams(self, prefix: str, condition: str = "1") -> list[str]:
        """Return the names of the streams that begin with a prefix."""
        query = f"SELECT DISTINCT stream FROM events WHERE stream >= ? AND stream < ? AND {condition}"  # noqa: S608 - ours
        return [name for (name,) in self._database.execute(query, (prefix, prefix + chr(0x10FFFF)))]

    async def read(self, stream: str, start: int | None, count: int, *, backwards: bool = False) -> Sequence[Event]:
        await trio.lowlevel.checkpoint()
        low = self._first_shown(stream)
        high = MAX_NUMBER
        if low is None:
            return ()
        if start is not None:
            low, high = (low, start) if backwards else (max(low, start), high)
        order = "DESC" if backwards else "ASC"
        where = f"stream = ? AND number BETWEEN ? AND ? AND is_real ORDER BY number {order} LIMIT ?"
        return list(self._select(where, stream, low, high, count))

    async def read_log(self, beyond: Position | None, *, backwards: bool = False) -> Sequence[LogEvent]:
        await trio.lowlevel.checkpoint()
        if backwards:
            beyond = beyond or Position(MAX_NUMBER, MAX_NUMBER)
            where = "(commit_, prepare) < (?, ?) ORDER BY commit_ DESC, prepare DESC"
        else:
            beyond = beyond or Position(0, 0, inclusive=True)
            where = f"(commit_, prepare) {'>=' if beyond.inclusive else '>'} (?, ?) ORDER BY commit_, prepare"
        page = []
        size = 0
        for event in self._select(where, beyond.commit, beyond.prepare):
            page.append(event)
            size += len(event.data) + len(event.metadata)
            if len(page) == LOG_PAGE or size >= PAGE_BYTES:
                break
        return page

    async def event_at(self, position: Position | None) -> LogEvent | None:
        await trio.lowlevel.checkpoint()
        if position is None:
            # Rule 2: the first line, even if placeholders stand before it.
            return next(self._select("1 ORDER BY rowid LIMIT 1"), None)
        return next(self._select("commit_ = ? AND prepare = ?", position.commit, position.prepare), None)

    async def last_in_log(self) -> LogEvent | None:
        return await self.event_at(self._end)

    async def last_event(self, stream: str) -> Event | None:
        if self._is_hard_deleted(stream):
            raise StreamDeleted(stream)
        found = await self.read(stream, None, 1, backwards=True)
        return found[0] if found else None

    async def last_number(self, stream: str) -> int | None:
        await trio.lowlevel.checkpoint()
        last = self._last(stream)
        return None if last is None or self._first_shown(stream) is None else last.number

    async def lost_before(self, stream: str, metadata: StreamMetadata) -> int:
        await trio.lowlevel.checkpoint()
        if metadata.max_age is None:
            return 0
        oldest = (datetime.now(UTC) - YEAR_1970 - metadata.max_age) // _MILLISECOND
        query = "SELECT max(number) + 1 FROM events WHERE stream = ? AND created < ?"
        return self._value(query, stream, oldest) or 0

    async def has_log(self, first: SourceEvent | None, last: SourceEvent | None, /) -> bool | None:
        if first is None or ((found := await self.event_at(first.position)) and SourceEvent.of(found) == first):
            return True
        if not self._hides(first):
            return False
        if last is None or self._hides(last):
            return None
        return any(str(one.id) == last.id for one in self._select(_BY_NUMBER, last.stream, last.number))

    def _hides(self, earlier: SourceEvent) -> bool:
        """Return whether the backup lacks an event of an earlier one, and its server may have hidden that event."""
        stream = earlier.stream.removeprefix(HIDDEN)
        if any(self._select(f"{_BY_NUMBER} AND is_real", stream, earlier.number)):
            return False
        if (end := self.end_of(stream)) is not None:
            return end >= earlier.number
        # A backup has no placeholder for the server's own streams, such as expired statistics.
        return self._is_hard_deleted(stream) or self._last(metastream(stream)) is not None

    async def resume_after(self, last: SourceEvent | None) -> Position | None:
        # Another export of the same server may have other events before that position, so it is all or nothing.
        end = await self.last_in_log()
        if end is None or last is None:
            return None
        return end.position if (end.position, str(end.id)) == (last.position, last.id) else None

    async def follow(self, after: Position | None, pages: trio.MemorySendChannel[Sequence[LogEvent]]) -> None:
        async for page in self.log(after):
            await pages.send(page)

    def _first_shown(self, stream: str) -> int | None:
        """Return the lowest number that a stream's metadata leaves visible, or None if it is deleted or missing."""
        last = self._last(stream)
        if last is None or self._is_hard_deleted(stream):
            return None
        if is_metastream(stream):
            return last.number
        event = self._last(metastream(stream))
        if is_soft_delete(event):
            return None
        metadata = parse_metadata(event)
        return max(metadata.truncate_before or 0, last.number + 1 - (metadata.max_count or last.number + 1))

    def _is_hard_deleted(self, stream: str) -> bool:
        last = self._last(stream_of(stream))
        return last is not None and is_tombstone(last)

    def _last(self, stream: str) -> LogEvent | None:
        return next(self._select("stream = ? ORDER BY number DESC LIMIT 1", stream), None)

    def _select(self, where: str, *values: object) -> Iterator[LogEvent]:
        rows = self._database.execute(f"SELECT message FROM events WHERE {where}", values)  # noqa: S608 - no user's text
        return (LogEvent(ResolvedEvent.FromString(message)) for (message,) in rows)

    def _value(self, query: str, *values: object) -> Any:
        return self._database.execute(query, values).fetchone()[0]
