"""The base of the stores for psycopg, SQLAlchemy and Django. They differ only in their drivers."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.drivers.base import Database
from trio_extreme.checkpoints.sql.driver_session import DriverSession
from trio_extreme.checkpoints.sql.errors import leaves_of
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.postgres.tables import Memory
from trio_extreme.checkpoints.sql.session import Db, Session
from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.errors import CheckpointError, refuse
from trio_extreme.model.extras import is_installed
from trio_extreme.model.values import utf8_size

_MAX_TIMEOUT = 86_400
_MAX_SCHEMA_SIZE = 63
"""PostgreSQL cuts longer names short, so two schemas could become one."""

_RELEASE_TIME = 2.0
"""Seconds in which the server releases the lock of a process that has just ended."""
_RETRY_DELAY = 0.1

_NOT_PICKLED = ("_database", "_holders", "_standbys", "_memories")


def _is_schema_name(schema: object) -> bool:
    return isinstance(schema, str) and 0 < utf8_size("schema", schema) <= _MAX_SCHEMA_SIZE and "\0" not in schema


class DriverStore(SqlCheckpoints[Db]):
    """A store whose listeners each have a session, with an advisory lock for their name if it is in PostgreSQL."""

    #: The package that it needs, and its module in `drivers/`.
    _driver: str
    _if_missing: str

    def __init__(self, address: object, schema: str | None, timeout: float) -> None:
        try:
            driver = import_module(f"trio_extreme.checkpoints.drivers.{self._driver}")
        except ImportError as error:
            if is_installed(self._driver):
                raise
            raise ImportError(self._if_missing) from error
        if not isinstance(timeout, int | float) or not 1 <= timeout <= _MAX_TIMEOUT:
            refuse("timeout", f"from 1 to {_MAX_TIMEOUT:,} seconds", timeout)
        if schema is not None and not _is_schema_name(schema):
            refuse("schema", f"a name of 1 to {_MAX_SCHEMA_SIZE} bytes", schema)
        self._database: Database = driver.Database(address, timeout)
        if schema is not None and not self._database.is_postgres:
            refuse("schema", "None, unless the database is PostgreSQL", schema)
        super().__init__()
        self._address, self._schema, self._timeout = address, schema, timeout
        self._memories: dict[str, Memory] = {}

    def __repr__(self) -> str:
        schema = "" if self._schema is None else f" schema={self._schema}"
        return f"<{type(self).__name__} {self._database}{schema}>"

    def __getstate__(self) -> dict[str, Any]:
        # A pickle then names no internal class, so those can move.
        return {name: value for name, value in vars(self).items() if name not in _NOT_PICKLED}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        DriverStore.__init__(self, state["_address"], state["_schema"], state["_timeout"])

    async def _reserve(self, session: Session) -> None:
        deadline = trio.current_time() + _RELEASE_TIME
        while not await session.try_lock():
            if trio.current_time() >= deadline:
                raise CheckpointError(
                    f"checkpoint {session.name!r} of {self}: another listener runs with it; pass standby=True to wait "
                    "for it, or give each a name= of its own"
                )
            await trio.sleep(_RETRY_DELAY)

    @asynccontextmanager
    async def _open(self, name: str, *, is_concurrent: bool = False) -> AsyncIterator[Any]:
        """Connect, create the tables, load the checkpoint, and keep the connection alive during the block."""
        memory = self._memories.setdefault(name, Memory())
        if is_concurrent:
            # A further connection of a running listener must not create a table that a restore has just dropped.
            memory = dataclasses.replace(memory, is_interrupted=True)
        connection = await self._database.connect()
        try:
            session = self._session_class()(name, self, connection, memory, is_concurrent=is_concurrent)
            async with session.prepared(self._schema):
                yield session
        except BaseException as error:
            if any(isinstance(leaf, DatabaseUnavailable) for leaf in leaves_of(error)):
                memory.is_interrupted = True
            raise
        finally:
            await connection.close()  # noqa: ASYNC102 - it is shielded

    def _session_class(self) -> type[DriverSession]:
        return PostgresSession if self._database.is_postgres else DriverSession
