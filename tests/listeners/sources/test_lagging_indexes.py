"""`reached` and `patch` of a listener whose secondary index lags behind the log."""

import pytest
import trio

from tests.support.checkpoint_texts import without_id
from tests.support.database_clock import jumping_between_statements
from tests.support.helpers import new_events
from tests.support.index_lag import IndexLag
from tests.support.indexes import GENERATIONS, connect, open_with_tcp
from tests.support.listening import Seen, listen, running
from tests.support.read_models import PostgresModel, SqliteModel
from trio_extreme import ALL, ANY, CheckpointError, Filter, NewEvent
from trio_extreme.embedded.grpc import indexes, reading

pytestmark = pytest.mark.versions("26.1")

ORDERS = Filter.by_index("$idx-ce-order")
PREFIX = Filter.by_stream("$idx-ce-order")

both_spellings = pytest.mark.parametrize("orders", [ORDERS, PREFIX], ids=["by_index", "by_stream"])


@pytest.fixture
def lag(conn, monkeypatch):
    return IndexLag(conn, monkeypatch)


async def write_megabytes(conn):
    for _ in range(4):
        written = await conn.append("other-1", NewEvent("Large", b"x" * 500_000))
    return written


async def check_waiting(conn, lag, model, **options):
    active, standby, script = (
        listen(conn, model.insert, ALL, checkpoints=model.store(), standby=True, **options) for _ in range(3)
    )
    async with running(active), running(standby):
        await active.reached(await conn.append("order-1", NewEvent("Placed")))
        lag.stop_at(await conn.head())
        await conn.append("$results", [NewEvent("Placed") for _ in range(150)])
        written = await conn.append("order-1", NewEvent("Placed"))
        for listener in (active, standby, script):
            with pytest.raises(trio.TooSlowError), trio.fail_after(1):
                await listener.reached(written)
            with pytest.raises(trio.TooSlowError), trio.fail_after(1):
                await listener.catch_up()
        await lag.end()
        await standby.reached(written)
        assert model.rows() == [0, 1]


@pytest.mark.parametrize("index", ["$idx-ce-order", "$idx-et-Placed", "$idx-all"])
async def test_reached_waits_for_the_index_in_every_replica(conn, lag, path, index):
    await check_waiting(conn, lag, SqliteModel(path), filter=Filter.by_index(index))


async def test_reached_waits_for_an_index_that_is_named_as_a_prefix(conn, lag, path):
    await check_waiting(conn, lag, SqliteModel(path), filter=PREFIX)


@pytest.mark.parametrize("version", ["23.10"])
@pytest.mark.parametrize("grpc", [False, True])
async def test_without_indexes_the_prefix_selects_streams(node, conn, seen, grpc):
    async with connect(node) as over_grpc:
        listener = listen(over_grpc if grpc else conn, seen, ALL, filter=PREFIX)
        named = await conn.append("$idx-ce-order-1", NewEvent("Listed"))
        async with running(listener):
            await listener.reached(await conn.append("order-1", NewEvent("Placed")))
            await listener.patch(patched := Seen())
    assert seen.checkpoints == patched.checkpoints == [named.position]


async def test_the_prefix_keeps_the_mark_of_its_stored_checkpoints(conn, seen, store, caplog):
    first = await conn.append("order-1", NewEvent("Placed"))
    second = await conn.append("order-1", NewEvent("Placed"))
    await store.store(ALL, f"{first.position}@$all#bf666ae3")
    async with running(listener := listen(conn, seen, ALL, filter=PREFIX, checkpoints=store)):
        await listener.catch_up()
    assert seen.checkpoints == [second.position]
    assert (without_id(await store.load(ALL))).endswith("@$all#bf666ae3")
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.postgres
@both_spellings
async def test_reached_waits_for_the_index_with_partitions(conn, lag, dsn, autojump_clock, monkeypatch, *, orders):
    autojump_clock.autojump_threshold = float("inf")
    async with jumping_between_statements(autojump_clock, monkeypatch):
        await check_waiting(conn, lag, PostgresModel(dsn), filter=orders, partitions=2)
    autojump_clock.autojump_threshold = 0


@pytest.mark.parametrize("version", ["26.0"])
async def test_before_26_1_a_listener_does_not_depend_on_the_index(conn, lag, path):
    model = SqliteModel(path)
    active, script = (listen(conn, model.insert, ALL, filter=ORDERS, checkpoints=model.store()) for _ in range(2))
    lag.stop_at((await conn.append("order-1", NewEvent("Placed"))).position)
    async with running(active):
        await script.reached(await conn.append("order-1", NewEvent("Placed")))
        assert model.rows() == [0, 1]
        await script.reached(await write_megabytes(conn))


async def test_a_transaction_in_another_stream_does_not_hide_the_lag(autojump_clock, monkeypatch, seen):
    async with open_with_tcp("26.1") as (node, tcp), connect(node) as conn:
        async with tcp.transaction("other-2", expected=ANY) as transaction:
            await transaction.write(NewEvent("Inside"))
        IndexLag(conn, monkeypatch).stop_at(await conn.head())
        written = await conn.append("order-1", NewEvent("Placed"))
        await write_megabytes(conn)
        async with running(listener := listen(conn, seen, ALL, filter=ORDERS)):
            with pytest.raises(trio.TooSlowError), trio.fail_after(1):
                await listener.reached(written)


@pytest.mark.parametrize("version", GENERATIONS)
@pytest.mark.parametrize("index", ["$idx-ce-order", "$idx-ce-big-order"])
async def test_reached_does_not_wait_for_events_that_the_index_never_gets(conn, lag, seen, index):
    lag.stop_at(await conn.head())
    async with running(listener := listen(conn, seen, ALL, filter=Filter.by_index(index))):
        for stream, type_ in [("orders-1", "Placed"), ("big-order-1", "Placed"), ("order-1", "$note"), ("$own", "A")]:
            with trio.fail_after(1):
                await listener.reached(await conn.append(stream, NewEvent(type_)))
                await listener.reached(await conn.head())


async def test_unindexed_events_are_downloaded_once(conn, seen):
    await conn.append("$results", [NewEvent("Result", b"x" * 200) for _ in range(500)])
    async with running(listener := listen(conn, seen, ALL, filter=Filter.by_index("$idx-all"))):
        await listener.reached(await conn.head())
        before = conn.statistics().bytes_received
        await listener.reached(await conn.append("$results", NewEvent("Result")))
        assert conn.statistics().bytes_received - before < 5000


async def test_the_server_does_not_search_the_long_log_that_it_has_indexed(conn, lag, seen, monkeypatch):
    def note_search(store, start, count, matches, *arguments, **options):
        if matches is not None:
            starts.append(start.commit)
        return log_pages(store, start, count, matches, *arguments, **options)

    starts = []
    log_pages = reading.log_pages
    monkeypatch.setattr(reading, "log_pages", note_search)
    lag.stop_at(indexed := (await write_megabytes(conn)).position)
    written = await conn.append("order-1", NewEvent("Placed"))
    async with running(listener := listen(conn, seen, ALL, filter=ORDERS)):
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await listener.reached(written)
    assert min(starts) == indexed.commit


async def test_an_event_that_is_indexed_during_the_search_is_not_skipped(conn, lag, path, monkeypatch):
    def find_index(options):
        if "$idx-all" in options.filter.stream_identifier.prefix:
            lag.stop_at(end.position)
        return indexes.find_index(options)

    model = SqliteModel(path)
    async with running(listener := listen(conn, model.insert, ALL, filter=ORDERS, checkpoints=model.store())):
        await listener.reached(await conn.append("order-1", NewEvent("Placed")))
    lag.stop_at(await conn.head())
    written = await conn.append("order-1", NewEvent("Placed"))
    end = await write_megabytes(conn)
    monkeypatch.setattr(reading, "find_index", find_index)
    with pytest.raises(trio.TooSlowError), trio.fail_after(1):
        await listen(conn, model.insert, ALL, filter=ORDERS, checkpoints=model.store()).reached(written)


@pytest.mark.parametrize("atomic", [False, True])
@both_spellings
async def test_a_patch_waits_a_moment_for_the_index_and_then_raises(conn, lag, path, seen, *, atomic, orders):
    async def end_lag():
        await trio.sleep(1)
        await lag.end()

    listener = listen(conn, seen, ALL, filter=orders, checkpoints=SqliteModel(path).store())
    async with running(listener) as nursery:
        indexed = await conn.append("order-1", new_events(1))
        await listener.reached(await conn.append("order-1", new_events(2)))
        lag.stop_at(indexed.position)
        with pytest.raises(CheckpointError, match="the patch would miss events"):
            await listener.patch(Seen(), atomic=atomic)
        nursery.start_soon(end_lag)
        await listener.patch(patched := Seen(), atomic=atomic)
    assert patched.checkpoints == seen.checkpoints
