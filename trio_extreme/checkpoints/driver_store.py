"""The base of the stores for psycopg, SQLAlchemy and Django. They differ only in their drivers."""

from abc import abstractmethod
from collections.abc import AsyncIterator, Hashable
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from types import ModuleType
from typing import Any, TypeGuard

import trio

from trio_extreme.checkpoints.base import NAME_IS_TAKEN, DatabaseUnavailable
from trio_extreme.checkpoints.drivers.base import Database
from trio_extreme.checkpoints.drivers.checkpoint_facts import CheckpointFacts
from trio_extreme.checkpoints.drivers.session import DriverSession
from trio_extreme.checkpoints.sql.errors import leaves_of
from trio_extreme.checkpoints.sql.postgres.pool import Pool, logging_in, make_room, using_pool
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.postgres.setup_retries import ChooseLimit, until_set_up
from trio_extreme.checkpoints.sql.postgres.shared_setup import Start, announcing
from trio_extreme.checkpoints.sql.session import Session, TransactionHandle
from trio_extreme.checkpoints.sql.store import OBSERVER, SqlCheckpoints
from trio_extreme.checkpoints.version import ReadModelVersion
from trio_extreme.errors import CheckpointError, InvalidArgument, refuse
from trio_extreme.model.extras import is_installed
from trio_extreme.model.secrets import Secret, clears_locals
from trio_extreme.model.values import check_integer, utf8_size

_MAX_TIMEOUT = 86_400
_MAX_SCHEMA_SIZE = 63
"""PostgreSQL cuts longer names short, so two schemas could become one."""

_RELEASE_TIME = 2.0
"""Seconds in which the server releases the lock of a process that has just ended."""
_RETRY_DELAY = 0.1

_NOT_PICKLED = ("_database", "_dialect", "_shares_connection", "_holders", "_standbys", "_memories", "_starts")


def _is_schema_name(schema: object) -> bool:
    return isinstance(schema, str) and 0 < utf8_size("schema", schema) <= _MAX_SCHEMA_SIZE and "\0" not in schema


class DriverStore[Db: TransactionHandle](SqlCheckpoints[Db]):
    """A store whose listeners each have a session, with an advisory lock for their name if it is in PostgreSQL."""

    #: The package that it needs.
    _driver: str
    _if_missing: str
    _read_model_version: ReadModelVersion | None = None
    #: The `setup` of a framework's store.
    _tables: Any = None

    def __init__(self, address: object, schema: str | None, timeout: float, pool_size: int | None) -> None:
        try:
            driver = self._import_driver()
        except ImportError as error:
            if is_installed(self._driver):
                raise
            raise ImportError(self._if_missing) from error
        if not isinstance(timeout, int | float) or not 1 <= timeout <= _MAX_TIMEOUT:
            refuse("timeout", f"from 1 to {_MAX_TIMEOUT:,} seconds", timeout)
        if schema is not None and not _is_schema_name(schema):
            refuse("schema", f"a name of 1 to {_MAX_SCHEMA_SIZE} bytes", schema)
        if pool_size is not None:
            check_integer("pool_size", pool_size, 1, wanted="None, or a number of connections, 1 or more")
        self._database: Database = driver.Database(address, timeout)
        if schema is not None and not self._database.is_postgres:
            refuse("schema", "None, unless the database is PostgreSQL", schema)
        super().__init__()
        self._address = address
        self._schema = schema
        self._timeout = timeout
        self._pool_size = pool_size
        self._dialect = self._database.dialect
        self._shares_connection = self._database.shares_connection
        self._memories: dict[str, CheckpointFacts] = {}
        self._starts: list[Start] = []

    def _use_version(self, version: ReadModelVersion | None, tables: object = None) -> None:
        """Check and take the arguments `version` and, for a framework's store, `setup`."""
        if version is None:
            if tables is not None:
                raise InvalidArgument("setup needs a version: pass version=, or create the tables in a migration")
            return
        if not isinstance(version, ReadModelVersion):
            refuse("version", "None or a ReadModelVersion", version)
        if not self._database.is_postgres:
            refuse("version", "None, unless the database is PostgreSQL", version)
        if self._schema is not None:
            refuse("schema", "None, because the version is the schema", self._schema)
        if tables is not None:
            self._tables = self._database.use_tables(tables, version.schema)
        self._schema = version.schema
        self._read_model_version = version

    @abstractmethod
    def _import_driver(self) -> ModuleType:
        """Return its module in `drivers/`. Use an import statement, so that tools such as PyInstaller find it."""

    def __repr__(self) -> str:
        schema = "" if self._schema is None else f" schema={self._schema}"
        return f"<{type(self).__name__} {self._database}{schema}>"

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in _NOT_PICKLED}

    @clears_locals  # The state has the password.
    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        DriverStore.__init__(self, state["_address"], state["_schema"], state["_timeout"], state["_pool_size"])
        if self._tables is not None and self._schema is not None:
            self._database.use_tables(self._tables, self._schema)

    async def _reserve(self, session: Session) -> None:
        deadline = trio.current_time() + _RELEASE_TIME
        while not await session.try_lock():
            if trio.current_time() >= deadline:
                raise CheckpointError(
                    f"checkpoint {session.name!r} of {self}: another listener runs with it; {NAME_IS_TAKEN}"
                )
            await trio.sleep(_RETRY_DELAY)

    @asynccontextmanager
    async def _open(self, name: str) -> AsyncIterator[Any]:
        """Connect, create the tables, load the checkpoint, and keep the connection alive during the block."""

        async def attempt(limit: ChooseLimit) -> DriverSession:
            memory = self._memories.get(name)
            is_start = name != OBSERVER and (memory is None or not memory.is_set_up)
            with announcing(self._starts, name) if is_start else nullcontext() as start:
                return await stack.enter_async_context(self._open_once(name, limit, start=start))

        async with AsyncExitStack() as stack:
            yield await until_set_up(attempt, self, self._timeout / 2)

    @asynccontextmanager
    async def _open_once(
        self,
        name: str,
        choose_lock_limit: ChooseLimit,
        session_class: type[DriverSession] | None = None,
        *,
        start: Start | None = None,
    ) -> AsyncIterator[DriverSession]:
        session_class = session_class or self._session_class()
        memory = self._memories.setdefault(name, CheckpointFacts())
        try:
            connection = await self._database.connect()
        except DatabaseUnavailable:
            make_room(self._database)
            raise
        try:
            session = session_class(name, self, connection, memory, is_concurrent=False)
            if isinstance(session, PostgresSession):
                session.choose_lock_limit = choose_lock_limit
                session.start = start
            async with AsyncExitStack() as stack:
                with logging_in(connection):
                    await stack.enter_async_context(session.prepared(self._schema))
                yield session
        except BaseException as error:
            if any(isinstance(leaf, DatabaseUnavailable) for leaf in leaves_of(error)):
                memory.is_interrupted = True
            raise
        finally:
            await connection.close()  # noqa: ASYNC102 - it is shielded

    def _scripts(self) -> tuple[str, str]:
        """Return the SQL of `setup` and of `configure`. The store of a framework has neither."""
        return "", ""

    def _session_class(self) -> type[DriverSession]:
        return PostgresSession if self._database.is_postgres else DriverSession

    def _login_source(self) -> object:
        """Return the object that determines where and how the store logs in."""
        return self._address


def is_in_postgres(store: object) -> TypeGuard[DriverStore[Any]]:
    return isinstance(store, DriverStore) and store._database.is_postgres


def lock_timeout_of(store: object) -> float | None:
    """Return the `timeout` of a store that has PostgreSQL's locks, or None for any other."""
    return store._timeout if is_in_postgres(store) else None


def version_of(store: object) -> ReadModelVersion | None:
    return store._read_model_version if isinstance(store, DriverStore) else None


def storage_of(store: object) -> Hashable:
    """Return a value that is equal for two stores that are known to keep the same checkpoints."""
    if isinstance(store, DriverStore):
        return _key_of(store._address), store._schema
    return getattr(store, "_identity", id(store))


def login_of(store: object) -> Hashable:
    """Return a value that is equal for two stores whose new sessions in PostgreSQL are known to be alike."""
    if is_in_postgres(store):
        return _key_of(store._login_source()), store._timeout
    return id(store)


def _key_of(address: object) -> Hashable:
    # A `dsn` function can be any callable object.
    return Secret(address if _can_hash(address) else id(address))


def _can_hash(value: object) -> bool:
    try:
        hash(value)
    except TypeError:
        return False
    return True


def pool_of(store: DriverStore[Any]) -> AbstractContextManager[Pool]:
    return using_pool(store, store._database, store._pool_size)
