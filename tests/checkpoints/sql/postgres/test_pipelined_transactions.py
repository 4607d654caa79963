"""BEGIN, the move of the checkpoint, statements and COMMIT share round trips. Each event is still applied once."""

import ssl
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import product

import psycopg
import pytest
import trio
import trustme
from psycopg.adapt import Dumper

from tests.support.own_stores import in_shops, shop
from tests.support.postgres import query, running_postgres
from tests.support.postgres_relay import Cut, TlsTerminator, relaying
from tests.support.read_models import until
from trio_extreme import STOP, CheckpointError, PostgresCheckpoints, Skip
from trio_extreme.checkpoints.base import CheckpointMoved, DatabaseUnavailable

__all__ = ["shop"]

pytestmark = pytest.mark.postgres

SETUP = "CREATE TABLE IF NOT EXISTS sales (id serial, item text)"
SELL = "INSERT INTO sales (item) VALUES (%s)"
SALES = "SELECT id, item FROM sales ORDER BY id"
RIVAL = "INSERT INTO trio_extreme_checkpoints VALUES ('sales', %s) ON CONFLICT (name) DO UPDATE SET checkpoint = %s"
WAITING = "SELECT 1 FROM pg_locks WHERE NOT granted"


@pytest.fixture(scope="module")
def certificate():
    return trustme.CA().issue_cert("127.0.0.1")


@pytest.fixture(scope="module")
def postgres(certificate):
    with running_postgres() as server:
        server.offer_tls(certificate.private_key_and_cert_chain_pem.bytes())
        yield server


@pytest.fixture(params=["plain", "tls", "pgbouncer"])
def address(request, dsn, pgbouncer):
    """Each way to the database."""
    if request.param == "pgbouncer":
        return pgbouncer("session")
    return f"{dsn}?sslmode={'require' if request.param == 'tls' else 'disable'}"


def transaction(store, number):
    return store.transaction("sales", f"{number - 1}@orders" if number else None, f"{number}@orders")


@asynccontextmanager
async def transactions(dsn, configure=""):
    """Yield a function that opens the transaction of the event with a given number."""
    store = PostgresCheckpoints(dsn, setup=SETUP, configure=configure, timeout=600)
    with trio.fail_after(60):
        async with store.hold("sales"):
            yield partial(transaction, store)


async def sell(begin, number, *items):
    async with begin(number) as db:
        for item in items:
            db.defer(SELL, [item])


@pytest.mark.parametrize("isolation", ["read committed", "repeatable read", "serializable"])
async def test_a_replica_that_loses_the_race_runs_no_statement(postgres, dsn, address, isolation):
    async def commit_when_awaited():
        await until(lambda: query(dsn, WAITING))
        rival.commit()

    # For each event that the rival wins: whether it commits only while we wait, and the length of our queue.
    races = {0: (True, 1), 10: (False, 1), 12: (True, 3), 14: (False, 3000), 16: (True, 3000)}
    log_start = len(postgres.read_log())
    configure = f"SET default_transaction_isolation = '{isolation}'"
    with psycopg.connect(dsn) as rival:
        async with transactions(address, configure) as begin, trio.open_nursery() as nursery:
            for number in range(18):
                if number not in races:
                    await sell(begin, number, "won")
                    continue
                waits, length = races[number]
                rival.execute(RIVAL, [f"{number}@orders"] * 2)
                if waits:
                    nursery.start_soon(commit_when_awaited)
                else:
                    rival.commit()
                with pytest.raises(DatabaseUnavailable if waits and isolation != "read committed" else CheckpointMoved):
                    await sell(begin, number, *["lost"] * length)
    assert query(dsn, SALES) == [(serial, "won") for serial in range(1, 14)]
    log = postgres.read_log()[log_start:]
    assert (log.count("ERROR:"), log.count("WARNING:")) == (len(races), 0)


@pytest.mark.parametrize(("method", "errors"), [("execute", 1), ("fetchall", 0), (None, 0)])
async def test_only_a_statement_that_follows_a_lost_race_needs_an_error_of_the_server(postgres, dsn, method, errors):
    async def lose():
        async with begin(0) as db:
            if method is not None:
                await getattr(db, method)(f"{SELL} RETURNING id", ["lost"])

    async with transactions(dsn) as begin:
        await sell(begin, 0, "won")
        log_start = len(postgres.read_log())
        with pytest.raises(CheckpointMoved):
            await lose()
        await sell(begin, 1, "won")
    assert query(dsn, SALES) == [(1, "won"), (2, "won")]
    log = postgres.read_log()[log_start:]
    assert (log.count("ERROR:"), log.count("WARNING:")) == (errors, 0)


async def test_another_failed_cast_in_the_move_is_not_taken_for_a_lost_race(dsn):
    async with transactions(dsn, "ALTER TABLE trio_extreme_checkpoints ADD CHECK (checkpoint::boolean)") as begin:
        with pytest.raises(CheckpointError, match="0@orders") as caught:
            await sell(begin, 0, "never")
    assert not isinstance(caught.value, CheckpointMoved)


async def test_statements_stay_queued_if_the_wait_for_the_checkpoint_is_cancelled(dsn, address):
    async with transactions(address) as begin:
        await sell(begin, 0, "first")
        async with begin(1) as db:
            db.defer(SELL, ["second"])
            with psycopg.connect(dsn) as rival:
                rival.execute("SELECT FROM trio_extreme_checkpoints FOR UPDATE")
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(db.execute, SELL, ["cancelled"])
                    await until(lambda: query(dsn, WAITING))
                    nursery.cancel_scope.cancel()
    assert query(dsn, SALES) == [(1, "first"), (2, "second")]


async def test_a_statement_that_is_deferred_during_the_round_trip_is_sent_too(dsn):
    async with transactions(dsn) as begin, begin(0) as db, trio.open_nursery() as nursery:
        with psycopg.connect(dsn) as rival:
            rival.execute("LOCK sales")
            db.defer(SELL, ["first"])
            nursery.start_soon(db.execute, "SELECT 1")
            await until(lambda: query(dsn, WAITING))
            db.defer(SELL, ["second"])
    assert query(dsn, SALES) == [(1, "first"), (2, "second")]


each_method = pytest.mark.parametrize(
    "methods", ["defer defer", "defer execute", pytest.param("execute defer", marks=pytest.mark.long)]
)


@each_method
@in_shops(["aio"], ["postgres"])
async def test_each_event_is_applied_once_after_a_cut_at_each_step(shop, address, methods):
    await check_cuts(shop, address, methods)


@pytest.mark.long
@each_method
@in_shops(["trio", "blocking"], ["postgres"])
async def test_a_cut_at_each_step_in_the_other_apis(shop, address, methods):
    await check_cuts(shop, address, methods)


async def check_cuts(shop, address, methods):
    async def handle(event, db):
        if event.number == events:
            return STOP
        calls[event.number] += 1
        if event.number in cuts and calls[event.number] == 1:
            relay.cut_after(*cuts[event.number])
        for method in methods.split():
            if method == "defer":
                db.defer(SELL, [f"{event.number} {method}"])
            else:
                await shop.face.do(db.execute(SELL, [f"{event.number} {method}"]))
        return None

    calls = Counter()
    round_trips = 1 + methods.count("execute")
    # The events in between begin the new session, whose first transactions need more round trips.
    cuts = {12 * index + 11: cut for index, cut in enumerate(product(range(round_trips), Cut))}
    events = max(cuts) + 2
    with relaying(address) as relay:
        store = PostgresCheckpoints(relay.dsn, setup=SETUP, timeout=600)
        await shop.run_to_end(events + 1, handle, store=store, on_error=Skip())
    assert [item for _, item in shop.model.query(SALES)] == [f"{n} {m}" for n in range(events) for m in methods.split()]
    repeated = [number for number, count in calls.items() if count > 1]
    # The last two cuts lose only the answer to COMMIT. In a pipeline, the cut before them can lose only the Sync.
    assert repeated == list(cuts)[:-2] or (methods.endswith("defer") and repeated == list(cuts)[:-3])


async def test_large_statements_and_results_arrive_whole(dsn, address):
    sizes = [8000, 16_300, 17_000, 70_000, 8_000_000]
    async with transactions(address) as begin:
        for number, size in enumerate(sizes):
            async with begin(number) as db:
                db.defer("SELECT repeat('x', %s)", [size])
                db.defer(f"{SELL} RETURNING item", ["x" * size])
    assert query(dsn, "SELECT length(item) FROM sales ORDER BY id") == [(size,) for size in sizes]


@pytest.mark.parametrize("padding", [0, 20_000], ids=["in trio", "in a thread"])
async def test_the_end_of_an_answer_is_read_although_tls_has_taken_it_from_the_socket(dsn, certificate, padding):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate.configure_cert(context)
    with relaying(dsn, TlsTerminator(context)) as proxy:
        async with transactions(f"{proxy.dsn}?sslmode=require") as begin, begin(0) as db:
            db.defer(SELL, ["x" * padding])
            # An incomplete row leaves libpq's buffer too little room for the second record.
            # An older libpq then leaves the rest with TLS.
            db.defer("SELECT repeat('x', 6400) FROM generate_series(1, 5)")
    assert len(query(dsn, SALES)) == 1


@pytest.mark.parametrize("method", ["commit", "rollback"])
async def test_a_handler_cannot_end_any_transaction(dsn, method):
    def try_to_end(connection):
        with connection.transaction():
            connection.execute(SELL, ["in a savepoint"])
        getattr(connection, method)()

    async def fail(number):
        async with begin(number) as db:
            db.defer(SELL, ["undone"])
            await db.run(try_to_end)

    async with transactions(dsn) as begin:
        for number in range(3):
            # The first attempt follows a commit, and the second a rollback.
            for _ in range(2):
                with pytest.raises(psycopg.ProgrammingError):
                    await fail(number)
            await sell(begin, number, "kept")
    assert query(dsn, "SELECT item FROM sales") == [("kept",)] * 3


async def test_a_deferred_statement_is_prepared_beside_run(dsn):
    runs = "SELECT sum(generic_plans + custom_plans) FROM pg_prepared_statements WHERE statement ~ '^INSERT INTO sales'"
    async with transactions(dsn) as begin:
        # The first six transactions of a connection prepare nothing.
        for number in range(6 + 30):
            async with begin(number) as db:
                db.defer(SELL, ["item"])
                (count,) = await db.run(lambda connection: connection.execute(runs).fetchone())
    assert count >= 20


async def test_the_move_works_after_psycopg_has_dropped_its_prepared_statement(dsn):
    async with transactions(dsn) as begin:
        for number in range(12):
            async with begin(number) as db:
                await db.execute("DROP TABLE IF EXISTS missing" if number == 10 else "SELECT 1")
    assert query(dsn, "SELECT checkpoint FROM trio_extreme_checkpoints") == [("11@orders",)]


async def test_a_dumper_of_a_handler_does_not_change_the_checkpoint(dsn):
    class Shouting(Dumper):
        def dump(self, text):
            return text.upper().encode()

    async with transactions(dsn) as begin:
        async with begin(0) as db:
            await db.run(lambda connection: connection.adapters.register_dumper(str, Shouting))
        await sell(begin, 1, "loud")
    assert query(dsn, "SELECT item, checkpoint FROM sales, trio_extreme_checkpoints") == [("LOUD", "1@orders")]


async def test_each_transaction_has_the_characteristics_of_the_connection(dsn, monkeypatch):
    def connect(*args, **options):
        connection = psycopg.Connection.connect(*args, **options)
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.read_only = False
        connection.deferrable = True
        return connection

    monkeypatch.setattr(psycopg, "connect", connect)
    sql = "SELECT current_setting('transaction_isolation'), current_setting('transaction_deferrable')"
    async with transactions(dsn, "SET default_transaction_read_only = on") as begin, begin(0) as db:
        assert await db.fetchall(sql) == [("repeatable read", "on")]


# --- the test of psycopg at the first login


async def count_round_trips(store, relay):
    """Log in, and return the round trips of the second transaction."""
    async with store.hold("sales"):
        await store.store("sales", "0@orders")
        await sell(partial(transaction, store), 1, "item")
        before = relay.round_trips
        await sell(partial(transaction, store), 2, "item")
        return relay.round_trips - before


@pytest.mark.parametrize("moment", [Cut.BEFORE_REQUEST, pytest.param(Cut.IN_ANSWER, marks=pytest.mark.long)])
async def test_a_cut_at_each_step_of_the_login_keeps_the_fast_path(dsn, moment, caplog):
    with relaying(f"{dsn}?sslmode=disable") as relay:
        for step in range(200):
            store = PostgresCheckpoints(relay.dsn, setup=SETUP, timeout=600)
            relay.cut_after(step, moment)
            with suppress(DatabaseUnavailable):
                async with store.hold("sales"):
                    if relay.planned_cut is not None:
                        break
            assert await count_round_trips(store, relay) == 1, step
    assert 20 < step < 199
    assert "upgrade" not in caplog.text


@pytest.mark.parametrize("request_text", [b"SELECT $1::int", b"trio_extreme.test"])
async def test_silence_during_the_login_keeps_the_fast_path(dsn, request_text, caplog):
    with relaying(f"{dsn}?sslmode=disable") as relay:
        store = PostgresCheckpoints(relay.dsn, setup=SETUP, timeout=2)
        relay.swallowed = request_text
        with pytest.raises(DatabaseUnavailable):
            await count_round_trips(store, relay)
        # A heartbeat can add one.
        assert min([await count_round_trips(store, relay) for _ in range(3)]) == 1
    assert "upgrade" not in caplog.text


async def test_a_statement_that_an_operator_cancels_during_the_login_keeps_the_fast_path(dsn, caplog):
    async def cancel():
        await until(lambda: query(dsn, "SELECT pg_cancel_backend(pid) FROM pg_locks WHERE NOT granted"))

    with relaying(dsn) as relay:
        store = PostgresCheckpoints(relay.dsn, setup=SETUP, timeout=600)
        with psycopg.connect(dsn) as operator, trio.fail_after(60):
            operator.execute("LOCK pg_prepared_statements")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel)
                with pytest.raises(DatabaseUnavailable):
                    await count_round_trips(store, relay)
        assert await count_round_trips(store, relay) == 1
    assert "upgrade" not in caplog.text


@pytest.mark.parametrize("setting", [{"prepare_threshold": None}, {"cursor_factory": psycopg.ClientCursor}], ids=str)
async def test_a_connection_without_prepared_statements_gets_none_and_no_warning(dsn, setting, monkeypatch, caplog):
    monkeypatch.setattr(psycopg, "connect", partial(psycopg.connect, **setting))
    async with transactions(dsn) as begin:
        for number in range(10):
            await sell(begin, number, "one", "two")
        async with begin(10) as db:
            assert await db.fetchall("SELECT name FROM pg_prepared_statements") == []
    assert (len(query(dsn, SALES)), caplog.records) == (20, [])
