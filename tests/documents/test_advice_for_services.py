"""Follows the manual's listeners and procedures through new containers, second services, deploys and rollbacks."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest

from tests.support.bank import SETUP
from tests.support.drivers import DRIVERS, handlers_of
from tests.support.page_examples import recipe
from tests.support.postgres import dsn, postgres, query
from tests.support.two_replicas import Service, postgres_service, service
from tests.support.versioned_service import block_with, edited, run_command
from trio_extreme import START, Handlers, NewEvent, PostgresCheckpoints, ReadModelVersion, aio, blocking, run_listeners

__all__ = ["dsn", "postgres", "postgres_service", "service"]

pytestmark = pytest.mark.slow


def load(source, **names):
    exec(source, names)  # noqa: S102 - our own guide
    return names


# --- two services with one database

TABLES = ["sales", "stock"]
UPSERT = "INSERT INTO sales VALUES ('tea', 1) ON CONFLICT (item) DO UPDATE SET many = sales.many + 1"


def copy_for(table, page):
    """Return the example of a guide as a second team would adapt it, with its own word for `sales`."""
    return block_with("def make_listener", "python", page).replace("sales", table)


@pytest.fixture
def totals(dsn):
    for table in TABLES:
        query(dsn, f"CREATE TABLE {table} (item TEXT PRIMARY KEY, many INTEGER)")
    return lambda: [query(dsn, f"TABLE {table}") for table in TABLES]


@pytest.mark.postgres
def test_two_services_with_the_listener_for_sqlalchemy_get_every_event(event_store_server, dsn, totals):
    async def run(table):
        engine = DRIVERS["asyncpg"].engine(dsn)
        try:
            async with aio.open_connection(event_store_server.settings) as conn:
                listener = load(copy_for(table, "sqlalchemy"))["make_listener"](conn, engine)
                async with aio.run_listeners(listener):
                    await listener.reached(await conn.append("orders", NewEvent.json("OrderPlaced", {"item": "tea"})))
        finally:
            await engine.dispose()

    for table in [*TABLES, *TABLES]:
        asyncio.run(run(table))
    assert totals() == [[("tea", 3)], [("tea", 4)]]


@pytest.mark.postgres
def test_two_services_with_the_listener_for_django_get_every_event(event_store_server, dsn, totals):
    def run(table):
        async def count(_event, db):
            await driver.execute(db, UPSERT.replace("sales", table))

        # All tests share Django's settings, so each has an alias of its own.
        example = load(edited(copy_for(table, "django"), ('"default"', repr(driver.alias(dsn)))))
        with blocking.open_connection(event_store_server.settings) as conn:
            listener = example["make_listener"](conn, handlers_of(driver, count))
            with blocking.run_listeners(listener):
                listener.reached(conn.append("orders", NewEvent("OrderPlaced")))

    driver = DRIVERS["django"]
    for table in [*TABLES, *TABLES]:
        run(table)
    assert totals() == [[("tea", 3)], [("tea", 4)]]


# --- changes in place


async def test_a_rebuild_keeps_a_total_whose_row_comes_from_setup(service):
    async def count(_event, db):
        db.defer("UPDATE totals SET many = many + 1")

    setup = """
        CREATE TABLE IF NOT EXISTS totals (name TEXT PRIMARY KEY, many INTEGER);
        INSERT INTO totals VALUES ('orders', 0) ON CONFLICT DO NOTHING
    """
    service.store = partial(service.store, setup=setup)
    async with service.deployed(count) as listener:
        await service.write()
        await service.catch_up(listener)
        await listener.rebuild(recipe("clear"))
        await service.catch_up(listener)
        assert service.query("SELECT * FROM totals") == [("orders", 9)]
    await service.work(count)
    assert service.query("SELECT * FROM totals") == [("orders", 15)]


@pytest.mark.postgres
async def test_a_model_keeps_its_rows_when_its_own_listener_is_retired(event_store_connection, dsn):
    sales = Handlers()

    @sales.otherwise
    async def add_sale(event, db):
        db.defer("INSERT INTO sales VALUES (%s, %s)", [event.stream, event.number])

    service = Service(event_store_connection, partial(PostgresCheckpoints, dsn, setup=SETUP), partial(query, dsn))
    combined = Handlers.all(service.handlers, sales)
    query(dsn, "CREATE TABLE sales (stream TEXT, number INTEGER)")
    await service.work(sales, name="sales")
    await service.work(start=START)
    async with service.deployed(combined) as listener:
        await service.write()
        await service.catch_up(listener)
        await recipe("refill")(listener, sales, ["sales"])
        assert await run_command("remove", dsn, "--yes", page="renaming") == 0
    await service.check(combined)
    assert sorted(query(dsn, "TABLE sales")) == sorted(query(dsn, "SELECT stream, number FROM booked"))


class Shop:
    """A listener that books events and sends emails, and the releases that separate the two."""

    def __init__(self, service, copy):
        self._service = service
        self.sent = []
        original = {"handle": self._book_and_send}
        self.releases = [[original], [original, copy], [{"handle": self._send}, copy]]

    async def _send(self, event, _db):
        self.sent.append((event.stream, event.number))

    async def _book_and_send(self, event, db):
        await self._service.book(event, db)
        await self._send(event, db)

    async def overlap(self, *releases):
        """Start one replica of each release, and write after each start."""
        service = self._service
        async with AsyncExitStack() as stack:
            for release in releases:
                listeners = [service.listener(standby=True, **options) for options in self.releases[release]]
                await stack.enter_async_context(run_listeners(*listeners))
                await service.write(rounds=1)
                for listener in listeners:
                    await service.catch_up(listener)


async def check_separation(service, table, **copy):
    def check(table):
        assert sorted(service.query(f"SELECT stream, number FROM {table}")) == sorted(shop.sent)  # noqa: S608 - our own
        assert sorted(shop.sent) == [(stream, each) for stream, numbers in service.written.items() for each in numbers]

    shop = Shop(service, copy)
    await shop.overlap(0, 1)
    await shop.overlap(1, 0)
    check("booked")
    for releases in [(0, 1), (1, 2), (2, 1), (1, 2)]:
        await shop.overlap(*releases)
        check(table)
    await service.listener(**copy).rebuild(lambda db: db.execute(f"DELETE FROM {table}"))  # noqa: S608 - our own
    await shop.overlap(2)
    check(table)


async def test_emails_are_sent_once_while_their_read_model_moves_to_a_new_name(service):
    async def add(event, db):
        db.defer("INSERT INTO copied VALUES (?, ?)", [event.stream, event.number])

    service.query("CREATE TABLE copied (stream, number)")
    await check_separation(service, "copied", handle=add, name="copied")


@pytest.mark.postgres
async def test_emails_are_sent_once_while_their_read_model_moves_to_a_version(mock_clock, postgres_service):
    version = ReadModelVersion("reports", "1")
    store = postgres_service.store(version=version)
    await check_separation(postgres_service, f"{version.schema}.booked", checkpoints=store)
