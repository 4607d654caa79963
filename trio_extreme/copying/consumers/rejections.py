"""Finds out on which server a listener has run since its checkpoint was rejected by `translate`.

The remedy for a rejection either continues the listener on the source, or starts it over on the target. Both change the
checkpoint, which does not name its server. `checkpoints.py` asks here before it translates such a checkpoint, because
translating one of the target makes the listener skip or repeat events.

Rule 1: a checkpoint that exists on only one side belongs to that side.
Rule 2: otherwise, nothing shows the server, because a listener can start over on either. That is why each rejection
says when not to translate again.
"""

from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto

from trio_extreme.copying.calls import retry
from trio_extreme.copying.consumers.markers import find_event
from trio_extreme.copying.consumers.positions import BEFORE_LOG, BEFORE_STREAM, Positions
from trio_extreme.copying.reading.backup import Backup
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.errors import CheckpointError
from trio_extreme.model.values import Position

type Rows = Sequence[tuple[str, int | Position]]
"""The stream and the checkpoint of each partition of a listener."""


class Verdict(Enum):
    """Whether a checkpoint can be translated."""

    SAFE = auto()
    UNSAFE = auto()
    UNKNOWN = auto()


async def judge_change(positions: Positions, current: Rows) -> Verdict:
    """Return whether the `current` checkpoint, which has replaced a rejected one, can be translated."""
    distinct = set(current)
    if all([await _is_same_on_both(positions, *row) for row in distinct]):
        return Verdict.SAFE
    is_on_source = all([await _exists(positions.pair.source, *row) for row in distinct])
    is_on_target = all([await _exists(positions.pair.target, *row) for row in distinct])
    if is_on_source != is_on_target:
        return Verdict.SAFE if is_on_source else Verdict.UNSAFE
    return Verdict.UNKNOWN


async def _is_same_on_both(positions: Positions, stream: str, checkpoint: int | Position) -> bool:
    """Return whether a translation would leave the checkpoint unchanged."""
    if isinstance(checkpoint, Position):
        return checkpoint == BEFORE_LOG
    source = positions.pair.source
    if isinstance(source, Backup) and not await _exists(source, stream, checkpoint):
        # `--partial` would set it back to the end of the backup.
        return False
    with suppress(CheckpointError):
        return await positions.in_stream(stream, checkpoint) == checkpoint
    return False


async def _exists(side: Source, stream: str, checkpoint: int | Position) -> bool:
    """Return whether a listener on this side could have stored the checkpoint."""
    if checkpoint in (BEFORE_LOG, BEFORE_STREAM):
        return True
    if isinstance(checkpoint, int):
        last = await side.last_number(stream)
        return last is not None and checkpoint <= last
    if checkpoint.inclusive:
        if isinstance(side, Server) and checkpoint == await retry(side.conn.head):
            return True
        # Over gRPC, the end of the log is the position of its last event with 1 added to `prepare`.
        if checkpoint.prepare > checkpoint.commit:
            checkpoint = Position(checkpoint.commit, checkpoint.prepare - 1)
    return await find_event(side, Position(checkpoint.commit, checkpoint.prepare)) is not None
