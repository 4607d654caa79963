"""The read models of the examples pass `check_listener`."""

import asyncio
import runpy
from decimal import Decimal

import pytest

from examples import read_model
from examples.service.accounts import TYPES, Deposited, Withdrawn
from examples.service.balances import Balances
from examples.ticket_shop.domain import Confirmed, Expired, Reserved, TooLate
from tests.support.example_processes import TIMEOUT, running, url_of
from tests.support.postgres import dsn, postgres
from trio_extreme import NewEvent
from trio_extreme.testing import aio, check_listener

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

PAYMENTS = [
    (f"account-{account}", TYPES.encode(kind(Decimal(amount))))
    for account, kind, amount in [
        ("ana", Deposited, "10.50"),
        ("ben", Deposited, "3"),
        ("ana", Withdrawn, "0.25"),
        ("ana", Deposited, "10.50"),
        ("ben", Withdrawn, "3"),
    ]
]
CHECK_DJANGO = """
import django
from django.core.management import call_command

django.setup()
call_command("migrate", "--run-syncdb")

from examples.django_shop.management.commands.count_sales import Sales, make_listener
from trio_extreme import NewEvent
from trio_extreme.testing.blocking import check_listener

check_listener(
    make_listener,
    [("orders", NewEvent.json("OrderPlaced", {"item": item})) for item in ["tea", "jam", "tea", "tea", "jam"]],
    read=lambda db: dict(Sales.objects.values_list("item", "many")),
    reset=lambda db: Sales.objects.all().delete(),
)
"""


async def test_the_totals(tmp_path):
    drinks = enumerate(["tea", "coffee", "tea", "tea", "coffee"], 1)
    await check_listener(
        lambda conn: read_model.make_listener(conn, tmp_path / "totals.db"),
        [("orders", NewEvent.json("Ordered", {"drink": drink, "count": count})) for count, drink in drinks],
        read="SELECT * FROM totals",
        reset="DELETE FROM totals",
    )


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def database(request, tmp_path):
    return request.getfixturevalue("dsn") if request.param == "postgres" else str(tmp_path / "balances.db")


async def test_the_balances_of_the_service(database):
    await check_listener(
        lambda conn: Balances(conn, database).listener,
        PAYMENTS,
        read="SELECT * FROM balances",
        reset="DELETE FROM balances",
    )


def test_the_orders_of_the_ticket_shop(tmp_path, monkeypatch, event_store_server):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIO_EXTREME_URL", event_store_server.connection_string)
    orders = runpy.run_module("examples.ticket_shop.orders")
    bodies = [
        Reserved("1", "a", 10.0),
        Reserved("2", "a", 11.0),
        Expired("1", "a"),
        Reserved("1", "b", 20.0),
        Confirmed("2", "a"),
        TooLate("1", "a"),
    ]
    events = [(f"seat-{body.seat}", orders["types"].encode(body)) for body in bodies]
    asyncio.run(
        aio.check_listener(orders["make_table"], events, read="SELECT * FROM orders", reset="DELETE FROM orders")
    )


def test_the_sales_of_the_django_shop(tmp_path, event_store_server):
    (tmp_path / "check.py").write_text(CHECK_DJANGO, "utf-8")
    variables = {
        "TRIO_EXTREME_URL": url_of(event_store_server),
        "DJANGO_SETTINGS_MODULE": "examples.django_shop.settings",
    }
    with running(tmp_path, variables, "check") as program:
        assert program.process.wait(TIMEOUT) == 0, program.log
