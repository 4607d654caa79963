"""With `batch`, a patch commits many events at a time, with the result of one transaction for each event."""

import sqlite3
from functools import partial

import psycopg
import pytest

from tests.support.bank import SETUP, Bank
from tests.support.bridge_apis import write
from tests.support.driver_fixtures import settings
from tests.support.drivers import each_driver, inserting, replicas
from tests.support.listening import running
from tests.support.own_stores import in_shops, shop
from tests.support.postgres import query
from trio_extreme import STOP, PostgresCheckpoints
from trio_extreme.embedded import open_node

__all__ = ["settings", "shop"]

COUNT = 30
BAD = 17


async def ignore(event, db):
    """Leave the table to the patch."""


@pytest.mark.parametrize("kind", ["function", "handlers"])
@in_shops()
async def test_each_batch_is_one_transaction(shop, kind):
    async def fill(event, db):
        committed.append(len(shop.model.rows()))
        db.defer(shop.insert, [event.number])

    committed, face = [], shop.face
    written = shop.append(COUNT)
    async with shop.running(shop.handlers(ignore), batch=10) as listener:
        await face.do(listener.reached(written))
        await face.do(listener.pause())
        shop.append(5)
        handle = face.function(fill) if kind == "function" else shop.handlers(fill)
        assert await face.do(listener.patch(handle)) == COUNT - 1
    assert shop.model.rows() == list(range(COUNT))
    # A batch also ends where the events that have arrived together do.
    assert 3 <= len(set(committed)) <= 5


@in_shops()
async def test_an_atomic_patch_calls_its_handler_once_for_each_event(shop):
    async def note(event, db):
        calls.append(event.number)
        return STOP if event.number == BAD else None

    calls, face = [], shop.face
    written = shop.append(COUNT)
    async with shop.running(shop.handlers(ignore), batch=10) as listener:
        await face.do(listener.reached(written))
        await face.do(listener.patch(face.function(note), atomic=True))
    assert calls == list(range(BAD + 1))


@in_shops()
async def test_after_a_failure_or_stop_exactly_the_earlier_events_are_committed(shop):
    async def fill(fault, event, db):
        db.defer(shop.insert, [event.number])
        if event.number == BAD and fault == "handler":
            raise KeyError
        if event.number == BAD and fault == "statement":
            db.defer(shop.insert, [0])
        return STOP if event.number == BAD and fault == "stop" else None

    async def patch(fault):
        shop.model.query("DELETE FROM seen")
        await face.do(listener.patch(face.function(partial(fill, fault))))

    face = shop.face
    written = shop.append(COUNT)
    async with shop.running(shop.handlers(ignore), batch=10) as listener:
        await face.do(listener.reached(written))
        for fault, error in [("handler", KeyError), ("statement", (sqlite3.IntegrityError, psycopg.IntegrityError))]:
            with pytest.raises(error):
                await patch(fault)
            assert shop.model.rows() == list(range(BAD))
        await patch("stop")
        assert shop.model.rows() == list(range(BAD))


@pytest.mark.postgres
@each_driver(["psycopg", "django"])
def test_a_framework_commits_the_events_before_stop(driver, dsn, settings):
    async def fill(event, db):
        await inserting(driver)(event, db)
        return STOP if event.number == BAD else None

    write(settings, COUNT)
    query(dsn, "CREATE TABLE seen (number INTEGER)")
    with replicas(driver, settings, dsn) as start:
        replica = start(ignore, batch=10)
        replica.until_at(COUNT - 1)
        replica.call("patch", driver.face.function(fill))
    assert query(dsn, "SELECT number FROM seen ORDER BY 1") == [(number,) for number in range(BAD)]


@pytest.fixture
async def node():
    """A node on the real clock, because a mock clock does not wait for PostgreSQL."""
    async with open_node(port=None) as opened:
        yield opened


@pytest.fixture
def bank(conn, dsn):
    return Bank(conn, partial(PostgresCheckpoints, dsn, setup=SETUP), partial(query, dsn))


@pytest.mark.postgres
async def test_the_events_of_all_partitions_share_a_transaction_in_their_order(bank):
    async def note(event, db):
        ((transaction,),) = await db.fetchall("SELECT txid_current()")
        transactions.add(transaction)
        checkpoints.append(event.checkpoint)

    transactions, checkpoints = set(), []
    await bank.write(range(10))
    async with running(listener := bank.listener(bank.handlers, partitions=4, batch=100)):
        await bank.catch_up(listener)
        await listener.patch(note)
    assert (len(checkpoints), checkpoints == sorted(checkpoints), len(transactions) <= 3) == (30, True, True)


@pytest.mark.postgres
async def test_a_batch_locks_the_checkpoint_of_each_of_its_partitions(bank):
    async def look(event, db):
        await db.execute("SELECT 1")
        free.append(bank.query("SELECT name FROM trio_extreme_checkpoints FOR UPDATE SKIP LOCKED"))

    free = []
    await bank.write(range(20), rounds=1)
    async with running(listener := bank.listener(bank.handlers, partitions=4, batch=100)):
        await bank.catch_up(listener)
        await listener.patch(look)
    assert free[-1] == []
