"""A checkpoint store for async SQLAlchemy with PostgreSQL and psycopg. Copy it as it is.

It needs the table `checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT)`. A pool such as PgBouncer must be in session
mode, because of the lock.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from sqlalchemy import exc, text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from trio_extreme import aio
from trio_extreme.checkpoints import DatabaseUnavailable

LOAD = text("SELECT checkpoint FROM checkpoints WHERE name = :name")
# The update changes nothing. It locks the row, which SELECT FOR UPDATE cannot do before there is one.
LOCK_ROW = text(
    "INSERT INTO checkpoints VALUES (:name, NULL) ON CONFLICT (name) DO UPDATE SET name = :name RETURNING checkpoint"
)
WRITE = text("UPDATE checkpoints SET checkpoint = :checkpoint WHERE name = :name")
LOCK_NAME = text("SELECT pg_try_advisory_lock('checkpoints'::regclass::int, hashtext(:name))")


class AlchemyCheckpoints(aio.TransactionalCheckpoints[AsyncSession]):
    """Gives the handler an `AsyncSession`, and commits its changes together with the checkpoint."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        # A listener's task works on the connection that has its lock, so it cannot lose the lock and go on.
        self._connections: dict[object, AsyncConnection] = {}

    @asynccontextmanager
    async def begin(self, name: str) -> AsyncIterator[AsyncSession]:  # noqa: ARG002 - all names share the database
        with reporting_outages():
            bind = self._connections.get(asyncio.current_task(), self._engine)
            async with AsyncSession(bind) as db, db.begin():
                yield db

    async def load(self, name: str) -> str | None:
        async with self.begin(name) as db:
            checkpoint: str | None = await db.scalar(LOAD, {"name": name})
        return checkpoint

    async def replace(self, db: AsyncSession, name: str, checkpoint: str) -> str | None:
        old: str | None = await db.scalar(LOCK_ROW, {"name": name})
        await db.execute(WRITE, {"name": name, "checkpoint": checkpoint})
        return old

    @asynccontextmanager
    async def stand_by(self, name: str) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        """Let one process work. Without this they would compete: as exact, but `reached` could take a second."""

        async def try_hold() -> bool:
            async with self.begin(name) as db:
                return bool(await db.scalar(LOCK_NAME, {"name": name}))

        task = asyncio.current_task()
        with reporting_outages():
            self._connections[task] = await self._engine.connect()
        try:
            yield try_hold
        finally:
            connection = self._connections.pop(task)
            # Back in the pool, it would keep the lock.
            await connection.invalidate()
            await connection.close()


@contextmanager
def reporting_outages() -> Iterator[None]:
    """Turn the errors of a lost or overloaded database into the one that makes a listener wait."""
    try:
        yield
    except exc.OperationalError as error:
        raise DatabaseUnavailable(f"the database is unavailable: {error.orig}") from error
    except exc.TimeoutError as error:
        raise DatabaseUnavailable("the pool has no free connection") from error
