"""`trio-extreme report`: list the streams with their number of events and size."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from operator import attrgetter

import click
from rich import box
from rich.table import Table
from rich.text import Text

from trio_extreme.cli.shared.closed_pipe import ClosedPipe
from trio_extreme.cli.shared.event_json import created_text, dump
from trio_extreme.cli.shared.event_output import terminal_console
from trio_extreme.cli.shared.options import json_option
from trio_extreme.cli.shared.output import clean, counted, notice, wants_json, write
from trio_extreme.cli.shared.progress_bar import progress_bar
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.model.events import TOMBSTONE_TYPE, LogEvent
from trio_extreme.model.metadata import is_metastream, stream_of
from trio_extreme.model.values import MAX_NARROW_NUMBER, MAX_NUMBER

SOFT, HARD = "soft", "hard"
NAME_WIDTH = 20
"""The minimum width of the column of stream names."""
SOFT_DELETE_MARKS = (MAX_NARROW_NUMBER, MAX_NUMBER)
"""`$tb` in the metadata of a soft-deleted stream: the first on 3.9, the second on later servers."""

_EPILOG = """\
Keys of a JSON line: stream, events (how many are in the log), bytes (of their data
and metadata), last (the number of the last one, or null), written (when it was
written, in UTC), deleted (soft, hard, or null).
"""


@dataclass(slots=True)
class _Row:
    stream: str
    events: int = 0
    bytes: int = 0
    last: int | None = None
    written: str = ""
    deleted: str | None = None


@click.command("report", epilog=_EPILOG)
@click.option(
    "--sort",
    type=click.Choice(["name", "events", "size", "written"]),
    default="name",
    help="Sort by this; the largest or latest comes first.",
)
@click.option("--top", type=click.IntRange(min=1), metavar="N", help="Print only the first N streams in that order.")
@click.option("--include-system", is_flag=True, help="Include streams whose names begin with $.")
@json_option
@url_option(ClosedPipe.SUCCEED)
async def report(target: Target, *, sort: str, top: int | None, include_system: bool) -> None:
    """List the streams of the log with their number of events, their size, and when they were last written.

    It reads the whole log, which by default only members of $admins may do. Deleted and truncated events count until
    the log is scavenged. It needs about 400 bytes of memory per stream.
    """
    found: dict[str, _Row] = {}
    async with connect(target) as conn:
        end = await conn.head()
        with progress_bar("reading the log", end.commit) as show_progress:
            async with conn.read_all() as reader:
                async for page in reader.pages():
                    _add_to_rows(found, page, include_system=include_system)
                    show_progress(page[-1].position.commit)
                    if page[-1].position >= end:
                        break
    rows = sorted(found.values(), key=lambda row: row.stream)
    if sort != "name":
        rows.sort(key=attrgetter("bytes" if sort == "size" else sort), reverse=True)
    shown = rows[:top]
    await write(b"".join(dump(asdict(row)) + b"\n" for row in shown) if wants_json() else _table(shown))
    size = _format_size(sum(row.bytes for row in rows))
    notice(f"{counted(len(rows), 'stream')}, {counted(sum(row.events for row in rows), 'event')}, {size}")


def _add_to_rows(rows: dict[str, _Row], page: Iterable[LogEvent], *, include_system: bool) -> None:
    newest: dict[str, LogEvent] = {}
    for event in page:
        stream = event.stream
        if is_metastream(stream):
            # The latest metadata of a stream says whether it is deleted softly.
            row = rows.get(stream_of(stream))
            if row is not None and row.deleted != HARD:
                with suppress(ValueError):
                    metadata = event.json()
                    hides_all = isinstance(metadata, dict) and metadata.get("$tb") in SOFT_DELETE_MARKS
                    row.deleted = SOFT if hides_all else None
        if stream.startswith("$") and not include_system:
            continue
        row = rows.get(stream)
        if row is None:
            row = rows[stream] = _Row(stream)
        if event.type == TOMBSTONE_TYPE and event.number == MAX_NUMBER:
            row.deleted = HARD
        else:
            row.events += 1
            row.bytes += len(event.data) + len(event.metadata)
            row.last = event.number
        newest[stream] = event
    for stream, event in newest.items():
        rows[stream].written = created_text(event)


def _table(rows: Sequence[_Row]) -> bytes:
    """Return a table with the columns for which a narrow terminal has room after the names."""
    console = terminal_console()
    table = Table(box=box.SIMPLE)
    table.add_column("stream", overflow="fold")
    shown = [[clean(row.stream) for row in rows]]
    room = console.width - NAME_WIDTH
    for heading, texts in {
        "events": [f"{row.events:,}" for row in rows],
        "size": [_format_size(row.bytes) for row in rows],
        "last write": [f"{row.written[:19]}Z" for row in rows],
        "deleted": [row.deleted or "" for row in rows],
    }.items():
        # Three more for the space around it.
        room -= max(map(len, [heading, *texts])) + 3
        if room < 0:
            break
        table.add_column(heading, justify="right" if heading in ("events", "size") else "left", no_wrap=True)
        shown.append(texts)
    for cells in zip(*shown, strict=True):
        table.add_row(*map(Text, cells))
    with console.capture() as capture:
        console.print(table)
    return capture.get().encode()


def _format_size(size: float) -> str:
    """Return `999 B`, `1.2 MB`."""
    for unit in ("B", "kB", "MB", "GB"):
        if size < 1000:  # noqa: PLR2004 - each unit is a thousand of the one before
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:,.1f} TB"
