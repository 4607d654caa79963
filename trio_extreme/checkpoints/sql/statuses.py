"""The table in which each replica publishes the status of its listeners, as JSON: format 1. Losing it loses nothing."""

from typing import Final

from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.checkpoints.sql.statements import SQLITE
from trio_extreme.errors import CheckpointError

STATUSES: Final = "trio_extreme_replicas"

CREATE: Final = (
    "CREATE TABLE IF NOT EXISTS {table} (id TEXT PRIMARY KEY, updated DOUBLE PRECISION NOT NULL, status TEXT NOT NULL)"
)
WRITE: Final = """
    INSERT INTO {table} (id, updated, status) VALUES (%s, {now}, %s)
    ON CONFLICT (id) DO UPDATE SET updated = excluded.updated, status = excluded.status
"""
KEPT_FOR: Final = 3600
"""Seconds after which a starting replica deletes a row. Replicas that have failed or were killed leave theirs."""
PURGE: Final = f"DELETE FROM {{table}} WHERE updated < {{now}} - {KEPT_FOR}"  # noqa: S608 - a constant

POSTGRES_NOW: Final = "date_part('epoch', clock_timestamp())"


class Postponed(CheckpointError):
    """A status was not written because of a lock. Another attempt is cheap, so it can follow soon."""


class StatusTable:
    """The rows of all replicas. Times are seconds since 1970 on the database's clock, so no replica's clock matters."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._name = session.table_beside(STATUSES)
        is_sqlite = session.statements is SQLITE
        self._now = "(julianday('now') - 2440587.5) * 86400" if is_sqlite else POSTGRES_NOW

    async def prepare(self) -> None:
        if not await self._session.can_read(STATUSES):
            await self._session.create_table(self._format(CREATE))
        await self._session.execute(self._format(PURGE))

    async def write(self, replica: str, status: str) -> None:
        await self._session.execute(self._format(WRITE), replica, status)

    async def remove(self, replica: str) -> None:
        await self._session.execute(self._format("DELETE FROM {table} WHERE id = %s"), replica)

    async def read(self, seconds: float) -> list[tuple[str, float]]:
        """Return the statuses that are at most this old, each with its age in seconds, newest first."""
        if not await self._session.can_read(STATUSES):
            return []
        sql = "SELECT status, {now} - updated FROM {table} WHERE updated >= {now} - %s ORDER BY updated DESC"
        return [(status, age) for status, age in await self._session.query(self._format(sql), seconds)]

    def _format(self, sql: str) -> str:
        return sql.format(table=self._name, now=self._now)
