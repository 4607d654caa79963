"""The base of the three stores for PostgreSQL. They differ only in their drivers, so they can replace each other."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.driver_session import DriverSession, leaves_of
from trio_extreme.checkpoints.drivers import Connection, Database
from trio_extreme.checkpoints.postgres_session import PostgresSession
from trio_extreme.checkpoints.postgres_tables import Memory, Table
from trio_extreme.checkpoints.sql import Db, Session, SqlCheckpoints
from trio_extreme.errors import CheckpointError, refuse
from trio_extreme.model.values import utf8_size

logger = logging.getLogger("trio_extreme.listeners")

_MAX_TIMEOUT = 86_400
_MAX_SCHEMA_SIZE = 63
"""PostgreSQL cuts longer names short, so two schemas could become one."""

_RELEASE_TIME = 2.0
"""Seconds in which the server releases the lock of a process that has just ended."""
_RETRY_DELAY = 0.1


def check_options(schema: str | None, timeout: float) -> None:
    if not isinstance(timeout, int | float) or not 1 <= timeout <= _MAX_TIMEOUT:
        refuse("timeout", f"from 1 to {_MAX_TIMEOUT:,} seconds", timeout)
    if schema is not None and not _is_schema_name(schema):
        refuse("schema", f"a name of 1 to {_MAX_SCHEMA_SIZE} bytes", schema)


def _is_schema_name(schema: object) -> bool:
    return isinstance(schema, str) and 0 < utf8_size("schema", schema) <= _MAX_SCHEMA_SIZE and "\0" not in schema


class PostgresStore(SqlCheckpoints[Db]):
    """A store whose listeners each have a session, with an advisory lock for their name if it is in PostgreSQL."""

    def __init__(self, database: Database, schema: str | None) -> None:
        if schema is not None and not database.is_postgres:
            refuse("schema", "None, unless the database is PostgreSQL", schema)
        super().__init__()
        self._database = database
        self._schema = schema
        # The names whose checkpoint was reported to be in another schema than their tables.
        self._warned: set[str] = set()
        self._memories: dict[str, Memory] = {}

    def __repr__(self) -> str:
        schema = "" if self._schema is None else f" schema={self._schema}"
        return f"<{type(self).__name__} {self._database}{schema}>"

    @property
    def _is_postgres(self) -> bool:
        return self._database.is_postgres

    async def replace(self, db: Db, name: str, checkpoint: str) -> str | None:
        """Write a checkpoint in this transaction, and return the one that was stored before, or None."""
        session = db._open_session()  # noqa: SLF001 - no part of the interface
        assert isinstance(session, DriverSession)
        return await session.replace(name, checkpoint)

    async def _reserve(self, session: Session) -> None:
        deadline = trio.current_time() + _RELEASE_TIME
        while not await session.try_lock():
            if trio.current_time() >= deadline:
                raise CheckpointError(
                    f"checkpoint {session.name!r} of {self}: another listener runs with it; pass standby=True to wait "
                    "for it, or give each a name= of its own"
                )
            await trio.sleep(_RETRY_DELAY)

    def _open(self, name: str) -> AbstractAsyncContextManager[Session]:
        if self._is_postgres:
            return self._open_session(name)
        from trio_extreme.checkpoints.plain_session import open_plain_session  # noqa: PLC0415 - it loads sqlite3

        return open_plain_session(name, self, self._database)

    @asynccontextmanager
    async def _open_session(self, name: str, *, is_concurrent: bool = False) -> AsyncIterator[PostgresSession]:
        """Connect, create the tables, load the checkpoint, and keep the connection alive during the block."""
        memory = self._memories.setdefault(name, Memory())
        if is_concurrent:
            # A further connection of a running listener must not create a table that a restore has just dropped.
            memory = dataclasses.replace(memory, is_interrupted=True)
        connection = await self._database.connect()
        try:
            session = self._new_session(name, connection, memory, is_concurrent=is_concurrent)
            async with session.prepared(self._schema) as table:
                self._warn_of_other_schema(name, table)
                yield session
        except BaseException as error:
            if any(isinstance(leaf, DatabaseUnavailable) for leaf in leaves_of(error)):
                memory.is_interrupted = True
            raise
        finally:
            await connection.close()  # noqa: ASYNC102 - it is shielded

    def _new_session(
        self, name: str, connection: Connection, memory: Memory, *, is_concurrent: bool
    ) -> PostgresSession:
        return PostgresSession(name, self, connection, memory, is_concurrent=is_concurrent)

    def _warn_of_other_schema(self, name: str, table: Table) -> None:
        if self._schema is not None or table.current_schema in (None, table.schema) or name in self._warned:
            return
        self._warned.add(name)
        logger.warning(
            "checkpoint %(name)r of %(store)s is in schema %(found)r, but new tables are created in %(current)r. If "
            "another read model uses this checkpoint too, each misses events. Pass schema=%(current)r for a checkpoint "
            "of its own, which starts at the beginning, or schema=%(found)r to keep this one",
            {"name": name, "store": self, "found": table.schema, "current": table.current_schema},
        )
