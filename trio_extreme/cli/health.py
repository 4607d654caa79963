"""The faults of a server that accepts requests, for `trio-extreme doctor`."""

from __future__ import annotations

from contextlib import suppress
from itertools import groupby
from operator import attrgetter

from trio_extreme.browsing.projections import list_all
from trio_extreme.cli.shared.database import Database
from trio_extreme.cli.shared.output import counted, quote
from trio_extreme.cli.shared.target import Target, connect, connect_web
from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import run_concurrently
from trio_extreme.errors import AccessDenied, GroupNotFound, StreamDeleted
from trio_extreme.listeners.service.overview import UNKNOWN, PartitionView, load_overview
from trio_extreme.model.groups import GroupDetails, GroupSummary


async def find_faulted(target: Target) -> list[str]:
    """Return a sentence about each faulted projection."""
    async with connect_web(target) as admin:
        faulted = [one for one in await list_all(admin) if one.is_faulted]
    return [f"projection {one.name!r} is faulted: {' '.join(one.reason.splitlines())}" for one in faulted]


async def find_parked(target: Target) -> list[str]:
    """Return a sentence about each group that has parked events."""
    found: list[GroupDetails] = []
    counts: dict[tuple[str, str], int] = {}

    async def ask(summary: GroupSummary) -> None:
        # The server's list does not have this number.
        with suppress(GroupNotFound):
            found.append(await admin.group(summary.stream, summary.group))

    async def count(details: GroupDetails) -> None:
        counts[details.summary.stream, details.summary.group] = await count_parked(conn, details)

    async with connect_web(target) as admin:
        await run_concurrently(ask, await admin.groups())
    if found:
        async with connect(target) as conn:
            await run_concurrently(count, found)
    return [
        f"group {group!r} of {stream!r} has {counted(count, 'parked event')}; "
        f"see trio-extreme group parked{target.flag} -- {quote(stream)} {quote(group)}"
        for (stream, group), count in sorted(counts.items())
        if count
    ]


async def count_parked(conn: Connection, details: GroupDetails) -> int:
    """Count a group's parked events in their stream. If the user may not read that, the server's number counts.

    That number is 0 if the group had no checkpoint when the server loaded it, even if it has one now.
    """
    name = f"$persistentsubscription-{details.summary.stream}::{details.summary.group}-parked"
    try:
        first = [event async for event in conn.read_stream(name, count=1, missing_ok=True, resolve_links=False)]
        last = await conn.last_number(name)
    except StreamDeleted:
        return 0
    except AccessDenied:
        if details.parked is None:
            raise
        return details.parked
    return last + 1 - first[0].number if first and last is not None else 0


async def find_stalled(database: Database, max_lag: float | None) -> list[str]:
    """Return a sentence about each listener that is not known to work, has dead letters, or is too far behind."""
    found = []
    for name, views in groupby((await load_overview(database.store)).partitions, attrgetter("listener")):
        partitions = list(views)
        problems = list(dict.fromkeys(filter(None, map(_problem_of, partitions))))
        if letters := sum(view.dead_letters for view in partitions):
            problems.append(f"has {counted(letters, 'dead letter')}")
        lag = max(view.lag_seconds or 0.0 for view in partitions)
        if max_lag is not None and lag > max_lag:
            problems.append(f"is {lag:,.1f} s behind (--max-lag)")
        if problems:
            found.append(f"listener {name!r} {' and '.join(problems)}; see trio-extreme listeners {database.flag}")
    return found


def _problem_of(view: PartitionView) -> str | None:
    if view.problem:
        return view.problem
    if view.stuck_on:
        return f"is stuck on {view.stuck_on['stream']}/{view.stuck_on['number']}"
    if view.is_stalled:
        return "is stalled"
    if view.state == UNKNOWN:
        return "has no current status"
    return f"is {view.state}" if view.state in ("offline", "stopped") else None
