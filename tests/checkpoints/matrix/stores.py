"""The stores of the matrix, each with an API, and the databases in which a cell checks its tables."""

import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial

import psycopg
import sqlalchemy
import trio
from sqlalchemy import orm

import trio_extreme
from tests.support.bridge_apis import AIO, BLOCKING, Aio
from tests.support.drivers import Alchemy, Django
from trio_extreme import MemoryCheckpoints, PostgresCheckpoints, SqliteCheckpoints
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints


class Trio(Aio):
    """The API for Trio, behind the methods of the other two."""

    module = trio_extreme
    sleep = staticmethod(trio.sleep)

    def run(self, coroutine):
        async def main():
            await coroutine

        trio.run(main)

    def fail_after(self, seconds):
        return BLOCKING.block(trio.fail_after(seconds))  # noqa: ASYNC122 - the caller enters it at once


APIS = {"trio": Trio(), "aio": AIO, "blocking": BLOCKING}

STORES = [
    "trio-own-sqlite",
    "trio-own-postgres",
    "aio-own-sqlite",
    "aio-own-postgres",
    "blocking-own-sqlite",
    "blocking-own-postgres",
    "aio-alchemy-postgres-psycopg",
    # The sessions also write to a second database, which their `get_bind` chooses.
    "aio-alchemy-postgres-asyncpg-routed",
    "aio-alchemy-mariadb-aiomysql",
    "blocking-alchemy-postgres-psycopg2",
    # The sessions also write to a second database, which is in their `binds`.
    "blocking-alchemy-sqlite-pysqlite-binds",
    "blocking-alchemy-mariadb-pymysql",
    "blocking-django-sqlite",
    "blocking-django-postgres",
    "blocking-django-mariadb",
    # Only a store without transactions allows `concurrency` without `partitions`. Its handlers get no `db`.
    "trio-memory",
    "aio-memory",
    "blocking-memory",
]
"""The words of a name are the store's tags: the API, the class, the database and SQLAlchemy's driver."""

_ID = {"sqlite": "INTEGER", "postgres": "SERIAL", "mariadb": "INTEGER AUTO_INCREMENT"}


class Base(orm.DeclarativeBase):
    pass


class Row(Base):
    """A row of the read model, for handlers that use the ORM."""

    __tablename__ = "model"

    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    n: orm.Mapped[int]
    value: orm.Mapped[int]


AUDIT = sqlalchemy.Table("audit", Base.metadata, sqlalchemy.Column("n", sqlalchemy.Integer))
"""The table of the second bind."""


@dataclass
class Database:
    """A database, and the test's own connection to it, which commits each statement."""

    url: str
    connection: object

    def query(self, sql):
        with closing(self.connection.cursor()) as cursor:
            cursor.execute(sql)
            return [] if cursor.description is None else list(cursor.fetchall())


class Store(ExitStack):
    """Makes the stores of one name. Its cells share the engines and the tables, so that a cell costs little."""

    def __init__(self, name, get_fixture):
        super().__init__()
        self.tags = name.split("-")
        self.api = APIS[self.tags[0]]
        self._get_fixture = get_fixture
        #: The database of the read model, and that of the second bind.
        self.database = None
        self.second = None
        #: The application's sessionmaker, or its alias in Django.
        self.sessions = None
        self.alias = None
        #: Returns a new store of checkpoints.
        self.make = None

    def open(self):
        """Create the tables, and the application's own objects."""
        if "memory" in self.tags:
            self.make = MemoryCheckpoints
            return
        self.database = self._connect(self.tags[2], "model")
        self.database.query(
            f"CREATE TABLE model (id {_ID[self.tags[2]]} PRIMARY KEY, n INTEGER, value INTEGER NOT NULL)"
        )
        url = self.database.url
        if "django" in self.tags:
            self.alias = Django().alias(url)
            self.make = partial(DjangoCheckpoints, self.alias)
        elif "alchemy" in self.tags:
            self.sessions = self._make_sessions()
            self.make = partial(SqlAlchemyCheckpoints, self.sessions)
        elif "postgres" in self.tags:
            self.make = partial(PostgresCheckpoints, url)
        else:
            self.make = partial(SqliteCheckpoints, url.removeprefix("sqlite:///"))

    def clear(self):
        """Empty the tables of the read model. Each cell has a checkpoint of its own."""
        if self.database is not None:
            self.database.query("DELETE FROM model")
        if self.second is not None:
            self.second.query("DELETE FROM audit")

    def _connect(self, dialect, name):
        if dialect == "postgres":
            url = self._get_fixture("dsn")
            connection = psycopg.connect(url, autocommit=True)
        elif dialect == "mariadb":
            server = self._get_fixture("mariadb")
            url = server.url
            connection = server.connect()
        else:
            path = self._get_fixture("tmp_path") / f"{name}.db"
            url = f"sqlite:///{path}"
            connection = sqlite3.connect(path, isolation_level=None, timeout=30)
            connection.execute("PRAGMA journal_mode = WAL")
        return Database(url, self.enter_context(closing(connection)))

    def _make_engine(self, url, driver):
        # No pooled connection outlasts the event loop of its cell.
        return Alchemy(self.api, driver).engine(url, poolclass=sqlalchemy.NullPool)

    def _make_sessions(self):
        engine = self._make_engine(self.database.url, self.tags[3])
        if "binds" in self.tags:
            return orm.sessionmaker(engine, binds={AUDIT: self._make_second_engine()})
        if self.api is BLOCKING:
            return orm.sessionmaker(engine)
        from sqlalchemy.ext.asyncio import async_sessionmaker  # noqa: PLC0415 - it needs greenlet

        if "routed" in self.tags:
            return async_sessionmaker(engine, sync_session_class=_routing_to(self._make_second_engine().sync_engine))
        return async_sessionmaker(engine)

    def _make_second_engine(self):
        self.second = self._connect("sqlite", "second")
        self.second.query("CREATE TABLE audit (n INTEGER)")
        return self._make_engine(self.second.url, "pysqlite" if self.api is BLOCKING else "aiosqlite")


def _routing_to(second):
    class RoutingSession(orm.Session):
        def get_bind(self, mapper=None, *, clause=None, **options):
            if getattr(clause, "table", None) is AUDIT:
                return second
            return super().get_bind(mapper, clause=clause, **options)

    return RoutingSession
