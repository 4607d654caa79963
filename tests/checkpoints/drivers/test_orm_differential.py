"""A listener computes the same tables as a plain loop that opens one transaction for each event."""

from contextlib import closing
from contextvars import Context
from itertools import combinations, product
from zlib import crc32

import pytest
import sqlalchemy
from sqlalchemy import NullPool, orm, text

from tests.checkpoints.orders import TABLES, AlchemyOrders, DjangoOrders, random_events
from tests.support.bridge_apis import AIO, BLOCKING
from tests.support.driver_fixtures import settings
from tests.support.drivers import DRIVERS, LENDING, MYSQL_DRIVERS, Alchemy, Django, replicas
from trio_extreme import Park, Retry, Skip, Stop, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings"]

pytestmark = pytest.mark.postgres

IN_SQLITE = {"pysqlite": Alchemy(BLOCKING, "pysqlite"), "aiosqlite": Alchemy(AIO, "aiosqlite"), "django": Django()}
BACKENDS = {
    **{f"postgresql-{name}": DRIVERS[name] for name in LENDING},
    **{f"sqlite-{name}": driver for name, driver in IN_SQLITE.items()},
    **{f"mysql-{name}": driver for name, driver in MYSQL_DRIVERS.items()},
}
PLAIN_DRIVERS = {"postgresql": "psycopg", "sqlite": "pysqlite", "mysql": "pymysql"}
POLICIES = {
    "skip": Skip(),
    "park": Park("parked"),
    "retry": Retry(1, backoff=0, then=Park("parked")),
    "stop": Stop(),
}


def all_pairs():
    """Return few combinations of the options, in which each possible pair of values occurs."""
    possible = [
        (backend, batch, partitions, policy, hooks)
        for backend, batch, partitions, policy, hooks in product(BACKENDS, [None, 7, 500], [None, 3], POLICIES, [0, 1])
        # When one partition stops, the others have come a random way.
        if partitions is None or (backend.startswith("postgresql") and policy != "stop")
    ]
    pairs = {each: set(combinations(enumerate(each), 2)) for each in possible}
    missing, chosen = set().union(*pairs.values()), []
    while missing:
        chosen.append(max(possible, key=lambda each: len(pairs[each] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen


def engine_for(driver, address):
    engine = driver.engine(address, poolclass=NullPool)
    if address.startswith("sqlite"):

        def check_foreign_keys(db, _):
            with closing(db.cursor()) as cursor:
                cursor.execute("PRAGMA foreign_keys = ON")

        sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), "connect", check_foreign_keys)
    return engine


class ThroughAlchemy:
    def __init__(self, driver, address, engine, *, has_hooks):
        self.model, self._engine = AlchemyOrders(defers=not address.startswith("mysql")), engine
        kind = self.model.session_class(has_hooks=has_hooks)
        self._plain_sessions = orm.sessionmaker(engine, class_=kind)
        sessions = orm.sessionmaker(engine_for(driver, address), class_=kind)
        self._is_async = driver.face is AIO
        if self._is_async:
            from sqlalchemy.ext.asyncio import async_sessionmaker  # noqa: PLC0415 - it needs greenlet

            sessions = async_sessionmaker(sessions.kw["bind"], sync_session_class=kind)
        self.store = SqlAlchemyCheckpoints(sessions)

    def create(self):
        self.model.create(self._engine)

    def transact(self, event):
        with self._plain_sessions() as db:
            self.model.handle(event, db)
            if db.in_transaction():
                db.commit()

    async def handle(self, event, db):
        if self._is_async:
            await db.run_sync(lambda session: self.model.handle(event, session))
        else:
            self.model.handle(event, db)


class ThroughDjango:
    def __init__(self, driver, address):
        from django.db import connections  # noqa: PLC0415 - only its tests should load it

        self.model, self._db = DjangoOrders(), connections[driver.alias(address)]
        self.store = DjangoCheckpoints(self._db.alias)

    def create(self):
        with closing(self._db):
            self.model.create(self._db)

    def transact(self, event):
        from django.db import transaction  # noqa: PLC0415 - as above

        with transaction.atomic(self._db.alias):
            self.model.handle(event, self._db)

    async def handle(self, event, db):
        self.model.handle(event, db)


def run_plain_loop(framework, events, *, stops):
    """Return the numbers of the events that fail."""
    failed = []
    for event in events:
        try:
            Context().run(framework.transact, event)
        except Exception:  # noqa: BLE001 - as `on_error` does
            failed.append(event.number)
            if stops:
                break
    return failed


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=[pytest.mark.long] * (index % 2)) for index, case in enumerate(all_pairs())],
    ids=lambda case: "-".join(map(str, case)),
)
def test_the_tables_are_those_of_a_plain_loop(case, seed, settings, path, request):
    def result():
        with engine.connect() as db:
            tables = [db.execute(text(f"SELECT * FROM {table} ORDER BY id")).all() for table in TABLES]  # noqa: S608
        mails, framework.model.mails = sorted(framework.model.mails), []
        return tables, mails

    backend, batch, partitions, policy, hooks = case
    database, driver, address = backend.partition("-")[0], BACKENDS[backend], f"sqlite:///{path}"
    if database != "sqlite":
        address = request.getfixturevalue("mariadb").url if database == "mysql" else request.getfixturevalue("dsn")
    engine = engine_for(Alchemy(BLOCKING, PLAIN_DRIVERS[database]), address)
    if isinstance(driver, Django):
        framework = ThroughDjango(driver, address)
    else:
        framework = ThroughAlchemy(driver, address, engine, has_hooks=hooks)
    with blocking.open_connection(settings) as conn, replicas(driver, settings, address) as start:
        conn.append("people", random_events(crc32(f"{case} {seed}".encode())))
        events = list(conn.read_stream("people"))
        framework.create()
        failed = run_plain_loop(framework, events, stops=policy == "stop")
        expected = result()
        assert 0 < len(failed) < len(events) * 0.7

        framework.create()
        options = {"partitions": partitions, "key": lambda event: event.json()["order"]} if partitions else {}
        replica = start(framework.handle, store=framework.store, batch=batch, on_error=POLICIES[policy], **options)
        if policy == "stop":
            assert (replica.until_failed(), replica.status.place) == (None, failed[0] - 1)
        else:
            replica.until_at(len(events) - 1)
        replica.stop()
        assert result() == expected
        parked = sorted(event.number for event in conn.read_stream("parked", missing_ok=True))
        assert parked == (failed if policy in ("park", "retry") else [])
