"""Lists the deadlines in an index, and fires or drops the held ones. The command line and `Deadlines` call this."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

from trio_extreme.checkpoints.sql.deadlines import DeadlineTable, State, key_of
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.errors import CheckpointError
from trio_extreme.model.events import YEAR_1970
from trio_extreme.model.values import may_gain_fields

LISTED: Final = ("failing", "held", "waiting", "dropped")


@may_gain_fields
@dataclass(frozen=True, slots=True)
class DeadlineEntry:
    """The earliest deadline of one stream, as `Deadlines.entries` returns it."""

    stream: str
    state: Literal["waiting", "failing", "held", "dropped"]
    #: The deadline, in UTC. For a failing stream, the time of the next attempt.
    due: datetime
    #: The number of attempts that have failed in a row.
    failures: int
    #: The class name of the last attempt's error.
    error: str | None


class NoSuchDeadline(CheckpointError):
    """The name has no index, or a stream has no held deadline."""


async def list_entries(session: Session, states: Iterable[str]) -> list[DeadlineEntry]:
    table = await _find_table(session)
    return [
        # Callers pass only states from `LISTED`, whose type is wider than the field's.
        DeadlineEntry(row.stream, state, _time_of(row.due), row.failures, row.error)  # type: ignore[arg-type]
        for state in states
        for row in await table.read_all(state)
    ]


async def change_held(session: Session, streams: Iterable[str] | None, *, fire: bool) -> int:
    """Fire or drop the held deadlines of some streams, or all, in one transaction. Return their number."""
    table = await _find_table(session)
    to = State.CHANGED if fire else State.DROPPED
    async with session.open_transaction(None):
        # The replicas take this lock first too, so no transactions deadlock.
        await session.lock_checkpoint(session.name)
        if streams is None:
            return await table.change_held(to, None)
        streams = dict.fromkeys(streams)
        for stream in streams:
            if not await table.change_held(to, key_of(stream)):
                raise NoSuchDeadline(f"{session.name!r} holds no deadline of stream {stream!r}; nothing was changed")
        return len(streams)


async def discard_index(session: Session) -> None:
    """Make the active replica build a new index."""
    table = await _find_table(session)
    async with session.open_transaction(None):
        await session.lock_checkpoint(session.name)
        await table.remove("")


async def _find_table(session: Session) -> DeadlineTable:
    table = DeadlineTable(session)
    if not await table.has_index():
        raise NoSuchDeadline(
            f"{session._store} has no deadlines with the name {session.name!r} that this user may read: check the name "
            "and the database, or start the Deadlines first"
        )
    return table


def _time_of(seconds: float) -> datetime:
    try:
        return YEAR_1970 + timedelta(seconds=seconds)
    except OverflowError:
        return (datetime.max if seconds > 0 else datetime.min).replace(tzinfo=UTC)  # noqa: DTZ901 - it gets a zone
