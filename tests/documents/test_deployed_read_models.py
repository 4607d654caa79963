"""The read models of versioned-deploys.md and in-place-changes.md pass `check_listener`."""

import pytest

from tests.documents.releasing import _environment, load, release, run
from tests.support.postgres import dsn, postgres
from tests.support.versioned_service import DJANGO, PSYCOPG, SQLALCHEMY, STORE, block_with
from trio_extreme import NewEvent
from trio_extreme.testing import aio, check_listener

__all__ = ["_environment", "dsn", "postgres", "release"]

pytestmark = [pytest.mark.slow, pytest.mark.postgres]

SALES = [
    ("orders-ana", "tea"),
    ("orders-ben", "tea"),
    ("orders-ana", "jam"),
    ("orders-ana", "tea"),
    ("orders-ben", "jam"),
]
ORDERS = [(stream, NewEvent.json("OrderPlaced", {"item": item})) for stream, item in SALES]
IN_SQLITE = [(STORE, block_with("SqliteCheckpoints"))]
CHECK_DJANGO = f"""
from reports.listener import make_listener
from trio_extreme import NewEvent
from trio_extreme.testing.blocking import check_listener

orders = [(stream, NewEvent.json("OrderPlaced", dict(item=item))) for stream, item in {SALES}]
check_listener(make_listener, orders, read="SELECT item FROM sales", reset="DELETE FROM sales")
"""  # noqa: S608 - a program with our own values


@pytest.mark.parametrize(
    ("files", "changes", "read"),
    [
        pytest.param(PSYCOPG, [], "SELECT * FROM sales", id="psycopg"),
        pytest.param(PSYCOPG, IN_SQLITE, "SELECT * FROM sales", id="sqlite"),
        pytest.param(SQLALCHEMY, [], "SELECT item FROM sales", id="sqlalchemy"),
    ],
)
def test_the_versioned_reports(files, changes, read):
    reports = load("1", *changes, files=files).reports
    run(aio.check_listener(reports.make_listener, ORDERS, read=read, reset="DELETE FROM sales"))


def test_the_versioned_reports_in_django(release):
    service = release(DJANGO, "1")
    service.save({"check.py": CHECK_DJANGO})
    code, log = service.run("django", "shell", "-c", "import check")
    assert code == 0, log


async def test_the_orders_of_the_backfill():
    definitions, _ = block_with("def fill_item", "python", "in-place-changes").split("listener = ")
    names = {}
    exec(definitions, names)  # noqa: S102 - an example of the manual
    orders = [("orders", event) for _, event in ORDERS]
    await check_listener(names["make_listener"], orders, read="SELECT * FROM orders", reset="DELETE FROM orders")
