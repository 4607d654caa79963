"""Checkpoints in the database of an engine of SQLAlchemy, which is imported when a store is created."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from trio_extreme.checkpoints.drivers.framework import FrameworkTransaction
from trio_extreme.checkpoints.sql.driver_store import DriverStore

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker
    from sqlalchemy.orm import sessionmaker

__all__ = ["SqlAlchemyCheckpoints"]


class SqlAlchemyCheckpoints(DriverStore[Any]):
    """A store for handlers that write through SQLAlchemy 2: `handle(event, db)`. Each event is applied exactly once.

    `engine` is your `sessionmaker` or `async_sessionmaker`, whose class, options and hooks then apply, or only an
    engine. Under `aio` it must be async, and `db` is an `AsyncSession`. Under `blocking`, `db` is a `Session`. Each
    event gets a new session, which the listener flushes and commits together with the checkpoint. Its `after_commit`
    hooks run after that commit. If one raises, the listener ends with `CheckpointError`.

    On PostgreSQL, with psycopg, psycopg2 or asyncpg, it has the table, the lock and the guarantees of
    `PostgresCheckpoints`, and `schema`, `timeout` and `pool_size` mean the same. On other databases there is no lock.
    Each listener has one connection, which is made as the engine makes its own. On PostgreSQL and MySQL it is not in
    the engine's pool.
    """

    _transaction_class = FrameworkTransaction
    _driver = "sqlalchemy"
    _if_missing = "SqlAlchemyCheckpoints needs the package SQLAlchemy: pip install sqlalchemy"

    def __init__(
        self,
        engine: Engine | AsyncEngine | sessionmaker[Any] | async_sessionmaker[Any],
        *,
        schema: str | None = None,
        timeout: float = 10.0,
        pool_size: int | None = None,
    ) -> None:
        super().__init__(engine, schema, timeout, pool_size)
        cast("Any", self._database).warn(self, schema)
