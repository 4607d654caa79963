"""The events, the table and the listeners that the tests of `check_listener` share."""

import trio

from trio_extreme import ALL, Filter, Listener, NewEvent, run_listeners

TABLE = "CREATE TABLE IF NOT EXISTS totals (name TEXT PRIMARY KEY, n INTEGER)"
ADD = "INSERT INTO totals VALUES ('tea', 1) ON CONFLICT (name) DO UPDATE SET n = totals.n + 1"
SELECT = "SELECT name, n FROM totals"
TOTALS = {"read": SELECT, "reset": "DELETE FROM totals"}


def orders(*numbers):
    return [(f"order-{number}", NewEvent("Placed")) for number in numbers]


def factory(handle, store, kind=Listener, **options):
    only = Filter.by_stream("order-")
    return lambda conn: kind(conn, ALL, handle, checkpoints=store, name="shop", filter=only, **options)


def access_to(state):
    return {"read": lambda: state, "reset": state.clear}


async def add(event, db):
    await db.execute(ADD)


async def listen(conn, make, events):
    for stream, event in events:
        await conn.append(stream, event)
    listener = make(conn)
    with trio.fail_after(60):
        async with run_listeners(listener):
            await listener.catch_up()
