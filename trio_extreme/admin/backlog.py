"""Counts the events that wait for a group, and those that it has parked.

Servers report only the waiting events in a group's buffer. A group that is live has them all there. For one that is
behind, `last_known` is no help: it jumps to each event that is appended, however far back the group reads. So the count
starts at its checkpoint.
"""

from typing import Literal, NamedTuple

from trio_extreme.client.connection import Connection
from trio_extreme.errors import AccessDenied, StreamDeleted
from trio_extreme.model.groups import GroupDetails
from trio_extreme.model.values import ALL, START


class Backlog(NamedTuple):
    """The number of events that wait for their first delivery."""

    waiting: int
    #: Events after a checkpoint may be handled or gone, so a count from there is an upper bound.
    bound: Literal["exactly", "at most", "at least"]


def needs_last_number(details: GroupDetails) -> bool:
    """Return whether `count_backlog` can use the last number of the group's stream."""
    return details.summary.stream != ALL and not _is_live(details)


def count_backlog(details: GroupDetails, last: int | None) -> Backlog:
    """Return the backlog of a group. `last` is the last number of its stream, or None if that is unknown."""
    summary = details.summary
    if _is_live(details):
        return Backlog(details.waiting, "exactly")
    if last is None:
        return Backlog(details.waiting, "at least")
    first = _find_first_unhandled(details)
    if first is None:
        unread = max(0, last - summary.last_known) if isinstance(summary.last_known, int) else 0
        return Backlog(details.waiting + unread, "at least")
    return Backlog(max(details.waiting, last + 1 - first - summary.in_flight - details.retrying), "at most")


async def count_parked(conn: Connection, details: GroupDetails) -> int:
    """Count a group's parked events in their stream. If the user may not read that, the server's number counts.

    That number is 0 if the group had no checkpoint when the server loaded it, even if it has one now. So this raises
    `AccessDenied` rather than return that 0.
    """
    name = f"$persistentsubscription-{details.summary.stream}::{details.summary.group}-parked"
    try:
        first = [event async for event in conn.read_stream(name, count=1, missing_ok=True, resolve_links=False)]
        last = await conn.last_number(name)
    except StreamDeleted:
        return 0
    except AccessDenied:
        if not details.parked:
            raise
        return details.parked
    return last + 1 - first[0].number if first and last is not None else 0


def _is_live(details: GroupDetails) -> bool:
    return "Live" in details.summary.status


def _find_first_unhandled(details: GroupDetails) -> int | None:
    """Return None for a group that began at the end of its stream and has no checkpoint yet."""
    checkpoint = details.summary.checkpoint
    if isinstance(checkpoint, int):
        return checkpoint + 1
    start = details.settings and details.settings.start_from
    if start is START:
        return 0
    return start if isinstance(start, int) and start >= 0 else None
