"""A listener whose handlers defer statements computes the same tables as a plain loop that executes each of them."""

import json
import sqlite3
from contextlib import closing
from random import Random
from zlib import crc32

import psycopg
import pytest

from tests.support.own_stores import in_shops, shop
from trio_extreme import NewEvent, Park, Retry

__all__ = ["shop"]

SETUP = """
    CREATE TABLE IF NOT EXISTS stock (item INTEGER PRIMARY KEY, many BIGINT CHECK (many >= 0));
    CREATE TABLE IF NOT EXISTS history (item INTEGER, number INTEGER, total BIGINT)
"""
STATEMENTS = {
    "add": "INSERT INTO stock VALUES (%s, %s) ON CONFLICT (item) DO UPDATE SET many = 2 * stock.many + excluded.many",
    "take": "UPDATE stock SET many = many - 20 WHERE item = %s AND %s > 0",
    "create": "INSERT INTO stock VALUES (%s, %s)",
    "remove": "DELETE FROM stock WHERE item = %s AND many > %s",
}
KINDS = ["add"] * 6 + ["take", "take", "remove", "remove", "create", "record", "record", "undo", "raise"]


def random_events(seed):
    random = Random(seed)
    events = []
    for _ in range(60):
        steps = [[random.choice(KINDS), random.randrange(1, 30), random.random()] for _ in range(random.randrange(5))]
        events.append(NewEvent.json("Changed", {"item": random.randrange(6), "steps": steps}))
    return events


async def apply(data, number, write, read):
    """Run the steps of an event. Each event touches only the rows of its item, so partitions can share the work."""
    item = data["item"]
    for kind, amount, chance in data["steps"]:
        if kind == "raise":
            raise KeyError
        if kind == "record":
            ((total,),) = await read("SELECT coalesce(max(many), -1) FROM stock WHERE item = %s", [item])
            await write("INSERT INTO history VALUES (%s, %s, %s)", [item, number, total], chance)
        elif kind == "undo":
            await write("SAVEPOINT before", [], chance)
            await write(STATEMENTS["remove"], [item, 0], chance)
            await write("ROLLBACK TO before", [], 1 - chance)
        else:
            await write(STATEMENTS[kind], [item, amount], chance)


async def run_plain_loop(shop, events):
    """Return the numbers of the events that fail."""

    async def write(sql, parameters, _):
        db.execute(shop.sql(sql), parameters)

    async def read(sql, parameters):
        return db.execute(shop.sql(sql), parameters).fetchall()

    failed = []
    if shop.is_postgres:
        connection = psycopg.connect(shop.model.dsn, autocommit=True)
    else:
        connection = sqlite3.connect(shop.model.path, isolation_level=None)
    with closing(connection) as db:
        for statement in SETUP.split(";"):
            db.execute(statement)
        for number, event in enumerate(events):
            db.execute("BEGIN")
            try:
                await apply(json.loads(event.data), number, write, read)
            except KeyError, psycopg.IntegrityError, sqlite3.IntegrityError:
                failed.append(number)
                db.execute("ROLLBACK")
            else:
                db.execute("COMMIT")
    return failed


def take_tables(shop):
    tables = [sorted(shop.model.query(f"SELECT * FROM {table}")) for table in ("stock", "history")]  # noqa: S608
    for table in "stock", "history":
        shop.model.query(f"DELETE FROM {table}")  # noqa: S608 - a constant
    return tables


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
@pytest.mark.parametrize("batch", [None, 7, 500])
@in_shops()
async def test_the_tables_are_those_of_a_plain_loop(shop, batch, seed, request):
    async def handle(event, db):
        async def write(sql, parameters, chance):
            if chance < 0.8:
                db.defer(shop.sql(sql), parameters)
            else:
                await shop.face.do(db.execute(shop.sql(sql), parameters))
            parameters.clear()

        async def read(sql, parameters):
            return await shop.face.do(db.fetchall(shop.sql(sql), parameters))

        await apply(event.json(), event.number, write, read)

    number = crc32(request.node.name.encode())
    events = random_events(number)
    failed = await run_plain_loop(shop, events)
    expected = take_tables(shop)
    assert 0 < len(failed) < len(events) * 0.7

    options = {"on_error": Retry(1, backoff=0, then=Park("parked")) if seed % 2 else Park("parked")}
    if shop.is_postgres and number % 2:
        options |= {"partitions": 3, "key": lambda event: event.json()["item"]}
    await shop.handle_all(events, handle, store=shop.store(setup=SETUP), batch=batch, **options)
    assert (take_tables(shop), shop.parked()) == (expected, failed)
