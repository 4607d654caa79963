"""The stores for SQLAlchemy and Django in `benchmarks.postgres`, each beside a plain loop through the same driver.

Packages are imported when they are used. They are in the dependency group `frameworks`.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import NullPool, create_engine, orm, text

from benchmarks.peer import STORED_STREAM
from trio_extreme import Settings, aio, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

_COUNT = "INSERT INTO counts VALUES ({}, 1) ON CONFLICT (key) DO UPDATE SET many = counts.many + 1"
_MOVE = """
    INSERT INTO trio_extreme_checkpoints VALUES ('plain', {})
    ON CONFLICT (name) DO UPDATE SET checkpoint = excluded.checkpoint
"""
_ALCHEMY_COUNT, _ALCHEMY_MOVE = text(_COUNT.format(":key")), text(_MOVE.format(":new"))


class Framework(ABC):
    """A way to send the statements. Its `time_…` methods return seconds."""

    def __init__(self, dsn: str, batch: int, keys: int) -> None:
        self._dsn = dsn
        self._batch = batch
        self._keys = keys
        self._began = 0.0

    @abstractmethod
    def time_listener(self, settings: Settings, body: type, events: int) -> float: ...

    @abstractmethod
    def time_plain_loop(self, events: int) -> float: ...

    def _note(self, number: int) -> None:
        """Start the clock at the first event, so that neither side pays for its login."""
        if number == 0:
            self._began = time.perf_counter()

    def _batches(self, events: int) -> Iterator[range]:
        return (range(start, min(start + self._batch, events)) for start in range(0, events, self._batch))


class BlockingFramework(Framework):
    """A framework whose listener runs under `blocking`."""

    def time_listener(self, settings: Settings, body: type, events: int) -> float:
        def count(event: Any, db: Any) -> None:
            self._note(event.number)
            self._count(db, event.body.number % self._keys)

        def caught_up() -> None:
            if listener.status.handled == events:
                times.append(time.perf_counter())
                scope.cancel()

        handlers, times = blocking.Handlers(), list[float]()
        handlers.on(body)(count)
        with blocking.open_connection(settings) as conn, blocking.CancelScope() as scope:
            options = {"checkpoints": self._store(), "batch": self._batch, "standby": True, "caught_up": caught_up}
            listener = blocking.Listener(conn, STORED_STREAM, handlers, **options)
            listener.run()
        return times[0] - self._began

    @abstractmethod
    def _store(self) -> Any: ...

    @abstractmethod
    def _count(self, db: Any, key: int) -> None: ...


class Alchemy(BlockingFramework):
    """A `Session` under `blocking`."""

    def _engine(self) -> Any:
        return create_engine(self._dsn.replace("://", "+psycopg://"), poolclass=NullPool)

    def _store(self) -> Any:
        return SqlAlchemyCheckpoints(self._engine())

    def _count(self, db: Any, key: int) -> None:
        db.execute(_ALCHEMY_COUNT, {"key": key})

    def time_plain_loop(self, events: int) -> float:
        with self._engine().connect() as connection:
            for batch in self._batches(events):
                with orm.Session(connection) as db, db.begin():
                    db.execute(_ALCHEMY_MOVE, {"new": str(batch[-1])})
                    for number in batch:
                        self._note(number)
                        self._count(db, number % self._keys)
            return time.perf_counter() - self._began


class AsyncAlchemy(Framework):
    """An `AsyncSession` under `aio`."""

    def __init__(self, driver: str, dsn: str, batch: int, keys: int) -> None:
        from sqlalchemy.ext.asyncio import create_async_engine  # noqa: PLC0415 - see above

        super().__init__(dsn, batch, keys)
        self._engine = create_async_engine(dsn.replace("://", f"+{driver}://"), poolclass=NullPool)

    def time_listener(self, settings: Settings, body: type, events: int) -> float:
        return asyncio.run(self._listen(settings, body, events))

    def time_plain_loop(self, events: int) -> float:
        return asyncio.run(self._loop(events))

    async def _listen(self, settings: Settings, body: type, events: int) -> float:
        async def count(event: Any, db: Any) -> None:
            self._note(event.number)
            await db.execute(_ALCHEMY_COUNT, {"key": event.body.number % self._keys})

        handlers, store = aio.Handlers(), SqlAlchemyCheckpoints(self._engine)
        handlers.on(body)(count)
        async with aio.open_connection(settings) as conn:
            listener = aio.Listener(conn, STORED_STREAM, handlers, checkpoints=store, batch=self._batch, standby=True)
            running = asyncio.create_task(listener.run())
            await listener.reached(events - 1)
            seconds = time.perf_counter() - self._began
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running
        return seconds

    async def _loop(self, events: int) -> float:
        from sqlalchemy.ext.asyncio import AsyncSession  # noqa: PLC0415 - see above

        async with self._engine.connect() as connection:
            for batch in self._batches(events):
                async with AsyncSession(connection) as db, db.begin():
                    await db.execute(_ALCHEMY_MOVE, {"new": str(batch[-1])})
                    for number in batch:
                        self._note(number)
                        await db.execute(_ALCHEMY_COUNT, {"key": number % self._keys})
            return time.perf_counter() - self._began


class Django(BlockingFramework):
    """A cursor of Django under `blocking`."""

    def __init__(self, dsn: str, batch: int, keys: int) -> None:
        import django  # noqa: PLC0415 - see above
        from django.conf import settings  # noqa: PLC0415 - see above

        super().__init__(dsn, batch, keys)
        if not settings.configured:
            options = conninfo_to_dict(dsn)
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
            settings.configure(DATABASES={"default": database})
            django.setup()

    def _store(self) -> Any:
        return DjangoCheckpoints()

    def _count(self, db: Any, key: int) -> None:
        with db.cursor() as cursor:
            cursor.execute(_COUNT.format("%s"), [key])

    def time_plain_loop(self, events: int) -> float:
        from django.db import connections, transaction  # noqa: PLC0415 - see above

        db = connections["default"]
        for batch in self._batches(events):
            with transaction.atomic(), db.cursor() as cursor:
                cursor.execute(_MOVE.format("%s"), [str(batch[-1])])
                for number in batch:
                    self._note(number)
                    self._count(db, number % self._keys)
        seconds = time.perf_counter() - self._began
        db.close()
        return seconds


ALL: dict[str, Callable[[str, int, int], Framework]] = {
    "`AsyncSession`, asyncpg": partial(AsyncAlchemy, "asyncpg"),
    "`AsyncSession`, psycopg": partial(AsyncAlchemy, "psycopg"),
    "`Session`, psycopg": Alchemy,
    "Django, psycopg": Django,
}
