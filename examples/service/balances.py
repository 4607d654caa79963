"""The read model: a table with the balance of each account, in SQLite or PostgreSQL."""

import sqlite3
from contextlib import closing
from decimal import Decimal
from string.templatelib import Template
from typing import Any

import trio

from trio_extreme import (
    ALL,
    Connection,
    DeadLetter,
    Filter,
    Handlers,
    Listener,
    PostgresCheckpoints,
    SqliteCheckpoints,
    TypedEvent,
)

from .accounts import PREFIX, TYPES, Deposited, Withdrawn

SETUP = "CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, cents BIGINT NOT NULL)"
SELECT = "SELECT cents FROM balances WHERE account = ?"


class Unavailable(Exception):
    """The database cannot be reached."""


def add(stream: str, amount: Decimal) -> Template:
    """Return the statement that changes the balance of an account. It is the same for both databases."""
    return t"""
        INSERT INTO balances VALUES ({stream.removeprefix(PREFIX)}, {int(amount * 100)})
        ON CONFLICT (account) DO UPDATE SET cents = balances.cents + excluded.cents
    """


class Balances:
    """The table, and the listener that fills it. `database` is a PostgreSQL URL or the path of an SQLite file."""

    def __init__(self, conn: Connection, database: str) -> None:
        self._database = database
        is_postgres = database.startswith(("postgres://", "postgresql://"))
        self._select = self._select_in_postgres if is_postgres else self._select_in_sqlite
        self._health_checks = trio.CapacityLimiter(2)
        store = (PostgresCheckpoints if is_postgres else SqliteCheckpoints)(database, setup=SETUP)
        handlers = Handlers(TYPES)
        handlers.on(Deposited)(self._deposited)
        handlers.on(Withdrawn)(self._withdrawn)
        self.listener = Listener(
            conn,
            ALL,
            handlers,
            filter=Filter.by_stream(PREFIX),
            checkpoints=store,
            name="balances",
            standby=True,
            batch=500,
            on_error=DeadLetter(),
        )

    async def _deposited(self, event: TypedEvent[Deposited], db: Any) -> None:
        db.defer(add(event.stream, event.body.amount))

    async def _withdrawn(self, event: TypedEvent[Withdrawn], db: Any) -> None:
        db.defer(add(event.stream, -event.body.amount))

    async def of(self, account: str) -> Decimal | None:
        """Return the balance of an account, or None if it has no events. Raises `Unavailable`."""
        row = await trio.to_thread.run_sync(self._select, SELECT, account)
        return None if row is None else Decimal(row[0]).scaleb(-2)

    async def is_reachable(self) -> bool:
        """Return whether the database answers this replica, even if a migration has locked the table."""
        try:
            # Queries that wait for that lock may have taken all of Trio's default threads.
            await trio.to_thread.run_sync(self._select, "SELECT 1", limiter=self._health_checks)
        except Unavailable:
            return False
        return True

    def _select_in_sqlite(self, sql: str, *parameters: str) -> Any:
        with closing(sqlite3.connect(self._database)) as connection:
            return connection.execute(sql, parameters).fetchone()

    def _select_in_postgres(self, sql: str, *parameters: str) -> Any:
        import psycopg  # noqa: PLC0415 - only PostgreSQL needs it

        try:
            # A busy service would take the connection from a pool.
            with psycopg.connect(self._database, connect_timeout=2) as connection:
                return connection.execute(sql.replace("?", "%s"), parameters).fetchone()
        except psycopg.OperationalError as error:
            raise Unavailable from error
