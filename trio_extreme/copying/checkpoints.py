"""`translate_checkpoint` and `move_checkpoints`: let consumers continue on the target where they are on the source."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable
from typing import overload

from trio_extreme.checkpoints.base import Checkpoints
from trio_extreme.checkpoints.texts import from_text
from trio_extreme.client.connection import Connection
from trio_extreme.copying.pair import Pair, find_pair
from trio_extreme.copying.positions import BEFORE_STREAM, Positions
from trio_extreme.copying.repeats import warn_listener
from trio_extreme.copying.servers import Source
from trio_extreme.errors import CheckpointError, refuse
from trio_extreme.model.values import ALL, MAX_NUMBER, Position, is_integer

_MOVED = ":moved"
"""The end of the name under which a store remembers that a checkpoint was translated."""


@overload
async def translate_checkpoint(source: Connection, target: Connection, stream: str, checkpoint: int) -> int: ...
@overload
async def translate_checkpoint(
    source: Connection, target: Connection, stream: str, checkpoint: Position
) -> Position: ...
async def translate_checkpoint(
    source: Connection, target: Connection, stream: str, checkpoint: int | Position
) -> int | Position:
    """Return the checkpoint on the target for one on the source, after a copy. It writes nothing.

    `checkpoint` is a `Position` if `stream` is `$all`, otherwise the number of the last handled event. In a projected
    stream, such as `$ce-order`, the result is -1 if the target has none of the handled events: read it from its start.

    Raises `CheckpointError` if handled events are not copied yet, if the target's projection has not reached them, or
    if a copy without order has mixed them with unhandled ones. It logs a warning if the consumer can get emitted events
    a second time.
    """
    if stream == ALL and not isinstance(checkpoint, Position):
        refuse("checkpoint", "a Position, because the stream is $all", checkpoint)
    if stream != ALL and not is_integer(checkpoint, BEFORE_STREAM, MAX_NUMBER - 2):
        refuse("checkpoint", "the number of the last handled event, or -1", checkpoint)
    where = f"checkpoint {checkpoint}@{stream}"
    return await _translate(await open_positions(source, target), stream, checkpoint, where)


async def move_checkpoints(
    source: Connection, target: Connection, checkpoints: Checkpoints, names: Iterable[str]
) -> dict[str, str]:
    """Translate the checkpoints of these listeners inside their store, and return what it then holds for them.

    The listeners must be stopped. Each checkpoint is translated once, however often this is called or cancelled: the
    store remembers it under `NAME:moved`. Raises `CheckpointError` for a name without a checkpoint, and as
    `translate_checkpoint` does.
    """
    if isinstance(names, str):
        refuse("names", "a list of names", names)
    positions = await open_positions(source, target)
    return {name: await move_checkpoint(positions, checkpoints, name) for name in names}


async def open_positions(source: Connection | Source, target: Connection) -> Positions:
    """Return the translator for a copy that has been made. Raises `CheckpointError` if there was none."""
    pair = await find_pair(source, target)
    if not pair.entries:
        raise CheckpointError("the target has no record of a copy from this source; copy first, and check the order")
    return Positions(pair, await _find_uncopied(pair))


async def _find_uncopied(pair: Pair) -> set[int]:
    ends = [entry.last.position for entry in pair.entries if entry.last is not None]
    uncopied: set[int] = set()
    async for page in pair.source.log(max(ends, default=None)):
        uncopied.update(hash((event.stream, event.number)) for event in page)
    return uncopied


async def translate_text(positions: Positions, text: str, where: str) -> str:
    """Translate a checkpoint as listeners store it, such as `41@$ce-order`. `where` names it in errors."""
    _, _, rest = text.partition("@")
    # After `$all`, there may be a mark for the listener's filter.
    stream = ALL if text.startswith("C:") else rest
    return f"{await _translate(positions, stream, from_text(text, stream, where), f'{where} ({text})')}@{rest}"


async def _translate(positions: Positions, stream: str, checkpoint: int | Position, where: str) -> int | Position:
    source = positions.pair.source
    translated: int | Position
    if isinstance(checkpoint, Position):
        translated = await positions.in_log(checkpoint)
    elif checkpoint == BEFORE_STREAM or not await positions.is_projected(stream):
        return await positions.in_stream(stream, checkpoint)
    else:
        last = await source.last_number(stream)
        if last is None or checkpoint > last:
            problem = f"stream {stream!r} of the source has no event {checkpoint}"
            raise CheckpointError(f"{problem}; check that the checkpoint is from that server")
        translated = await positions.in_stream(stream, checkpoint)
    await warn_listener(positions.pair, stream, where, positions.notice)
    return translated


async def move_checkpoint(
    positions: Positions,
    checkpoints: Checkpoints,
    name: str,
    translate_text: Callable[[Positions, str, str], Awaitable[str]] = translate_text,
) -> str:
    """Translate one checkpoint inside its store unless that has been done, and return what is stored."""
    where = f"checkpoint {name!r} of {checkpoints}"
    copies = [entry.id for entry in positions.pair.entries]
    async with checkpoints.hold(name), checkpoints.hold(name + _MOVED):
        text = await checkpoints.load(name)
        if text is None:
            raise CheckpointError(f"{where} does not exist; give the name of a listener that has stored one")
        note = _parse_note(await checkpoints.load(name + _MOVED), where)
        if note.get("copy") not in copies:
            note = {"copy": copies[0], "from": text, "to": await translate_text(positions, text, where)}
            await checkpoints.store(name + _MOVED, json.dumps(note))
        elif note.get("done") or text != note["from"]:
            return text
        await checkpoints.store(name, note["to"])
        # The listener may come to a checkpoint on the target that reads like the old one.
        await checkpoints.store(name + _MOVED, json.dumps(note | {"done": "yes"}))
        return note["to"]


def _parse_note(text: str | None, where: str) -> dict[str, str]:
    if text is None:
        return {}
    try:
        note = json.loads(text)
    except ValueError:
        note = None
    if not isinstance(note, dict) or not {"copy", "from", "to"} <= note.keys():
        raise CheckpointError(f"{where}: what is stored under its name with {_MOVED!r} is damaged; remove that")
    return note
