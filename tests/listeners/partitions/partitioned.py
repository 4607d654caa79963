"""A read model for listeners with partitions. It records each event, so that a repeat, a gap or a wrong order shows."""

from collections import defaultdict

import pytest
import trio

from tests.support.postgres import query
from tests.support.read_models import until
from trio_extreme import ALL, Filter, Listener, ListenerState, NewEvent, PostgresCheckpoints

SETUP = "CREATE TABLE IF NOT EXISTS handled (turn BIGSERIAL, stream TEXT, number INTEGER, pid INTEGER)"
INSERT = "INSERT INTO handled (stream, number, pid) VALUES (%s, %s, %s)"
ORDERS = Filter.by_stream("order-")


async def record(given, db):
    for event in given if isinstance(given, list) else [given]:
        await db.execute(INSERT, [event.stream, event.number, 0])


async def clear(db):
    await db.execute("DELETE FROM handled")


def handled(dsn):
    """Return the event numbers of each stream, in the order in which they were handled."""
    numbers = defaultdict(list)
    for stream, number in query(dsn, "SELECT stream, number FROM handled ORDER BY turn"):
        numbers[stream].append(number)
    return dict(numbers)


def rows(dsn):
    return dict(query(dsn, "SELECT name, checkpoint FROM trio_extreme_checkpoints WHERE checkpoint <> ''"))


def owned(listener):
    """Return the partitions that run in a replica."""
    running = (ListenerState.CATCHING_UP, ListenerState.LIVE)
    return {each.number for each in listener.status.partitions if each.state in running}


async def until_shared(listeners, *shares):
    await until(lambda: sorted(len(owned(each)) for each in listeners) == sorted(shares))


class Shop:
    """Writes orders, and knows what the model has to contain."""

    def __init__(self, conn, dsn):
        self.conn = conn
        self.dsn = dsn
        self.written = defaultdict(list)

    def listener(self, handle=record, **options):
        store = PostgresCheckpoints(self.dsn, setup=SETUP)
        defaults = {"checkpoints": store, "name": "sales", "filter": ORDERS, "standby": True, "partitions": 4}
        return Listener(self.conn, ALL, handle, **defaults | options)

    async def write(self, orders=range(12), events=2):
        """Append events to each of these orders, and return the last result."""
        for order in orders:
            numbers = self.written[f"order-{order}"]
            result = await self.conn.append(f"order-{order}", [NewEvent("Placed") for _ in range(events)])
            numbers += range(len(numbers), len(numbers) + events)
        return result

    async def check(self, listener):
        """Wait for all events, and check that each was handled once and in order."""
        await listener.reached(await self.conn.head())
        assert handled(self.dsn) == self.written


@pytest.fixture
def shop(conn, dsn, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.partitions.replica._INTERVAL", 0.05)
    return Shop(conn, dsn)


class Stuck:
    """A handler that hangs at the first event of order-0, until it is released."""

    def __init__(self):
        self.has_begun, self.released = trio.Event(), trio.Event()

    async def __call__(self, event, db):
        await record(event, db)
        if (event.stream, event.number) == ("order-0", 0):
            self.has_begun.set()
            await self.released.wait()
