"""`trio-extreme export`: print streams, or the whole log, as lines from which `import` makes the same events."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import click

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.connecting import connect
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.event_json import to_exact_line
from trio_extreme.cli.shared.from_option import check_direction, check_start, find_start, parse_start
from trio_extreme.cli.shared.output import counted, notice
from trio_extreme.cli.shared.progress_bar import ProgressBar
from trio_extreme.cli.shared.stream_argument import is_system_stream, streams_argument
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.client.connection import Connection
from trio_extreme.errors import StreamDeleted
from trio_extreme.model.events import LogEvent
from trio_extreme.model.values import ALL, Position
from trio_extreme.net.nursery import open_plain_nursery

_EPILOG = """\
\b
  trio-extreme export people orders > events.jsonl
  trio-extreme import events.jsonl --url eventstore://elsewhere:1113

Keys of a line: stream, number, id, type, is_json (whether the writer marked it so),
created (UTC), data for JSON that fits in a line, data_text for other text,
data_base64 for bytes; and metadata (or null), metadata_text, metadata_base64 in the
same way. Every byte is kept.
"""


@click.command("export", short_help="Print streams as lines that can be imported.", epilog=_EPILOG)
@streams_argument
@click.option(
    "--from",
    "start",
    type=parse_start,
    metavar="PLACE",
    help="Where to begin in each stream: an event number, start, or -100 for the last hundred.",
)
@click.option("--count", type=click.IntRange(min=1), help="Export at most this many events of each stream.")
@click.option(
    "--exclude-system",
    is_flag=True,
    help="Leave out streams of $all whose names begin with $: metadata, statistics, projections.",
)
@url_option
async def export(
    target: Target, *, streams: tuple[str, ...], start: Any, count: int | None, exclude_system: bool
) -> None:
    """Print the events of streams, or of '$all', as JSON lines that `trio-extreme import` accepts.

    It ends with the events that were there when it began. Links are exported as links. From '$all' it exports the
    events that can still be read in their streams; the log also holds deleted and truncated ones until a scavenge.
    """
    if exclude_system and streams != (ALL,):
        raise click.UsageError("--exclude-system is for $all; streams that you name are exported.")
    for stream in streams:
        check_start(stream, start)
        check_direction(start, backwards=False)
    # If the events themselves come on the same terminal, they show the progress.
    bar = ProgressBar(percent=True, hidden=output.is_terminal())
    async with connect(target) as conn:
        with bar:
            if streams == (ALL,):
                words = await _export_log(conn, start, count, bar, exclude_system=exclude_system)
            else:
                words = await _export_streams(conn, streams, start, count, bar)
    notice(words)


async def _export_streams(
    conn: Connection, streams: Sequence[str], start: Any, count: int | None, bar: ProgressBar
) -> str:
    exported = 0
    ends = {stream: await conn.last_number(stream) for stream in streams}
    for stream, last in ends.items():
        if last is None:
            msg = f"stream {stream!r} does not exist or was deleted; nothing was exported"
            raise CommandFailed(msg, "trio-extreme report, which lists all streams; or leave this one out")
    for stream, last in ends.items():
        assert last is not None
        bar.begin(stream, last + 1)
        begin: Any = await find_start(conn, stream, start)
        async with conn.read_stream(stream, start=begin, count=count, resolve_links=False) as reader:
            async for page in reader.pages():
                events = [event for event in page if event.number <= last]
                await output.write(b"".join(map(to_exact_line, events)))
                exported += len(events)
                bar.show(page[-1].number + 1)
                if page[-1].number >= last:
                    break
    return f"{counted(exported, 'event')} of {counted(len(ends), 'stream')} exported"


async def _export_log(
    conn: Connection, start: Any, count: int | None, bar: ProgressBar, *, exclude_system: bool
) -> str:
    exported = 0
    end = await conn.head()
    visible = VisibleEvents(conn, end, exclude_system=exclude_system)
    bar.begin(ALL, end.commit)
    begin: Any = await find_start(conn, ALL, start)
    async with conn.read_all(start=begin) as reader:
        async for page in reader.pages():
            events = (await visible.select(page))[: None if count is None else count - exported]
            await output.write(b"".join(map(to_exact_line, events)))
            exported += len(events)
            bar.show(page[-1].position.commit)
            if page[-1].position >= end or exported == count:
                break
    skipped = f", {visible.hidden:,} deleted or truncated ones skipped" if visible.hidden else ""
    return f"{counted(exported, 'event')} of the log exported{skipped}"


class VisibleEvents:
    """Selects the events of the log that can still be read in their streams.

    It looks up the first event of each stream once, and keeps one number per stream.
    """

    def __init__(self, conn: Connection, end: Position, *, exclude_system: bool) -> None:
        self.hidden = 0
        self._conn = conn
        self._end = end
        self._exclude_system = exclude_system
        self._first: dict[str, int | None] = {}

    async def select(self, page: Sequence[LogEvent]) -> list[LogEvent]:
        """Return the events of a page that are exported."""
        wanted = [
            event
            for event in page
            if event.position < self._end and not (self._exclude_system and is_system_stream(event.stream))
        ]

        async def find_first(stream: str) -> None:
            self._first[stream] = None
            with suppress(StreamDeleted):
                async for event in self._conn.read_stream(stream, count=1, resolve_links=False, missing_ok=True):
                    self._first[stream] = event.number

        async with open_plain_nursery() as nursery:
            for stream in {event.stream for event in wanted} - self._first.keys():
                nursery.start_soon(find_first, stream)
        visible = []
        for event in wanted:
            first = self._first[event.stream]
            if first is not None and event.number >= first:
                visible.append(event)
        self.hidden += len(wanted) - len(visible)
        return visible
