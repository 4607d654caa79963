"""A shop whose read models have versions. Each model adds a row for each order, so a duplicate shows."""

from collections import Counter
from contextlib import contextmanager

import pytest

from tests.support.bridge_apis import wait_until
from tests.support.postgres import PASSWORD, query
from trio_extreme import ALL, DeadLetter, Filter, NewEvent, PostgresCheckpoints, ReadModelVersion, blocking

SETUP = "CREATE TABLE IF NOT EXISTS sales (item TEXT)"
ITEMS = ["tea", "jam", "oil", "rye"]
PATIENCE = 60


def add_row(event, db):
    db.execute("INSERT INTO sales (item) VALUES (%s)", [event.json()["item"]])


def fail_to_add(event, db):
    raise KeyError("item")


def catch_up(*listeners):
    """Run the release step of these listeners."""
    with blocking.fail_after(PATIENCE), blocking.run_listeners(*listeners):
        for listener in listeners:
            listener.catch_up()


class Shop:
    def __init__(self, conn, dsn):
        self.conn = conn
        self.dsn = dsn
        self.orders = []

    def query(self, sql):
        return query(self.dsn, sql)

    def order(self, many=1):
        for _ in range(many):
            item = ITEMS[len(self.orders) % 7 % 4]
            self.conn.append(f"orders-{len(self.orders) % 5}", NewEvent.json("OrderPlaced", {"item": item}))
            self.orders.append(item)

    def fold(self, rule=str):
        return dict(Counter(map(rule, self.orders)))

    def count(self, schema):
        """Return the number of rows for each item."""
        return dict(self.query(f"SELECT item, count(*) FROM {schema}.sales GROUP BY item"))  # noqa: S608 - ours

    def schemas(self):
        return [name for (name,) in self.query("SELECT nspname FROM pg_namespace WHERE nspname ~ '_v[0-9]' ORDER BY 1")]

    def objects_in_public(self):
        tables = "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace"
        return self.query(f"{tables} UNION SELECT typname FROM pg_type WHERE typnamespace = 'public'::regnamespace")  # noqa: S608 - ours

    def store(self, name="reports", number="1", *, dsn=None, setup=SETUP, **options):
        return PostgresCheckpoints(dsn or self.dsn, version=ReadModelVersion(name, number), setup=setup, **options)

    def store_in(self, schema):
        """Return a store without a version."""
        return PostgresCheckpoints(self.dsn, schema=schema, setup=SETUP)

    def listener(self, store=None, handle=add_row, **options):
        options = {"name": "reports", "filter": Filter.by_stream("orders-"), "standby": True, **options}
        handlers = blocking.Handlers()
        handlers.otherwise(handle)
        return blocking.Listener(self.conn, ALL, handlers, checkpoints=store or self.store(), **options)

    def build(self, name="reports", number="1", **options):
        catch_up(self.listener(self.store(name, number, **options)))

    @contextmanager
    def replica(self, name="reports", number="1", handle=add_row):
        """Run a version that has caught up, and has published its status."""
        listener = self.listener(self.store(name, number), handle, name=name, on_error=DeadLetter())
        table = f"{name}_v{number}.trio_extreme_replicas"
        with blocking.run_listeners(listener):
            listener.catch_up()
            wait_until(lambda: self.query(f"SELECT to_regclass('{table}')")[0][0] and self.query(f"TABLE {table}"))
            yield


@pytest.fixture
def shop(event_store_server, dsn):
    with blocking.open_connection(event_store_server.settings) as conn:
        yield Shop(conn, dsn)


@pytest.fixture
def add_role(dsn):
    """A function that creates a role which is no superuser, and returns its address."""

    def add(name, *, is_service=False):
        query(dsn, f"CREATE USER {name} PASSWORD '{PASSWORD}'")
        names.append(name)
        if is_service:
            query(dsn, f"GRANT CREATE ON DATABASE postgres TO {name}; GRANT CREATE ON SCHEMA public TO {name}")
        return dsn.replace("tester", name)

    names = []
    yield add
    for name in names:
        query(dsn, "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = %s", [name])
        query(dsn, f"DROP OWNED BY {name} CASCADE")
    for name in names:
        query(dsn, f"DROP ROLE {name}")
