"""The check deletes nothing that may be in use, and refuses whatever it cannot check."""

from itertools import count

import pytest
import trio

from tests.testing.listener_check.shop import ADD, SELECT, TABLE, TOTALS, access_to, add, factory, listen, orders
from trio_extreme import (
    STOP,
    DeadLetter,
    FileCheckpoints,
    Handlers,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    PostgresCheckpoints,
    SqliteCheckpoints,
    run_listeners,
)
from trio_extreme.checkpoints import TransactionalCheckpoints
from trio_extreme.testing import check_listener


@pytest.fixture
def store(tmp_path):
    return SqliteCheckpoints(tmp_path / "shop.db", setup=TABLE)


def must_not_run(*db):
    pytest.fail("reset was called")


async def nothing(*_):
    pass


@pytest.mark.parametrize("kind", [SqliteCheckpoints, FileCheckpoints])
async def test_a_checkpoint_prevents_the_reset(tmp_path, kind):
    store = kind(tmp_path / "shop")
    async with store.hold("shop"):
        await store.store("shop", "3")
    with pytest.raises(InvalidArgument, match="has a checkpoint"):
        await check_listener(factory(nothing, store), orders(1), read=lambda *db: [], reset=must_not_run)


@pytest.mark.postgres
async def test_a_lock_or_the_checkpoints_of_partitions_prevent_the_reset(dsn, event_store_connection):
    store = PostgresCheckpoints(dsn, setup=TABLE)
    make = factory(add, store, partitions=4)
    async with store.hold("shop"):
        with pytest.raises(InvalidArgument, match="using the name"):
            await check_listener(make, orders(1, 2), read=SELECT, reset=must_not_run)
    async with run_listeners(make(event_store_connection)):
        with pytest.raises(InvalidArgument, match="has a checkpoint"):
            await check_listener(make, orders(1, 2), read=SELECT, reset=must_not_run)


async def test_data_prevents_the_reset_unless_it_is_declared(store):
    make = factory(add, store)
    async with store.begin("seeds") as db:
        await db.execute(ADD)
    for initial in (None, [("tea", 2)]):
        with pytest.raises(InvalidArgument, match="initial=") as refusal:
            await check_listener(make, orders(1), read=SELECT, reset=must_not_run, initial=initial)
        assert "tea" not in str(refusal.value)
    await check_listener(
        make, orders(1), read=[SELECT], reset=["DELETE FROM totals", ADD], initial={SELECT: [("tea", 1)]}
    )
    with pytest.raises(InvalidArgument, match="let reset restore"):
        await check_listener(make, orders(1), **TOTALS, initial=[("tea", 1)])


@pytest.mark.postgres
async def test_a_second_query_in_a_text_does_not_expose_real_rows_to_reset(dsn, event_store_connection):
    store = PostgresCheckpoints(dsn, setup=f"{TABLE}; CREATE TABLE IF NOT EXISTS empty (n INT)")
    await listen(event_store_connection, factory(add, store), orders(1))
    queries = ["TABLE empty", SELECT]
    for read, problem in [("; ".join(queries), "a single query"), (queries, "shows data")]:
        with pytest.raises(InvalidArgument, match=problem):
            await check_listener(
                lambda conn: Listener(conn, "order-1", add, checkpoints=store), orders(1), **TOTALS | {"read": read}
            )
    async with store.begin("reader") as db:
        assert await db.fetchall(SELECT) == [("tea", 1)]


@pytest.mark.postgres
async def test_other_semicolons_begin_no_second_query(dsn):
    read = r"""SELECT n AS ";", ';', E'\';', $x$;$x$ /* /* ; */ ; */ FROM totals;; -- the end; really"""
    await check_listener(factory(add, PostgresCheckpoints(dsn, setup=TABLE)), orders(1), **TOTALS | {"read": read})


async def test_appends_excuse_neither_a_query_that_never_changes_nor_a_store_that_repeats_no_event(store):
    def make(conn, store=store):
        async def handle(event, *db):
            await conn.append("invoices", NewEvent("Billed", id=event.id))

        return factory(handle, store)(conn)

    with pytest.raises(InvalidArgument, match="none changes"):
        await check_listener(make, orders(1), **TOTALS)
    with pytest.raises(InvalidArgument, match="MemoryCheckpoints"):
        await check_listener(lambda conn: make(conn, MemoryCheckpoints()), orders(1), read=nothing, reset=nothing)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"make_listener": None}, "make_listener must"),
        ({"make_listener": lambda conn: None}, "a Listener, a GroupListener or an Outbox"),
        ({"events": [NewEvent("Placed")]}, "a pair"),
        ({"events": orders(1) * 2}, "twice"),
        ({"events": []}, "gets 0 of"),
        ({"events": [("other", NewEvent("Placed"))]}, "gets 0 of"),
        ({"skip": "order"}, "skip must"),
        ({"read": []}, "read must"),
        ({"read": lambda: None}, "takes db"),
        ({"read": lambda db: (row for row in [])}, "generator"),
        ({"read": lambda db: [object()]}, "plain values"),
        ({"read": "SELECT 0"}, "none changes"),
        ({"read": lambda db: None}, "none changes"),
        ({"read": [SELECT, f"{SELECT}; {SELECT}"]}, "a single query"),
        ({"read": "SELECT random() FROM totals"}, "undisturbed builds differ"),
        ({"reset": lambda db: None}, "after reset"),
    ],
)
async def test_wrong_arguments(store, change, problem):
    arguments = {"make_listener": factory(add, store), "events": orders(1, 2)} | TOTALS | change
    with pytest.raises(InvalidArgument, match=problem):
        await check_listener(**arguments)


async def test_what_cannot_be_checked(store, event_store_connection):
    class Custom(TransactionalCheckpoints):
        load = nothing
        begin = nothing
        replace = nothing

    async def stop(event, db):
        return STOP

    for problem, make in {
        "caught_up": factory(add, store, caught_up=nothing),
        "STOP": factory(stop, store),
        "built-in store": factory(add, Custom()),
        "gets no db": factory(nothing, MemoryCheckpoints()),
        "connection that it is given": lambda _: factory(add, store)(event_store_connection),
    }.items():
        with pytest.raises(InvalidArgument, match=problem):
            await check_listener(make, orders(1), **TOTALS)


async def test_a_mock_clock(store, autojump_clock):
    with pytest.raises(InvalidArgument, match="real clock"):
        await check_listener(factory(add, store), orders(1), **TOTALS)


@pytest.mark.parametrize(
    ("options", "events", "name"),
    [({"on_error": DeadLetter()}, orders(1, 1), "order"), ({"batch": 2}, orders(1), "batch")],
)
async def test_too_few_events_for_a_disturbance(store, options, events, name):
    handlers = Handlers()
    handlers.on("Placed")(add)
    make = factory(handlers, store, **options)
    with pytest.raises(InvalidArgument, match=rf"skip=\['{name}'\]"):
        await check_listener(make, events, **TOTALS)
    await check_listener(make, events, **TOTALS, skip=[name])
    await check_listener(make, events + orders(2), **TOTALS)


async def test_a_single_stream_needs_no_second_key(store):
    await check_listener(
        lambda conn: Listener(conn, "order-1", add, checkpoints=store, on_error=DeadLetter()), orders(1, 1), **TOTALS
    )


async def test_a_coarse_clock_is_not_blamed_on_a_disturbance(tmp_path):
    times = {}
    ticks = count()

    async def handle(event):
        times[event.stream] = next(ticks) // 2

    with pytest.raises(InvalidArgument, match="undisturbed builds differ"):
        await check_listener(factory(handle, FileCheckpoints(tmp_path / "shop.json")), orders(1), **access_to(times))


async def test_an_error_or_a_cancellation_leaves_no_rows(store):
    async def fail(event, db):
        await add(event, db)
        if event.number == 1:
            raise LookupError

    async def cancel(event, db):
        await add(event, db)
        if event.number == 1:
            scope.cancel()

    with pytest.raises(LookupError, match="order-1/1"):
        await check_listener(factory(fail, store, on_error=DeadLetter()), orders(1, 1), **TOTALS)
    with trio.CancelScope() as scope:
        await check_listener(factory(cancel, store), orders(1, 1), **TOTALS)
    assert scope.cancelled_caught
    await check_listener(factory(add, store), orders(1, 1), **TOTALS)
