"""Lets the checkpoints of a listener with partitions be migrated as if they were one checkpoint.

Such a listener stores one checkpoint for each partition, each in its own row. `checkpoints.py` loads, translates and
stores them through this file, which joins them into one text, a JSON list. The checkpoint of a listener without
partitions passes through as it is.

Either all partitions are translated to the target's positions, or none is. So the rows are stored in one transaction.
"""

import json
from collections.abc import Awaitable, Callable

from trio_extreme.checkpoints.base import Checkpoints
from trio_extreme.checkpoints.row_names import row_name
from trio_extreme.checkpoints.transactional import TransactionalCheckpoints
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.layouts import FORMAT_PREFIX, SINGLE, split_layout
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS

_START = f'["{FORMAT_PREFIX}'
"""The beginning of a JSON list of the rows of partitions."""


async def load_whole(store: Checkpoints, name: str) -> str | None:
    """Return the checkpoint of a listener, with all its partitions. Raises `CheckpointError` if one is missing."""
    first = await store.load(name)
    if first is None or (layout := split_layout(first)[0]) == SINGLE:
        return first
    rows = [first]
    for number in range(1, layout.partitions):
        text = await store.load(row_name(name, number))
        if text is None or split_layout(text)[0] != layout:
            msg = f"checkpoint {name!r} of {store}: the row of partition {number} is missing; rebuild the listener"
            raise CheckpointError(f"{msg}. {REPEATS_SIDE_EFFECTS}")
        rows.append(text)
    return json.dumps(rows)


async def store_whole(store: Checkpoints, name: str, text: str) -> None:
    if not text.startswith(_START):
        await store.store(name, text)
        return
    if not isinstance(store, TransactionalCheckpoints):
        raise CheckpointError(f"checkpoint {name!r} of {store} has partitions, which need a store in PostgreSQL")
    async with store.begin(name) as db:
        for number, row in enumerate(json.loads(text)):
            await store.replace(db, row_name(name, number), row)


def split_whole(text: str) -> list[str]:
    """Return each partition's checkpoint, as a listener without partitions would store it."""
    return [split_layout(row)[1] for row in json.loads(text)] if text.startswith(_START) else [text]


async def translate_whole(text: str, translate: Callable[[str], Awaitable[str]]) -> str:
    """Translate the checkpoint of each partition."""
    if not text.startswith(_START):
        return await translate(text)
    rows = [split_layout(row) for row in json.loads(text)]
    translated = {each: await translate(each) for each in dict.fromkeys(each for _, each in rows)}
    return json.dumps([layout.prefix + translated[each] for layout, each in rows])
