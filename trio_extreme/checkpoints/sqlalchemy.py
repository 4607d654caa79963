"""Checkpoints in the database of an engine of SQLAlchemy, which is imported when a store is created."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trio_extreme.checkpoints.loans import Loan
from trio_extreme.checkpoints.postgres_store import PostgresStore, check_options
from trio_extreme.model.extras import is_installed

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["SqlAlchemyCheckpoints"]


class SqlAlchemyCheckpoints(PostgresStore[Any]):
    """A store for handlers that write through SQLAlchemy 2: `handle(event, db)`. Each event counts exactly once.

    With an `AsyncEngine` and an `aio.Listener`, `db` is an `AsyncSession`. With an `Engine` and a `blocking.Listener`,
    it is a `Session`. The listener flushes it after each call, and commits it together with the checkpoint.

    On PostgreSQL, with psycopg, psycopg2 or asyncpg, it has the table, the lock and the promises of
    `PostgresCheckpoints`, and `schema` and `timeout` mean the same. Each listener has one connection, which is made as
    the engine makes its own, but is never in its pool. On other databases there is no lock, and a listener keeps one
    connection of the pool.
    """

    _transaction_class = Loan

    def __init__(self, engine: Engine | AsyncEngine, *, schema: str | None = None, timeout: float = 10.0) -> None:
        try:
            from trio_extreme.checkpoints.sqlalchemy_connection import Database  # noqa: PLC0415 - it is optional
        except ImportError as error:
            if is_installed("sqlalchemy"):
                raise
            raise ImportError("SqlAlchemyCheckpoints needs the package SQLAlchemy: pip install sqlalchemy") from error
        check_options(schema, timeout)
        super().__init__(Database(engine, timeout), schema)
