"""The driver of `SqlAlchemyCheckpoints`."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache, partial
from itertools import count
from typing import Any, TypeVar

import sqlalchemy
from sqlalchemy import event, orm

from trio_extreme.checkpoints.drivers import base
from trio_extreme.checkpoints.drivers.base import Status
from trio_extreme.checkpoints.drivers.framework import FrameworkConnection, require_api
from trio_extreme.checkpoints.drivers.jobs import Start, start_in_thread
from trio_extreme.checkpoints.sql.session import OWN_TRANSACTION, check_statement
from trio_extreme.checkpoints.sql.statements import Result
from trio_extreme.errors import CheckpointError, InvalidArgument

T = TypeVar("T")

_DRIVERS = ("psycopg", "psycopg2", "asyncpg")
"""Those for PostgreSQL that let a heartbeat wait for a statement of the handler."""

_LISTENER = "trio_extreme_listener"
"""The execution option that leads from a connection of a store to the function that takes its errors."""


class Database(base.Database):
    """The database of an engine."""

    has_framework = True
    source_of_address = "the engine's URL"

    def __init__(self, engine: Any, timeout: float) -> None:
        super().__init__(timeout)
        self.engine = getattr(engine, "sync_engine", engine)
        if not isinstance(self.engine, sqlalchemy.Engine):
            # Without the value, which may be a URL with a password.
            raise InvalidArgument(f"engine must be an Engine or an AsyncEngine, not a {type(engine).__name__}")
        self.async_engine = None if engine is self.engine else engine
        self.dialect = self.engine.name
        if self.is_postgres and self.engine.driver not in _DRIVERS:
            raise InvalidArgument(f"engine must use one of {', '.join(_DRIVERS)}, not {self.engine.driver}")
        if isinstance(self.engine.pool, sqlalchemy.SingletonThreadPool):
            raise InvalidArgument(
                "engine has a database for each thread, and the store uses several: use a file, or pass "
                "poolclass=StaticPool and connect_args={'check_same_thread': False}"
            )
        # Only an engine can have this listener.
        if not event.contains(self.engine, "handle_error", _pass_on_error):
            event.listen(self.engine, "handle_error", _pass_on_error)

    def __repr__(self) -> str:
        url = self.engine.url
        parts = {"host": url.host, "port": url.port, "dbname": url.database}
        # The rest of a password with an unescaped @ ends up in these.
        if "@" in f"{url.host}{url.database}":
            parts = {}
        return " ".join(f"{key}={value}" for key, value in parts.items() if value) or f"of {url.drivername}"

    async def _prepare_login(self) -> tuple[Callable[[], Connection], Start]:
        if self.async_engine is None:
            require_api("trio_extreme.blocking", "SqlAlchemyCheckpoints with an Engine")
            return partial(self._connect, start_in_thread, None), start_in_thread
        loop = require_api("trio_extreme.aio", "SqlAlchemyCheckpoints with an AsyncEngine").loop
        assert loop is not None
        start = partial(_start_on_loop, loop)
        return partial(self._connect, start, loop), start

    def _connect(self, start: Start, loop: asyncio.AbstractEventLoop | None) -> Connection:
        # A pool of its own logs in as the engine's does, with its events. So no lock or timeout can get into that one.
        pool = self.engine.pool.recreate() if self.is_postgres else None
        if pool is not None and self.engine.driver == "psycopg2":
            event.listen(pool, "connect", _try_transaction, insert=True)
        pooled = self.engine.raw_connection() if pool is None else pool.connect()
        try:
            connection = sqlalchemy.Connection(self.engine, pooled)
            with suppress(NotImplementedError):
                # This keeps the level, and turns AUTOCOMMIT off.
                level = connection.get_isolation_level()
                pooled.rollback()
                connection.execution_options(isolation_level=level)
            return Connection(self, connection, pool, start, loop)
        except BaseException:
            pooled.invalidate()
            raise

    def _explain(self, error: Exception) -> CheckpointError:
        failure = super()._explain(error)
        if "@" in f"{self.engine.url.host}{self.engine.url.database}":
            return type(failure)(f"{self.title} cannot be reached; write an @ in the password of its URL as %40")
        return failure


class Connection(FrameworkConnection):
    """A `sqlalchemy.Connection`, and the session that the handler has on it."""

    database: Database

    def __init__(
        self,
        database: Database,
        connection: sqlalchemy.Connection,
        pool: sqlalchemy.Pool | None,
        start: Start,
        loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        super().__init__(database, connection.connection.driver_connection, start)
        self._is_asyncpg = database.engine.driver == "asyncpg"
        self.forgets_plans = not self._is_asyncpg
        self._connection = connection
        self._dbapi = connection.connection.dbapi_connection
        self._pool = pool
        self._loop = loop
        self._transaction: sqlalchemy.RootTransaction | None = None
        self._session: Any = None
        connection.execution_options(**{_LISTENER: self._note_error})
        event.listen(connection, "begin", self._refuse_handler)
        event.listen(connection, "commit", self._refuse_handler)
        event.listen(connection, "before_cursor_execute", self._check_statement)

    def cut(self, reason: str) -> None:
        super().cut(reason)
        if self._is_asyncpg and self._loop is not None:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self.driver.terminate)

    async def flush(self) -> None:
        if self._loop is None:
            self._session.flush()
        elif self._session.new or self._session.identity_map:
            await self._session.flush()

    def execute(self, sql: str, *parameters: object) -> Result:
        self._refuse_if_lost()
        if self._transaction is not None:
            return self._execute(sql, parameters)
        with self._connection.begin():
            return self._execute(sql, parameters)

    def begin(self) -> None:
        self._refuse_if_lost()
        self._transaction = self._connection.begin()

    def commit(self) -> None:
        assert self._transaction is not None
        if self._session is not None:
            # It ends only the savepoints that the handler has left open. Closing would roll them back.
            self._sync_session().commit()
        self._close_session()
        self._transaction.commit()
        self._transaction = None

    def roll_back(self) -> None:
        try:
            self._close_session()
        finally:
            self._transaction = None
            self._connection.rollback()
        self._refuse_if_lost()
        # SQLAlchemy does not know of a transaction that a heartbeat has begun after a failed flush.
        self._dbapi.rollback()

    def status(self) -> Status:
        self._refuse_if_lost()
        return super().status() if self._transaction is not None and self._transaction.is_active else Status.ENDED

    def _find_db(self) -> object:
        if self._session is None:
            # The session's `commit` only flushes.
            options: Any = {"join_transaction_mode": "rollback_only", "expire_on_commit": False}
            options["close_resets_only"] = False
            if self.database.async_engine is None:
                self._session = orm.Session(self._connection, **options)
            else:
                from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession  # noqa: PLC0415 - it needs greenlet

                self._session = AsyncSession(AsyncConnection(self.database.async_engine, self._connection), **options)
        return self._session

    def _is_in_transaction(self) -> bool:
        return self._transaction is not None

    def _is_closed(self) -> bool:
        if self._connection.invalidated or self._connection.closed:
            return True
        return bool(self.driver.is_closed() if self._is_asyncpg else getattr(self.driver, "closed", False))

    def _close(self) -> None:
        if not self.is_lost and self._pool is None:
            self._connection.close()
            return
        # Unlike a return to its pool, this needs no answer from the server.
        self._connection.invalidate()
        self._connection.close()

    def _execute(self, sql: str, parameters: tuple[object, ...]) -> Result:
        result = self._connection.execute(_as_text(sql), {f"p{index}": each for index, each in enumerate(parameters)})
        return Result([tuple(row) for row in result], 0) if result.returns_rows else Result([], result.rowcount)

    def _sync_session(self) -> orm.Session:
        session: orm.Session = getattr(self._session, "sync_session", self._session)
        return session

    def _close_session(self) -> None:
        session, self._session, self._report = self._sync_session(), None, None
        if session is not None:
            session.close()

    def _note_error(self, error: BaseException) -> None:
        if self._report is not None:
            self._report(error)

    def _refuse_handler(self, _: object) -> None:
        # After a rollback or a lost connection, the session would begin a transaction of its own.
        if self._report is not None:
            raise CheckpointError(
                f"the handler has ended its transaction, or went on after a failure; {OWN_TRANSACTION}"
            )

    def _check_statement(self, _connection: object, _cursor: object, sql: str, *_: object) -> None:
        if self._report is not None:
            check_statement(sql)


def _try_transaction(driver: Any, _record: object) -> None:
    """Run the first transaction of a connection of psycopg2, and raise the reason if it is refused."""
    try:
        with driver.cursor() as cursor:
            cursor.execute("SELECT 1")
        driver.rollback()
    except driver.OperationalError as error:
        # If a pool sends its reason and closes the connection, psycopg2's error only tells of the closing.
        reason = driver.info.error_message or str(error)
        driver.close()
        raise driver.OperationalError(reason) from error


def _pass_on_error(context: Any) -> None:
    note = None if context.connection is None else context.connection.get_execution_options().get(_LISTENER)
    if note is not None:
        note(context.original_exception)


def _start_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], T]) -> Future[T]:
    """Start a blocking function of SQLAlchemy in a greenlet, which waits for the driver on this loop."""
    from sqlalchemy.ext.asyncio import AsyncSession  # noqa: PLC0415 - it needs greenlet

    # An unused session is the public way to such a greenlet.
    coroutine = AsyncSession().run_sync(lambda _: function())
    try:
        return asyncio.run_coroutine_threadsafe(coroutine, loop)
    except RuntimeError:
        coroutine.close()
        raise


@lru_cache(maxsize=100)
def _as_text(sql: str) -> sqlalchemy.TextClause:
    """Return a statement with the placeholders of `text`, which work with every driver."""
    numbers = count()
    replacements = {"%%": "%", ":": "\\:"}
    return sqlalchemy.text(re.sub("%s|%%|:", lambda found: replacements.get(found[0]) or f":p{next(numbers)}", sql))
