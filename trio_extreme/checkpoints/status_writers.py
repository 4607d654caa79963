"""Opens the connection over which `run_listeners` writes its rows of the status tables, in PostgreSQL or SQLite."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Protocol

from trio_extreme.checkpoints.driver_store import is_in_postgres
from trio_extreme.checkpoints.sql.statuses import StatusTable
from trio_extreme.checkpoints.sql.store import OBSERVER, SqlCheckpoints, open_session
from trio_extreme.checkpoints.status_session import open_shared_writer
from trio_extreme.errors import CheckpointError


class StatusWriter(Protocol):
    """One connection. If a method raises an error, the connection has to be replaced."""

    async def write(self, texts: Mapping[str, str]) -> dict[str, CheckpointError]:
        """Write the statuses of the rows with these ids. Return the errors that concern single rows."""
        ...

    async def leave(self) -> None:
        """Remove the rows that can be removed at once. Create missing tables if there is time."""


class _SqliteWriter:
    def __init__(self, table: StatusTable, row_id: str) -> None:
        self._table = table
        self._row_id = row_id

    async def write(self, texts: Mapping[str, str]) -> dict[str, CheckpointError]:
        await self._table.write(self._row_id, texts[self._row_id])
        return {}

    async def leave(self) -> None:
        await self._table.remove(self._row_id)


@asynccontextmanager
async def open_status_writer(
    stores: Mapping[str, SqlCheckpoints[Any]], is_over: Callable[[], bool]
) -> AsyncIterator[StatusWriter]:
    """Connect for stores that have the same `login_of`. Their keys are the ids of their rows.

    Once `is_over` returns True, a `write` may return early, to leave time for `leave`. Any thread may call it.
    """
    if shared := {key: store for key, store in stores.items() if is_in_postgres(store)}:
        async with open_shared_writer(shared, is_over) as writer:
            yield writer
        return
    ((row_id, store),) = stores.items()
    async with open_session(store, OBSERVER) as session:
        table = StatusTable(session)
        await table.prepare()
        yield _SqliteWriter(table, row_id)
