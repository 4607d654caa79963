"""Reading the event of a dead letter again."""

import logging
from collections.abc import Iterable

import trio

from trio_extreme.checkpoints.sql.dead_letters import Row
from trio_extreme.errors import TrioExtremeError
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.model.events import Event, printable
from trio_extreme.model.values import ALL
from trio_extreme.operations.reading import RECREATION_TIMEOUT

logger = logging.getLogger("trio_extreme.listeners")


class OtherEvent(TrioExtremeError):
    """The server has another event where that of an entry was."""


class ServerBehind(TrioExtremeError):
    """The server has not come as far as the event of an entry, so it cannot tell whether the event is gone."""


async def read_again(source: Source, row: Row, waited_for: set[str]) -> Event | None:
    """Return the event of an entry, or None if it is gone. Raises `OtherEvent` and `ServerBehind`.

    An event counts as gone only after a short wait. That wait is made once for each stream, which is then added to
    `waited_for`.
    """
    if (event := await _read(source, row)) is not None:
        return event
    if not await _has_passed(source, row):
        raise ServerBehind(
            f"the server has not come as far as the dead letter {printable(row.stream)}/{row.number}: wait if the "
            "server is being restored or lags behind its leader, or connect to the server that the event came from"
        )
    if row.stream not in waited_for:
        # The event may have just recreated its stream.
        await trio.sleep(RECREATION_TIMEOUT)
        waited_for.add(row.stream)
    # A follower may have received the event since the first read.
    return await _read(source, row)


async def report_found(source: Source, who: str, gone: Iterable[Row]) -> None:
    """Log an ERROR if the server has the event of an entry that is marked as gone, or a WARNING if that is unknown."""
    unchecked = 0
    for row in gone:
        is_found = await _is_found(source, row)
        if is_found:
            logger.error(
                "%s cannot retry its dead letter %s/%d, although the server has the event. The entry is marked as "
                "gone, so later events of its key may have been applied without it: the read model needs a rebuild. %s",
                *(who, printable(row.stream), row.number, REPEATS_SIDE_EFFECTS),
            )
            return
        if is_found is None:
            unchecked += 1
    if unchecked:
        logger.warning(
            "%s could not check whether the server has the events of its dead letters that are marked as gone (%d). "
            "Call retry_dead_letters() again when it can read them",
            *(who, unchecked),
        )


async def _is_found(source: Source, row: Row) -> bool | None:
    """Return whether the server has the event of an entry, or None if that is unknown."""
    if not source.has_server:
        return None
    try:
        return await _read(source, row) is not None
    except OtherEvent:
        return False
    except TrioExtremeError:
        return None


async def _has_passed(source: Source, row: Row) -> bool:
    if source.stream == ALL and not source.resolves_links:
        return await source.log_has_passed(row.checkpoint)
    return await source.stream_has_passed(row.stream, row.number)


async def _read(source: Source, row: Row) -> Event | None:
    event = await source.read_at(row.checkpoint)
    if event is None and source.resolves_links and (row.stream, row.number) != (source.stream, row.checkpoint):
        # The link is gone, as after the reset of a projection.
        event = await source.read_record(row.stream, row.number)
    if event is None or row.id in (str(event.id), str((event.link or event).id)):
        return event
    if not event.resolved and event.data == f"{row.number}@{row.stream}".encode():
        return None
    raise OtherEvent(
        f"the dead letter at {row.checkpoint} is event {row.id}, but the server has {event!r} there: connect to the "
        "server that it came from, or call rebuild(). If you discard the entry, the read model lacks its event. "
        f"{REPEATS_SIDE_EFFECTS}"
    )
