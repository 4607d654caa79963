"""The faults of a server that accepts requests, for `trio-extreme doctor`."""

from __future__ import annotations

from contextlib import suppress

from trio_extreme.browsing.projections import list_all
from trio_extreme.cli.shared.output import counted, quote
from trio_extreme.cli.shared.target import Target, connect, connect_web
from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import run_concurrently
from trio_extreme.errors import AccessDenied, GroupNotFound
from trio_extreme.model.groups import GroupDetails, GroupSummary


async def find_faulted(target: Target) -> list[str]:
    """Return a sentence about each faulted projection."""
    async with connect_web(target) as admin:
        faulted = [one for one in await list_all(admin) if one.is_faulted]
    return [f"projection {one.name!r} is faulted: {' '.join(one.reason.splitlines())}" for one in faulted]


async def find_parked(target: Target) -> list[str]:
    """Return a sentence about each group that has parked events."""
    counts: dict[tuple[str, str], int] = {}
    doubtful: list[GroupDetails] = []

    async def ask(summary: GroupSummary) -> None:
        # The server's list does not have this number.
        with suppress(GroupNotFound):
            details = await admin.group(summary.stream, summary.group)
            counts[summary.stream, summary.group] = details.parked or 0
            # After a restart, servers count the parked events only of groups that have a checkpoint.
            if details.parked is None or (not details.parked and summary.checkpoint is None):
                doubtful.append(details)

    async with connect_web(target) as admin:
        await run_concurrently(ask, await admin.groups())
    if doubtful:
        async with connect(target) as conn:
            for details in doubtful:
                counts[details.summary.stream, details.summary.group] = await _count_parked(conn, details)
    return [
        f"group {group!r} of {stream!r} has {counted(count, 'parked event')}; "
        f"see trio-extreme group parked{target.flag} -- {quote(stream)} {quote(group)}"
        for (stream, group), count in sorted(counts.items())
        if count
    ]


async def _count_parked(conn: Connection, details: GroupDetails) -> int:
    """Count a group's parked events in their stream. If the user may not read that, the server's number counts."""
    name = f"$persistentsubscription-{details.summary.stream}::{details.summary.group}-parked"
    try:
        first = [event async for event in conn.read_stream(name, count=1, missing_ok=True, resolve_links=False)]
        last = await conn.last_number(name)
    except AccessDenied:
        if details.parked is None:
            raise
        return details.parked
    return last + 1 - first[0].number if first and last is not None else 0
