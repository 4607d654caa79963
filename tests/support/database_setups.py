"""PostgreSQL databases with unusual settings, and the poolers and load balancers before them."""

import socket
import subprocess
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from functools import partial
from urllib.parse import urlsplit

import psycopg
import pytest
import trio
from sqlalchemy import NullPool, event

from tests.support.bridge_apis import PATIENCE
from tests.support.driver_fixtures import OTHERS
from tests.support.postgres import PASSWORD, find_programs, query
from tests.support.postgres_relay import Relay
from trio_extreme.checkpoints.sql.postgres.locks import lock_key
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

# Replicas of all releases share these numbers.
OF_STORE = 1954045811
TIMEOUT = 2
SET_ROLE = "SET LOCAL ROLE owners"
TABLES = """
    CREATE TABLE handled (listener text, number integer, role text DEFAULT current_user);
    CREATE TABLE trio_extreme_checkpoints (name text PRIMARY KEY, checkpoint text NOT NULL);
"""


class Database:
    """A database of its own, because casts and permissions outlast the schemas. Its login `shop` is no superuser."""

    def __init__(self, server):
        self.admin_dsn = server.dsn.replace("/postgres", "/special")
        self.dsn = self.admin_dsn.replace(f"tester:{PASSWORD}", "shop:x")
        self.query = partial(query, self.admin_dsn)

    def store(self, driver, **options):
        return driver.store(self.dsn, **{"timeout": TIMEOUT} | options)

    def store_with_hook(self, driver):
        """Return a store whose engine sets a role in each transaction, as for row security."""
        engine = driver.engine(self.dsn, poolclass=NullPool)
        event.listen(getattr(engine, "sync_engine", engine), "begin", lambda db: db.exec_driver_sql(SET_ROLE))
        return SqlAlchemyCheckpoints(engine, timeout=TIMEOUT)

    def handled(self):
        return sorted(self.query("SELECT * FROM handled"))

    def key_of(self, name):
        ((table,),) = self.query("SELECT CAST(to_regclass('trio_extreme_checkpoints') AS oid)")
        return lock_key(f"{table} {name}")

    @contextmanager
    def frozen(self, *statements):
        """Keep a session silent in a transaction during the block. Yield a function that tells whether it has ended."""
        with closing(psycopg.connect(self.dsn)) as connection:
            for sql in statements:
                connection.execute(sql)
            pid = connection.info.backend_pid
            yield lambda: not self.query(f"SELECT {OTHERS} AND pid = {pid}")

    @contextmanager
    def frozen_replicas(self, names):
        with ExitStack() as stack:
            for name in names:
                stack.enter_context(self.frozen(f"SELECT pg_advisory_lock({self.key_of(name)})"))
            yield


@contextmanager
def special_database(server):
    query(server.dsn, "CREATE ROLE owners; CREATE ROLE shop LOGIN PASSWORD 'x' IN ROLE owners")
    query(server.dsn, "CREATE DATABASE special OWNER owners")
    try:
        yield Database(server)
    finally:
        query(server.dsn, "DROP DATABASE special WITH (FORCE)")
        query(server.dsn, "DROP ROLE shop, owners")


@pytest.fixture
def database(postgres, dsn):
    with special_database(postgres) as created:
        created.query(f"SET ROLE owners; {TABLES}")
        yield created


class Balancer(Relay):
    """Passes each login on to the next of its `ports`."""

    def __init__(self, ports):
        super().__init__()
        self.ports = ports
        self.logins = 0

    def carry(self, client, _):
        self.logins += 1
        with socket.create_connection(("127.0.0.1", next(self.ports))) as server:
            super().carry(client, server)


def copy_database(source, target):
    dump = subprocess.check_output([find_programs() / "pg_dump", source])
    subprocess.run([find_programs() / "psql", "-X", target], input=dump, check=True, capture_output=True)


@pytest.fixture
def pgbouncer(pgbouncer, monkeypatch):
    # On a busy machine, a slow login would end the search for poolers early.
    monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.heartbeat._PROBE_TIME", PATIENCE)
    return pgbouncer


def port_of(dsn):
    return urlsplit(dsn).port


@asynccontextmanager
async def connecting(*stores):
    """Run the `setup` of each store during the block, and wait for them after it."""
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for store in stores:
                nursery.start_soon(store.load, "people")
            yield
