"""The session of a framework's store in a database other than PostgreSQL. It has no lock, so replicas compete."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from trio_extreme.checkpoints.driver_session import DriverSession
from trio_extreme.checkpoints.drivers import Database
from trio_extreme.checkpoints.postgres_errors import is_operational, unwrap
from trio_extreme.checkpoints.sql import TABLE_NAME, Move, Session
from trio_extreme.checkpoints.sqlite import FAILURES_OF_FILE, code_of
from trio_extreme.errors import CheckpointError

# MySQL needs a length for a key.
_CREATE = f"CREATE TABLE IF NOT EXISTS {TABLE_NAME} (name VARCHAR(255) PRIMARY KEY, checkpoint TEXT NOT NULL)"
_LOAD = "SELECT checkpoint FROM trio_extreme_checkpoints WHERE name = %s"
_INSERT = "INSERT INTO trio_extreme_checkpoints (checkpoint, name) VALUES (%s, %s)"
_LOCK_ROW = "UPDATE trio_extreme_checkpoints SET checkpoint = checkpoint WHERE name = %s"
_REPLACE = "UPDATE trio_extreme_checkpoints SET checkpoint = %s WHERE name = %s"
_UPDATE = f"{_REPLACE} AND checkpoint = %s"


@asynccontextmanager
async def open_plain_session(name: str, store: object, database: Database) -> AsyncIterator[Session]:
    """Connect, create the table, and load the checkpoint."""
    connection = await database.connect()
    try:
        session = _PlainSession(name, store, connection)
        await session.prepare()
        yield session
    finally:
        await connection.close()  # noqa: ASYNC102 - it is shielded


class _PlainSession(DriverSession):
    async def prepare(self) -> None:
        await self._run_own(self._prepare)

    async def try_lock(self) -> bool:
        await trio.lowlevel.checkpoint_if_cancelled()
        return True

    async def replace(self, name: str, checkpoint: str) -> str | None:
        await self.query(_LOCK_ROW, name)
        rows = await self.query(_LOAD, name)
        await self.query(_REPLACE if rows else _INSERT, checkpoint, name)
        return str(rows[0][0]) if rows else None

    def _is_failure_of_database(self, error: Exception) -> bool:
        cause = unwrap(error)
        if isinstance(cause, sqlite3.Error) and (code_of(cause) in FAILURES_OF_FILE or "same thread" in str(cause)):
            return True
        return self._may_pass(error)

    def _may_pass(self, error: Exception) -> bool:
        cause = unwrap(error)
        if isinstance(cause, sqlite3.Error):
            # SQLite's OperationalError also stands for a missing table.
            return self.is_lost or code_of(cause) in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
        return self.is_lost or is_operational(error)

    def _explain(self, error: Exception) -> CheckpointError:
        return self._unavailable(error) if self._may_pass(error) else self._failed(error)

    def _prepare(self) -> None:
        try:
            self._load()
        except self.driver_error:
            # Only now: a user may lack the right to create tables.
            self.connection.execute(_CREATE)
            self._load()

    def _select(self) -> str | None:
        rows = self.connection.fetch(_LOAD, self.name)
        return str(rows[0][0]) if rows else None

    def _update(self, move: Move) -> bool:
        if move.old is not None:
            return self.connection.execute(_UPDATE, move.new, self.name, move.old).changed == 1
        try:
            self.connection.execute(_INSERT, move.new, self.name)
        except self.driver_error as error:
            # The name that PEP 249 gives it, in each framework.
            if type(error).__name__ != "IntegrityError":
                raise
            return False
        return True
