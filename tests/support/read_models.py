"""A read model in each kind of transactional store. It is a table with the number of each event that was handled."""

import re
import sqlite3
from contextlib import closing
from functools import cache
from pathlib import Path

import trio
from sqlalchemy import NullPool, create_engine, text

from tests.support.pages import read_page
from tests.support.postgres import query
from trio_extreme import PostgresCheckpoints, SqliteCheckpoints
from trio_extreme.checkpoints import run_blocking

SETUP = "CREATE TABLE IF NOT EXISTS seen (number INTEGER)"
ROWS = "SELECT number FROM seen ORDER BY number"
ROOT = Path(__file__).parents[2]
TIMEOUT = 60


def blocks_of(page, language):
    """Return the code blocks of a page of the manual."""
    return re.findall(rf"```{language}\n(.*?)```", read_page(page), re.DOTALL)


@cache
def store_of_the_guide():
    (source,) = [code for code in blocks_of("other-stores", "python") if "class Alchemy" in code]
    names = {"trio": trio}
    exec(source, names)  # noqa: S102 - our own guide
    return names["AlchemyCheckpoints"]


async def until(condition, interval=0.02):
    with trio.fail_after(TIMEOUT):  # noqa: ASYNC912 - without a wait there is nothing to cancel
        while not condition():  # noqa: ASYNC110 - a status has no event
            await trio.sleep(interval)


class Model:
    """`store()` returns a new object on the same data, as another process would have it."""

    async def execute(self, db, sql):
        await db.execute(sql)

    async def insert(self, given, db):
        for event in given if isinstance(given, list) else [given]:
            await self.execute(db, f"INSERT INTO seen VALUES ({event.number})")  # noqa: S608 - a number

    async def clear(self, db):
        await self.execute(db, "DELETE FROM seen")

    def rows(self):
        return [number for (number,) in self.query(ROWS)]


class SqliteModel(Model):
    def __init__(self, path):
        self.path = path

    def store(self):
        return SqliteCheckpoints(self.path, setup=SETUP)

    def query(self, sql):
        with closing(sqlite3.connect(self.path, isolation_level=None)) as db:
            return db.execute(sql).fetchall()


class PostgresModel(Model):
    def __init__(self, dsn):
        self.dsn = dsn

    def store(self, **options):
        return PostgresCheckpoints(self.dsn, **{"setup": SETUP, **options})

    def query(self, sql):
        return query(self.dsn, sql)


class AlchemyModel(Model):
    def __init__(self, url):
        self.engine = create_engine(url, poolclass=NullPool)
        self.query(SETUP)
        self.query("CREATE TABLE checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT)")

    def store(self):
        return store_of_the_guide()(self.engine)

    async def execute(self, db, sql):
        await run_blocking(db.execute, text(sql))

    def query(self, sql):
        with self.engine.begin() as db:
            result = db.execute(text(sql))
            return result.all() if result.returns_rows else None
