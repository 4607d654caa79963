"""Reads an export as a backup, and restores it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import trio

from trio_extreme.cli.moving.left_to_do import Side, list_left_to_do
from trio_extreme.cli.moving.progress import catch_up
from trio_extreme.cli.shared.event_json import parse_event
from trio_extreme.cli.shared.input import open_input
from trio_extreme.cli.shared.output import counted, notice, write_result
from trio_extreme.cli.shared.progress_bar import progress_bar
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.client.validation import check_stream
from trio_extreme.copying.admission import Admission
from trio_extreme.copying.backup import Backup, open_backup
from trio_extreme.copying.copier import open_admitted
from trio_extreme.copying.selection import Selection
from trio_extreme.copying.servers import Server
from trio_extreme.errors import InvalidArgument, refuse
from trio_extreme.model.values import MAX_NUMBER, Position, check_integer

_LINES = 2000
_HINT = "the same command with the output of `trio-extreme export` as it was; nothing was written"


@asynccontextmanager
async def read_backup(file: str | None) -> AsyncIterator[Backup]:
    """Read a whole export, from a file or standard input. Raises `CommandFailed` for a wrong line."""
    with open_backup() as backup:
        with open_input(file) as lines, progress_bar("reading", lines.size, percent=lines.size is not None) as show:

            async def show_progress(_: Sequence[None]) -> None:
                show(lines.bytes_read)
                await trio.lowlevel.checkpoint()

            await lines.parse_in_batches(_LINES, lambda text: add_line(backup, text), show_progress, _HINT)
        backup.finish()
        yield backup


def add_line(backup: Backup, text: str) -> None:
    """Add a line of an export. Raises `InvalidArgument`."""
    event, members = parse_event(text)
    for key in ("stream", "number", "id"):
        if members.get(key) is None:
            raise InvalidArgument(f'it has no "{key}", which a restore needs')
    number = check_integer("number", members["number"], 0, MAX_NUMBER)
    position = None if members.get("position") is None else Position.parse(str(members["position"]))
    backup.add(check_stream(members["stream"]), number, event, _parse_time(members.get("created")), position)


def _parse_time(text: object) -> datetime:
    if text is None:
        return datetime.now(UTC)
    try:
        created = datetime.fromisoformat(str(text))
    except ValueError:
        refuse("created", "a time such as 2025-01-31T12:00:00Z", text)
    return created if created.tzinfo else created.replace(tzinfo=UTC)


async def restore(target: Target, file: str | None, *, renumber: bool, emitted: bool, merge: bool) -> None:
    """Write a backup to a server as a copy would, with its cut-over."""
    admission = Admission(
        selection=Selection(), keep_order=True, renumber=renumber, emitted=emitted, merge=merge, notice=notice
    )
    async with connect(target, shows_log=True) as conn, read_backup(file) as backup:
        async with open_admitted(backup, conn, admission, None) as copier:
            try:
                await catch_up(copier, backup, "restoring")
                await list_left_to_do(Side(backup), Side(Server(conn), target), await copier.cut_over())
            finally:
                events = copier.status.events
                notice(f"{counted(events, 'event')} restored")
        await write_result({"events": events})
