"""Checkpoints in the database of an engine of SQLAlchemy, which is imported when a store is created."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trio_extreme.checkpoints.drivers.framework import FrameworkTransaction
from trio_extreme.checkpoints.sql.driver_store import DriverStore

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["SqlAlchemyCheckpoints"]


class SqlAlchemyCheckpoints(DriverStore[Any]):
    """A store for handlers that write through SQLAlchemy 2: `handle(event, db)`. Each event counts exactly once.

    With an `AsyncEngine` and an `aio.Listener`, `db` is an `AsyncSession`. With an `Engine` and a `blocking.Listener`,
    it is a `Session`. The listener flushes it after each call, and commits it together with the checkpoint.

    On PostgreSQL, with psycopg, psycopg2 or asyncpg, it has the table, the lock and the promises of
    `PostgresCheckpoints`, and `schema` and `timeout` mean the same. Each listener has one connection, which is made as
    the engine makes its own, but is never in its pool. On other databases there is no lock, and a listener keeps one
    connection of the pool.
    """

    _transaction_class = FrameworkTransaction
    _driver = "sqlalchemy"
    _if_missing = "SqlAlchemyCheckpoints needs the package SQLAlchemy: pip install sqlalchemy"

    def __init__(self, engine: Engine | AsyncEngine, *, schema: str | None = None, timeout: float = 10.0) -> None:
        super().__init__(engine, schema, timeout)
