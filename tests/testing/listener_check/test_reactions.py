"""After a failure, the check does what the running listener does: it retries the event, drops it, or stops."""

from contextlib import nullcontext, suppress
from functools import partial

import pytest
import trio

from tests.testing.listener_check.shop import TABLE, TOTALS, access_to, add, factory, listen, orders
from trio_extreme import (
    CheckpointError,
    DeadLetter,
    MemoryCheckpoints,
    Park,
    PostgresCheckpoints,
    Retry,
    Skip,
    SqliteCheckpoints,
    Stop,
)
from trio_extreme.testing import check_listener

TABLES = """
    CREATE TABLE IF NOT EXISTS parents (id INT PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS children (parent INT REFERENCES parents {})
"""
JOINED = {"read": ["TABLE parents", "TABLE children"], "reset": ["DELETE FROM children", "DELETE FROM parents"]}
PATIENT = Retry(1000, backoff=0.01, max_backoff=0.1)
VERDICTS = {"stops": "stops the listener", "drops": "was left out"}


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize(
    ("failure", "on_error", "expected"),
    [
        ("statement", None, "stops"),
        ("statement", Stop(), "stops"),
        ("statement", PATIENT, "retries"),
        ("commit", None, "stops"),
        ("commit", Skip(), "drops"),
        ("commit", Park("parked"), "drops"),
        ("commit", DeadLetter(), "retries"),
        ("swallowed", Skip(), "stops"),
        ("swallowed", PATIENT, "stops"),
        ("swallowed", DeadLetter(), "retries"),
    ],
    ids=str,
)
async def test_an_event_that_comes_early(event_store_connection, dsn, failure, on_error, expected):
    import psycopg  # noqa: PLC0415 - only these tests need it

    store = PostgresCheckpoints(dsn, setup=TABLES.format("INITIALLY DEFERRED" if failure == "commit" else ""))
    listeners = []

    async def handle(event, db):
        if event.stream == "order-2":
            with suppress(psycopg.IntegrityError) if failure == "swallowed" else nullcontext():
                await db.execute("INSERT INTO children VALUES (1)")
            return
        # In the running listener, the parent waits until the child has failed.
        while listeners and listeners[0].status.last_error is None:  # noqa: ASYNC110 - a status has no notification
            await trio.sleep(0.01)
        await db.execute("INSERT INTO parents VALUES (1)")

    async def count_children():
        async with store.begin("reader") as db:
            return len(await db.fetchall("TABLE children"))

    make = factory(handle, store, partitions=16, on_error=on_error)
    with nullcontext() if expected == "retries" else pytest.raises(AssertionError, match=VERDICTS[expected]):
        await check_listener(make, orders(1, 2), **JOINED)

    for stream, event in orders(1, 2):
        await event_store_connection.append(stream, event)
    listener = make(event_store_connection)
    listeners.append(listener)
    ended = trio.Event()

    async def run():
        with suppress(psycopg.IntegrityError, CheckpointError):
            await listener.run()
        ended.set()

    with trio.fail_after(60):  # noqa: ASYNC912 - the nursery waits for the listener
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            if expected == "stops":
                await ended.wait()
            else:
                while listener.status.handled < 2 or await listener.dead_letters():  # noqa: ASYNC110 - as above
                    await trio.sleep(0.05)
                assert not ended.is_set()
                nursery.cancel_scope.cancel()
    assert await count_children() == (expected == "retries")


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("retries", [0, 10])
async def test_a_conflict_of_optimistic_locking_needs_a_retry(event_store_connection, dsn, retries):
    store = PostgresCheckpoints(dsn, setup="CREATE TABLE IF NOT EXISTS counts (id INT PRIMARY KEY, n INT)")

    async def handle(event, db):
        await db.execute("INSERT INTO counts VALUES (1, 0) ON CONFLICT DO NOTHING")
        ((count,),) = await db.fetchall("SELECT n FROM counts")
        if not await db.execute("UPDATE counts SET n = n + 1 WHERE n = %s", [count]):
            raise LookupError

    make = factory(handle, store, partitions=2, on_error=Retry(retries, then=Skip()) if retries else Skip())
    with nullcontext() if retries else pytest.raises(AssertionError, match=VERDICTS["drops"]):
        await check_listener(make, orders(1, 2, 3), read="TABLE counts", reset="DELETE FROM counts")


async def test_a_stop_is_reported_with_its_error_and_retry_is_the_remedy(event_store_connection):
    seen = []

    async def handle(event):
        if event.stream == "order-1":
            await trio.sleep(0.02)
        elif not seen:
            raise LookupError
        seen.append(event.stream)

    make = partial(factory, handle, MemoryCheckpoints(), concurrency=2)
    with pytest.raises(AssertionError, match=r"(?s)stops the listener.*on_error=Retry") as failure:
        await check_listener(make(), orders(1, 2), **access_to(seen))
    assert isinstance(failure.value.__cause__, LookupError)
    await check_listener(make(), orders(1, 2), **access_to(seen), skip=["order"])
    await check_listener(make(on_error=PATIENT), orders(1, 2), **access_to(seen))
    await listen(event_store_connection, make(on_error=PATIENT), orders(1, 2))
    assert seen == ["order-1", "order-2"]


async def overlaps(event, running):
    """Return whether another call runs at the same time."""
    running.append(event)
    await trio.lowlevel.checkpoint()
    await trio.lowlevel.checkpoint()
    count = len(running)
    await trio.lowlevel.checkpoint()
    await trio.lowlevel.checkpoint()
    running.pop()
    return count > 1


async def test_skipping_order_accepts_no_stop_that_only_an_overlap_causes():
    """The order alone raises the same type of error, but for the other event."""
    seen = set()
    running = []

    async def handle(event):
        if await overlaps(event, running):
            if event.stream == "order-1":
                raise LookupError
        elif event.stream == "order-2" and not seen:
            raise LookupError
        seen.add(event.stream)

    make = partial(factory, handle, MemoryCheckpoints(), concurrency=2)
    with pytest.raises(AssertionError, match=r"(?s)order-1/0 Placed stops the listener.*'overlap'"):
        await check_listener(make(), orders(1, 2), **access_to(seen), skip=["order"])
    await check_listener(make(on_error=PATIENT), orders(1, 2), **access_to(seen), skip=["order"])


@pytest.mark.parametrize("does_damage", [False, True])
async def test_skipping_order_accepts_a_lasting_error_only_with_the_data_of_that_order(does_damage):
    seen = set()
    running = []

    async def handle(event):
        is_overlapped = await overlaps(event, running)
        if event.stream == "order-1" and (is_overlapped or "order-2" in seen):
            raise LookupError
        seen.add("damage" if is_overlapped and does_damage else event.stream)
        seen.add(event.stream)

    make = factory(handle, MemoryCheckpoints(), concurrency=2, on_error=PATIENT)
    with pytest.raises(AssertionError, match="'overlap'") if does_damage else nullcontext():
        await check_listener(make, orders(1, 2), **access_to(seen), skip=["order"])


async def test_an_accepted_stop_hides_no_overlap():
    """The rivals can overlap only after the event between them has come too early."""
    seen = set()
    rivals = []

    async def handle(event):
        if event.stream != "order-2":
            if await overlaps(event, rivals):
                seen.add("damage")
            seen.add(event.stream)
        elif "order-1" not in seen:
            raise LookupError

    make = factory(handle, MemoryCheckpoints(), concurrency=2)
    with pytest.raises(AssertionError, match=r"(?s)damage.*'overlap'"):
        await check_listener(make, orders(1, 2, 3), **access_to(seen), skip=["order"])


async def test_a_handler_may_empty_its_batch(tmp_path):
    async def handle(events, db):
        while events:
            await add(events.pop(), db)

    store = SqliteCheckpoints(tmp_path / "shop.db", setup=TABLE)
    await check_listener(factory(handle, store, batch=2), orders(1, 2), **TOTALS)
