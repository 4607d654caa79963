"""The read models of the guides pass `check_listener`, with the code that their pages show.

Where a page shows only a handler or only a factory, the test adds the rest. Where it warns of a mistake, the check must
find that mistake.
"""

import asyncio
import sqlite3
import sys
import threading
from contextlib import closing, nullcontext
from functools import partial
from types import ModuleType

import pytest

from tests.support import erasure_recipe as erasure
from tests.support.drivers import DRIVERS, handlers_of
from tests.support.postgres import dsn, postgres, query
from tests.support.read_models import blocks_of
from trio_extreme import ALL, DeadLetter, Handlers, InvalidArgument, Listener, NewEvent, Retry, SqliteCheckpoints
from trio_extreme.testing import aio, blocking, check_listener, open_scratch_db, recorded

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

ORDERS = [
    (f"orders-{customer}", NewEvent.json("OrderPlaced", {"item": item}))
    for customer, item in [("ana", "tea"), ("ben", "tea"), ("ana", "coffee"), ("ana", "tea"), ("ben", "coffee")]
]
ORDERS_IN_ONE_STREAM = [("orders", event) for _, event in ORDERS]
SALES_TABLE = "CREATE TABLE sales (item TEXT PRIMARY KEY, many INTEGER)"
SALES = {"read": "SELECT * FROM sales", "reset": "DELETE FROM sales"}


def block_with(text, page):
    (block,) = [block for block in blocks_of(page, "python") if text in block]
    return block


@pytest.fixture
def load(monkeypatch, tmp_path):
    """A function that makes a module of some code, so that later examples can import it."""

    def load_module(source, name="example"):
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        exec(source, vars(module))  # noqa: S102 - an example of the manual
        return module

    monkeypatch.chdir(tmp_path)
    return load_module


@pytest.fixture
def sales(load, dsn, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", dsn)
    return load(block_with("DATABASE_URL", "read-models"), "sales")


def factory_of(handle, setup, **options):
    return lambda conn: Listener(conn, ALL, handle, checkpoints=SqliteCheckpoints("model.db", setup=setup), **options)


def fails_on_order():
    return pytest.raises(AssertionError, match=r"skip=\[.order.\]")


async def test_the_tutorials_check_passes_its_report_and_rejects_a_total_in_memory(load, tmp_path):
    load(block_with("def stock_of", "tutorial"), "shop")
    report = load(block_with("def sales_report", "tutorial"), "report")
    tests = load(block_with("check_listener", "tutorial"))
    await tests.test_the_report_survives_disturbances(tmp_path)

    def faulty_report(conn, path):
        totals = {}

        async def count_sale(event, db):
            totals[event.stream] = totals.get(event.stream, 0) + event.json()["count"]
            db.defer("REPLACE INTO sales VALUES (?, ?)", [event.stream, totals[event.stream]])

        report.count_sale = count_sale
        return report.sales_report(conn, path)

    tests.sales_report = faulty_report
    with pytest.raises(AssertionError):
        await tests.test_the_report_survives_disturbances(tmp_path)


@pytest.mark.postgres
async def test_the_sales_in_postgres(sales):
    await check_listener(sales.make_listener, ORDERS, **SALES)


@pytest.mark.postgres
def test_the_sales_through_sqlalchemy(load, dsn):
    from sqlalchemy.ext.asyncio import async_sessionmaker  # noqa: PLC0415 - it needs greenlet

    async def check():
        engine = DRIVERS["asyncpg"].engine(dsn)
        make_listener = partial(example.make_listener, sessionmaker=async_sessionmaker(engine))
        try:
            await aio.check_listener(make_listener, ORDERS_IN_ONE_STREAM, **SALES)
        finally:
            await engine.dispose()

    example = load(block_with("def make_listener", "sqlalchemy"))
    query(dsn, SALES_TABLE)
    asyncio.run(check())


def test_the_factory_for_django(load, tmp_path):
    async def count(event, db):
        with db.cursor() as cursor:
            sql = "INSERT INTO sales VALUES (%s, 1) ON CONFLICT (item) DO UPDATE SET many = many + 1"
            cursor.execute(sql, [event.json()["item"]])

    with closing(sqlite3.connect("sales.db")) as db:
        db.execute(SALES_TABLE)
    driver = DRIVERS["django"]
    # All tests share Django's settings, so each has an alias of its own.
    alias = driver.alias(f"sqlite:///{tmp_path / 'sales.db'}")
    example = load(block_with("def make_listener", "django").replace('"default"', repr(alias)))
    make_listener = partial(example.make_listener, handlers=handlers_of(driver, count))
    blocking.check_listener(make_listener, ORDERS_IN_ONE_STREAM, **SALES)


FLASK_APP = """
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

app = Flask("shop")
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///{folder}/sales.db"
db = SQLAlchemy(app)


class Sale(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    item = db.Column(db.Text)


with app.app_context():
    db.create_all()
"""


def test_the_factory_for_flask(load, tmp_path, request):
    pytest.importorskip("flask_sqlalchemy")
    shop = load(FLASK_APP.format(folder=tmp_path), "flask_shop")
    with shop.app.app_context():
        request.addfinalizer(shop.db.engine.dispose)
    (source,) = [
        block.replace(".app ", "flask_shop ") for block in blocks_of("sqlalchemy", "py") if "db.engine" in block
    ]
    sales = {"read": "SELECT item FROM sale", "reset": "DELETE FROM sale"}
    blocking.check_listener(load(source).make_listener, ORDERS_IN_ONE_STREAM, **sales)

    mistaken = load(source.replace("session.add", "db.session.add"))
    with pytest.raises(RuntimeError, match="application context"):
        blocking.check_listener(mistaken.make_listener, ORDERS_IN_ONE_STREAM, **sales)


async def test_executemany_takes_a_list_of_values_that_cannot_be_copied(tmp_path):
    """This is a step of upgrading.md."""

    class Item:
        def __init__(self):
            self.lock = threading.Lock()

        def __conform__(self, protocol):
            return "tea"

    insert = "INSERT INTO sales VALUES (?, 1)"
    async with open_scratch_db(SqliteCheckpoints(tmp_path / "sales.db", setup=SALES_TABLE)) as db:
        with pytest.raises(InvalidArgument, match="cannot copy"):
            await db.executemany(insert, ((Item(),) for _ in range(1)))
        await db.executemany(insert, [(Item(),)])
        assert await db.fetchall(SALES["read"]) == [("tea", 1)]


async def test_the_balances_with_dead_letters(load):
    example = load(block_with("def make_listener", "dead-letters").partition("\nawait ")[0])
    opened = [(f"account-{number}", NewEvent.json("Opened", {})) for number in (1, 2)]
    paid = [(f"account-{number}", NewEvent.json("Paid", {"cents": 5})) for number in (1, 2, 1)]
    make_listener = partial(example.make_listener, handle=example.fixed)
    await check_listener(make_listener, opened + paid, read="SELECT * FROM booked", reset="DELETE FROM booked")


# --- read models that join streams

JOIN = block_with("def count_order", "dead-letters")
SILENT_JOIN = JOIN.partition("    if not changed")[0]
CUSTOMERS_TABLE = "CREATE TABLE IF NOT EXISTS customers (id TEXT PRIMARY KEY, orders INTEGER)"


def models_with(count_order):
    """Return a model that inserts and deletes customers, and a model that counts their orders."""
    customers = Handlers()

    @customers.on("Registered")
    async def register(event, db):
        db.defer("INSERT INTO customers VALUES (?, 0)", [event.stream])

    @customers.on("Left")
    async def leave(event, db):
        db.defer("DELETE FROM customers WHERE id = ?", [event.stream])

    orders = Handlers()
    orders.on("Ordered")(count_order)
    return customers, orders


async def check_join(make_listener, *more):
    events = [(f"customer-{number}", NewEvent("Registered")) for number in (1, 2)]
    for order, customer in enumerate([1, 2, 1]):
        events.append((f"order-{order}", NewEvent.json("Ordered", {"customer": f"customer-{customer}"})))
    await check_listener(make_listener, [*events, *more], read="SELECT * FROM customers", reset="DELETE FROM customers")


@pytest.mark.parametrize(
    ("source", "options", "more", "outcome"),
    [
        pytest.param(JOIN, {"on_error": DeadLetter()}, [], nullcontext, id="raises"),
        pytest.param(SILENT_JOIN, {"on_error": DeadLetter()}, [], fails_on_order, id="silent"),
        pytest.param(SILENT_JOIN, {}, [], nullcontext, id="silent-by-default"),
        pytest.param(SILENT_JOIN, {"on_error": Retry(None)}, [], nullcontext, id="silent-with-retry"),
        pytest.param(
            JOIN, {"on_error": DeadLetter()}, [("customer-1", NewEvent("Left"))], fails_on_order, id="deleted"
        ),
    ],
)
async def test_the_orders_of_customers(load, source, options, more, outcome):
    handlers = Handlers.all(*models_with(load(source).count_order))
    with outcome():
        await check_join(factory_of(handlers, CUSTOMERS_TABLE, **options), *more)


async def test_the_shared_listener_can_join_streams(load):
    shared_listener = load(block_with("def shared_listener", "read-models")).shared_listener
    models = models_with(load(SILENT_JOIN).count_order)
    await check_join(lambda conn: shared_listener(conn, SqliteCheckpoints("model.db", setup=CUSTOMERS_TABLE), *models))


@pytest.mark.parametrize(
    ("stream", "options", "outcome"),
    [
        pytest.param("profile-1", {"on_error": DeadLetter()}, nullcontext, id="own-stream"),
        pytest.param("order-1", {"on_error": DeadLetter()}, fails_on_order, id="other-stream"),
        pytest.param("order-1", {}, nullcontext, id="other-stream-by-default"),
    ],
)
@pytest.mark.usefixtures("load")
async def test_an_erased_name_stays_erased(stream, options, outcome):
    """test_erasure.py reaches the same rows with a running listener and a real deletion."""
    handlers = erasure.handlers_of(erasure.ON_ALL, "?")

    @handlers.on("Renamed")
    async def rename(event, db):
        db.defer("REPLACE INTO profiles VALUES ('profile-1', ?)", [event.json()])

    events = [
        (stream, NewEvent.json("Renamed", "Ana")),
        ("profile-2", NewEvent.json("Named", "Ben")),
        ("copy-1", NewEvent.json("Lent", "profile-1")),
        (stream, NewEvent.json("Renamed", "Anna")),
        ("profile-1", NewEvent("$streamDeleted")),
    ]
    with outcome():
        await check_listener(
            factory_of(handlers, erasure.SETUP, **options),
            events,
            read=["SELECT * FROM profiles", "SELECT * FROM loans"],
            reset=["DELETE FROM profiles", "DELETE FROM loans"],
        )


async def test_the_example_of_template_strings_takes_any_item(load):
    example = load(block_with("of_item", "sql"))
    items = ["tea", "tea", "'); DROP TABLE stock; --"]
    async with open_scratch_db(example.store) as db:
        for item in items:
            await example.sell(recorded("Sold", {"item": item}), db)
        assert dict(await db.fetchall(t"SELECT * FROM stock")) == {"tea": 8, items[2]: 9}
