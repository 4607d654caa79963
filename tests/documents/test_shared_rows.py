"""The example of docs/operations/partitions.md, and its three remedies for a lost update."""

import re
from collections import Counter
from functools import partial
from random import Random

import pytest
import trio

from tests.support.page_examples import sales
from tests.support.pages import read_page
from tests.support.postgres import dsn, postgres
from tests.support.read_models import blocks_of
from trio_extreme import ALL, Filter, Listener, NewAppend, NewEvent, run_listeners
from trio_extreme.testing import check_listener

__all__ = ["dsn", "postgres", "sales"]

pytestmark = [pytest.mark.slow, pytest.mark.postgres]

COUNT, CREATE, LOCK = re.findall(r'`(t".+?")`', read_page("partitions"))
WRITE = "INSERT INTO sales VALUES (%s, %s) ON CONFLICT (item) DO UPDATE SET many = excluded.many"
ORDERS = [
    (f"orders-{customer}", NewEvent.json("OrderPlaced", {"item": item}))
    for customer, item in [("ana", "tea"), ("ben", "tea"), ("ana", "jam"), ("eve", "tea"), ("ben", "tea")]
]
check = partial(check_listener, events=ORDERS, read="TABLE sales", reset="DELETE FROM sales")


@pytest.fixture
async def example(sales, event_store_connection):
    (block,) = blocks_of("partitions", "py")
    names = {"conn": event_store_connection}
    exec(block, names)  # noqa: S102 - an example of the manual
    return names


def template_for(event, source):
    return eval(source, {"item": event.json()["item"]})  # noqa: S307 - a statement of the manual


async def read_and_write(event, db, select='t"SELECT many FROM sales WHERE item = {item}"'):
    item = event.json()["item"]
    rows = await db.fetchall(template_for(event, select))
    await db.execute(WRITE, [item, rows[0][0] + 1 if rows else 1])


async def count_in_one_statement(event, db):
    await db.execute(template_for(event, COUNT))


async def lock_without_creating(event, db):
    await read_and_write(event, db, LOCK)


async def create_and_lock(event, db):
    await db.execute(template_for(event, CREATE))
    await read_and_write(event, db, LOCK)


def factory_of(example, handle, key=None):
    options = {"checkpoints": example["store"], "name": "sales", "partitions": 16, "key": key}
    return lambda conn: Listener(conn, ALL, handle, filter=Filter.by_stream("orders-"), **options)


async def order(conn, *, many, items):
    """Append the orders of 40 customers, and return the number for each item."""
    pick = Random(1).randrange
    ordered = [f"item-{pick(items)}" for _ in range(many)]
    events = [NewEvent.json("OrderPlaced", {"item": item}) for item in ordered]
    await conn.append_many([NewAppend(f"orders-{pick(40)}", event) for event in events])
    return Counter(ordered)


async def build(listener):
    with trio.fail_after(60):
        async with run_listeners(listener):
            await listener.catch_up()
            return await listener.dead_letters()


async def test_the_example_passes_the_check(example):
    await check(example["make_listener"])


async def test_the_example_does_not_deadlock(example, sales, caplog):
    ordered = await order(example["conn"], many=5000, items=50)
    await build(example["listener"])
    assert dict(sales.read_sales()) == ordered
    assert "had a deadlock" not in caplog.text


async def test_malformed_events_do_not_stop_the_example(example, sales):
    events = [
        NewEvent("OrderPlaced", b"\xff"),
        *(NewEvent.json("OrderPlaced", data) for data in ({}, [], {"item": None})),
    ]
    await example["conn"].append("orders-ana", events)
    ordered = await order(example["conn"], many=3, items=2)
    assert len(await build(example["listener"])) == len(events)
    assert dict(sales.read_sales()) == ordered


@pytest.mark.parametrize("handle", [read_and_write, lock_without_creating])
async def test_without_a_remedy_an_update_is_lost(example, handle):
    with pytest.raises(AssertionError, match="overlap"):
        await check(factory_of(example, handle))


@pytest.mark.parametrize(
    ("handle", "has_key"), [(read_and_write, True), (count_in_one_statement, False), (create_and_lock, False)]
)
async def test_a_remedy_counts_every_order_in_the_check_and_in_a_running_listener(example, sales, handle, has_key):
    make_listener = factory_of(example, handle, example["item_of"] if has_key else None)
    await check(make_listener)
    ordered = await order(example["conn"], many=100, items=2)
    await build(make_listener(example["conn"]))
    assert dict(sales.read_sales()) == ordered
