"""Gives a listener's rows another name, or moves them to another schema, for `trio-extreme listeners`.

Rule 1: both the old and the new name are locked, so that no listener runs under either.
Rule 2: the checkpoints of all partitions, the marker of `translate`, the dead letters and the index of deadlines move
in one transaction.
Rule 3: no checkpoint and no dead letter is overwritten. A removed listener leaves a marker, and a reduced number of
partitions leaves empty rows. Those describe no checkpoint, and are replaced. So is the checkpoint of a listener that
was started under the new name too early, and has written to no table.
"""

from typing import Any

from trio_extreme.checkpoints.row_names import FIRST_PASS, owner_of
from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable
from trio_extreme.checkpoints.sql.deadlines import DeadlineTable
from trio_extreme.checkpoints.sql.first_pass import Probe, Record
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.service.stopped import load_rows, open_stopped


class NameTaken(CheckpointError):
    """The destination has a checkpoint or dead letters under the name."""


async def transfer_listener(store: SqlCheckpoints[Any], name: str, to_store: SqlCheckpoints[Any], to_name: str) -> int:
    """Move what a listener has stored, and return the number of its dead letters. Both stores are in one database.

    Raises `ListenerRunning`, `NameTaken`, or another `CheckpointError`.
    """
    async with open_stopped(store, name) as session, open_stopped(to_store, to_name) as destination:
        leftovers = await _find_leftovers(destination)
        letters, to_letters = DeadLetterTable(session), DeadLetterTable(destination)
        if await letters.count() and not await to_letters.exists():
            await to_letters.create()
        deadlines, to_deadlines = DeadlineTable(session), DeadlineTable(destination)
        if has_deadlines := await deadlines.has_index():
            await to_deadlines.create()
        async with session.open_transaction(None):
            # This waits for a `rebuild` or a `discard`, which do not take the listener's lock.
            await session.lock_checkpoint(name)
            rows = await load_rows(session)
            if not rows.get(name):
                raise CheckpointError(f"listener {name!r} has no checkpoint in {store}")
            for row in leftovers:
                await session.execute(f"DELETE FROM {destination.table} WHERE name = %s", row)  # noqa: S608 - our table
            for row in rows:
                await _move_row(session, row, destination.table, to_name + row.removeprefix(name))
            if has_deadlines:
                await deadlines.move_to(to_deadlines)
            return await letters.move_to(to_letters)


async def _find_leftovers(destination: Session) -> list[str]:
    """Return the rows that rule 3 allows to replace. Raises `NameTaken` if there are others."""
    name = destination.name
    rows = await load_rows(destination)
    has_checkpoint = any(text and owner_of(row, name).partition is not None for row, text in rows.items())
    record = Record.parse(rows.get(name + FIRST_PASS))
    is_premature = record is not None and record.probe is not Probe.PASSED
    if (has_checkpoint and not is_premature) or await DeadLetterTable(destination).count():
        raise NameTaken(f"another listener {name!r} has a checkpoint or dead letters there")
    return list(rows)


async def _move_row(session: Session, row: str, to_table: str, to_row: str) -> None:
    table = session.table
    if to_table == table:
        # The service's role may lack the permission to delete.
        await session.execute(f"UPDATE {table} SET name = %s WHERE name = %s", to_row, row)  # noqa: S608 - our table
        return
    copy = f"INSERT INTO {to_table} SELECT CAST(%s AS text), checkpoint FROM {table} WHERE name = %s"  # noqa: S608 - ours
    await session.execute(copy, to_row, row)
    await session.execute(f"DELETE FROM {table} WHERE name = %s", row)  # noqa: S608 - our table
