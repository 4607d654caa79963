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
from trio_extreme.checkpoints.transactional import StalePlan
from trio_extreme.embedded import open_node

__all__ = ["settings", "shop"]

COUNT = 30
BAD = 17


async def ignore(event, db):
    """Leave the table to the patch."""


@pytest.mark.parametrize("kind", ["function", "handlers"])
@in_shops()
async def test_events_that_only_defer_share_transactions(shop, kind):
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
    # The first transactions are short, and a batch also ends where the events that have arrived together do.
    assert 3 <= len(set(committed)) <= 9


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


@pytest.mark.parametrize("awaited", [(), (0, 9), (BAD,), range(COUNT)], ids=["none", "earlier", "last", "all"])
@in_shops()
async def test_after_a_failure_or_stop_the_earlier_events_are_committed_and_none_is_handled_twice(shop, awaited):
    async def fill(fault, event, db):
        called.append(event.number)
        if event.number in awaited:
            await face.do(db.execute(shop.insert, [event.number]))
        else:
            db.defer(shop.insert, [event.number])
        if event.number == BAD and fault == "handler":
            raise KeyError
        if event.number == BAD and fault == "statement":
            db.defer(shop.insert, [0])
        return STOP if event.number == BAD and fault == "stop" else None

    async def patch(fault):
        called.clear()
        shop.model.query("DELETE FROM seen")
        await face.do(listener.patch(face.function(partial(fill, fault))))

    face, called = shop.face, []
    written = shop.append(COUNT)
    async with shop.running(shop.handlers(ignore), batch=10) as listener:
        await face.do(listener.reached(written))
        for fault, error in [("handler", KeyError), ("statement", (sqlite3.IntegrityError, psycopg.IntegrityError))]:
            with pytest.raises(error):
                await patch(fault)
            assert (shop.model.rows(), called) == (list(range(BAD)), list(range(len(called))))
        await patch("stop")
        assert (shop.model.rows(), called) == (list(range(BAD)), list(range(BAD + 1)))


@in_shops()
async def test_a_refill_that_clears_at_its_first_event_survives_stop(shop):
    async def refill(event, db):
        if event.number == 5:
            return STOP
        if not called:
            await face.do(db.execute("DELETE FROM seen"))
        called.append(event.number)
        db.defer(shop.insert, [event.number])
        return None

    face, called = shop.face, []
    written = shop.append(COUNT)
    async with shop.running(shop.handlers(ignore), batch=100) as listener:
        await face.do(listener.reached(written))
        shop.model.query("INSERT INTO seen VALUES (99)")
        await face.do(listener.patch(face.function(refill)))
    assert shop.model.rows() == called == list(range(5))


@in_shops(stores=["sqlite"])
async def test_a_transaction_that_the_store_repeats_calls_the_handler_again_only_for_its_last_event(shop):
    async def fill(event, db):
        called.append(event.number)
        db.defer(shop.insert, [event.number])
        if event.number == 5 and called.count(5) == 1:
            raise StalePlan("a table has changed")

    face, called = shop.face, []
    written = shop.append(7)
    async with shop.running(shop.handlers(ignore), batch=100) as listener:
        await face.do(listener.reached(written))
        await face.do(listener.patch(face.function(fill)))
    assert (shop.model.rows(), called) == (list(range(7)), [0, 1, 2, 3, 4, 5, 5, 6])


@pytest.mark.postgres
@each_driver(["psycopg", "django"])
def test_a_framework_commits_the_events_before_stop(driver, dsn, settings):
    async def fill(event, db):
        called.append(event.number)
        await inserting(driver)(event, db)
        return STOP if event.number == BAD else None

    called = []
    write(settings, COUNT)
    query(dsn, "CREATE TABLE seen (number INTEGER)")
    with replicas(driver, settings, dsn) as start:
        replica = start(ignore, batch=10)
        replica.until_at(COUNT - 1)
        replica.call("patch", driver.face.function(fill))
    assert query(dsn, "SELECT number FROM seen ORDER BY 1") == [(number,) for number in range(BAD)]
    assert called == list(range(BAD + 1))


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
        db.defer("INSERT INTO noted VALUES (%s, txid_current())", [len(checkpoints)])
        checkpoints.append(event.checkpoint)
        return STOP if len(checkpoints) == 30 else None

    checkpoints = []
    bank.query("CREATE TABLE noted (call INTEGER, transaction BIGINT)")
    await bank.write(range(10))
    async with running(listener := bank.listener(bank.handlers, partitions=4, batch=100)):
        await bank.catch_up(listener)
        await listener.patch(note)
    calls, transactions = zip(*bank.query("SELECT * FROM noted ORDER BY call"), strict=True)
    assert (checkpoints, calls) == (sorted(set(checkpoints)), tuple(range(29)))
    assert len(set(transactions[:15])) <= 6


@pytest.mark.postgres
async def test_a_batch_locks_the_checkpoint_of_each_of_its_partitions(bank):
    async def look(event, db):
        called.append(event)
        # An awaited statement ends the transaction, and the first transactions are short.
        if len(called) == 20:
            await db.execute("SELECT 1")
            free.append(bank.query("SELECT name FROM trio_extreme_checkpoints FOR UPDATE SKIP LOCKED"))

    called, free = [], []
    await bank.write(range(40), rounds=1)
    async with running(listener := bank.listener(bank.handlers, partitions=4, batch=100)):
        await bank.catch_up(listener)
        await listener.patch(look)
    assert (free, len(called), len(set(called))) == ([[]], 40, 40)
