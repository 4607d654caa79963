"""`db.defer` gives the result of `db.execute`, without waiting for each statement."""

import gc
import socket
import sqlite3
import tempfile
import threading
import tracemalloc
from collections import defaultdict, deque
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from decimal import Decimal
from types import MappingProxyType, SimpleNamespace
from unittest.mock import create_autospec
from zoneinfo import ZoneInfo

import psycopg
import pytest
import trio
from psycopg.conninfo import make_conninfo
from psycopg.sql import SQL, Literal
from psycopg.types.json import Jsonb

from tests.support.bridge_apis import until
from tests.support.helpers import new_events
from tests.support.own_stores import SETUP, in_shops, shop
from tests.support.postgres import query
from trio_extreme import (
    ALL,
    STOP,
    CheckpointError,
    DeadLetter,
    Filter,
    Handlers,
    InvalidArgument,
    Park,
    PostgresCheckpoints,
    PostgresTransaction,
    Skip,
)
from trio_extreme.checkpoints.sql import deferred
from trio_extreme.testing import open_scratch_db

__all__ = ["shop"]

PARK = Park("parked")
DUPLICATE = (sqlite3.IntegrityError, psycopg.errors.UniqueViolation)
MISSING_TABLE = (sqlite3.OperationalError, psycopg.errors.UndefinedTable)

each_batch = pytest.mark.parametrize("batch", [None, 500])
in_postgres = in_shops(["trio"], ["postgres"])


@each_batch
@in_shops()
async def test_deferred_statements_are_committed_with_the_checkpoint(shop, batch):
    async def handle(event, db):
        assert db.defer(shop.insert, [event.number]) is None

    status = await shop.handle_all(20, handle, batch=batch)
    assert (shop.model.rows(), status.errors) == (list(range(20)), 0)


@pytest.mark.parametrize("count", [1, 3])
@in_shops()
async def test_every_awaited_call_sees_the_statements_that_were_deferred_before_it(shop, count):
    def defer_notes(db):
        for _ in range(count):
            db.defer(shop.note, ["deferred"])

    def count_notes(connection):
        return connection.execute("SELECT count(*) FROM notes").fetchone()[0]

    async def handle(event, db):
        defer_notes(db)
        found.append(await shop.face.do(db.execute("UPDATE notes SET note = 'first'")))
        defer_notes(db)
        found.append(len(await shop.face.do(db.fetchall("SELECT * FROM notes"))))
        defer_notes(db)
        found.append(await shop.face.do(db.executemany(shop.sql("UPDATE notes SET note = %s"), [["many"]])))
        defer_notes(db)
        found.append(await shop.face.do(db.run(count_notes)))

    found = []
    await shop.handle_all(1, handle)
    assert found == [count, 2 * count, 3 * count, 4 * count]


@pytest.mark.parametrize("earlier", [0, 1])
@in_postgres
async def test_a_statement_that_another_task_defers_during_a_send_is_kept(shop, earlier):
    async def handle(event, db):
        for _ in range(earlier):
            db.defer("SELECT 1")
        db.defer("SELECT pg_advisory_xact_lock(1)")
        with psycopg.connect(shop.model.dsn, autocommit=True) as gate:
            gate.execute("SELECT pg_advisory_lock(1)")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(db.execute, "SELECT 1")
                await until(shop.face, lambda: gate.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
                db.defer(shop.insert, [0])
                gate.execute("SELECT pg_advisory_unlock(1)")

    await shop.handle_all(1, handle)
    assert shop.model.rows() == [0]


@each_batch
@in_shops()
async def test_a_failed_statement_goes_to_on_error_for_the_event_that_deferred_it(shop, batch):
    async def handle(event, db):
        db.defer(shop.note, [str(event.number)])
        db.defer(shop.insert, [0 if event.number in (3, 9) else event.number])
        if event.number == 6:
            await shop.face.do(db.execute("SELECT 1"))

    await shop.handle_all(10, handle, batch=batch, on_error=PARK)
    kept = [0, 1, 2, 4, 5, 6, 7, 8]
    assert (shop.model.rows(), shop.notes(), shop.parked()) == (kept, list(map(str, kept)), [3, 9])


@pytest.mark.parametrize("count", [0, 1])
@in_shops(["trio", "blocking"])
async def test_a_handler_cannot_hide_the_failure_of_a_deferred_statement(shop, count):
    async def handle(event, db):
        await shop.face.do(db.execute("SAVEPOINT before"))
        for _ in range(count):
            db.defer(shop.note, ["other"])
        db.defer(shop.insert, [min(event.number, 1)])
        try:
            await shop.face.do(db.execute("SELECT 1"))
        except DUPLICATE:
            with suppress(*DUPLICATE):
                await shop.face.do(db.execute("ROLLBACK TO before"))

    await shop.handle_all(3, handle, batch=500, on_error=PARK)
    assert (shop.model.rows(), shop.parked()) == ([0, 1], [2])


@in_shops(["aio"])
async def test_a_later_handler_that_catches_the_failure_is_not_blamed(shop):
    async def handle(event, db):
        if event.number < 2:
            db.defer(shop.insert, [0])
            return
        with suppress(*DUPLICATE):
            await db.execute(shop.insert, [event.number])

    await shop.handle_all(4, handle, batch=500, on_error=PARK)
    assert (shop.model.rows(), shop.parked()) == ([0, 2, 3], [1])


@pytest.mark.parametrize("plan", ["x", "nx", "xn", "nnnx", "nnnxnnn", "nixin", "iiix", "n;x", "x;n", "nnxx"])
@in_shops(["trio"])
async def test_the_error_names_the_statement(shop, plan, caplog):
    async def handle(event, db):
        for number, step in enumerate(plan):
            if step == "x":
                db.defer(shop.sql("INSERT INTO missing\n  VALUES (%s)"), ["secret"])
            elif step == ";":
                db.defer("SAVEPOINT somewhere")
            else:
                db.defer(shop.note if step == "n" else shop.insert, [number])

    with pytest.raises(MISSING_TABLE) as caught:
        await shop.run_to_end(1, handle)
    assert caught.value.__notes__ == [shop.sql("this deferred statement has failed: INSERT INTO missing VALUES (%s)")]
    assert (shop.notes(), caplog.text) == ([], "")


@pytest.mark.parametrize("duplicate", range(1, 6))
@in_postgres
async def test_the_error_names_a_statement_that_fails_in_any_of_its_repetitions(shop, duplicate):
    async def handle(event, db):
        db.defer(shop.note, ["before"])
        for number in range(6):
            db.defer(shop.insert, [0 if number == duplicate else number])
        db.defer(shop.note, ["after"])

    with pytest.raises(DUPLICATE) as caught:
        await shop.run_to_end(1, handle)
    assert caught.value.__notes__ == [f"this deferred statement has failed: {shop.insert}"]


@pytest.mark.parametrize("has_duplicate", [False, True])
@in_postgres
async def test_the_first_failure_counts_if_psycopg_cannot_convert_a_later_parameter(shop, has_duplicate, caplog):
    async def handle(event, db):
        db.defer("SELECT pg_sleep(0.1)")
        db.defer(shop.insert, [0])
        db.defer(shop.insert, [0 if has_duplicate else 1])
        db.defer(shop.note, [object()])

    with pytest.raises(DUPLICATE if has_duplicate else psycopg.ProgrammingError) as caught:
        await shop.run_to_end(1, handle)
    assert caught.value.__notes__[0].endswith(shop.insert if has_duplicate else shop.note)
    assert caplog.text == ""


@pytest.mark.parametrize(("length", "end"), [(300, ""), (301, "…"), (10_000, "…")])
@in_shops(["trio"], ["sqlite"])
async def test_a_long_statement_is_shortened_in_the_error(shop, length, end):
    async def handle(event, db):
        db.defer(sql)

    sql = "DELETE FROM missing".ljust(length, "x")
    with pytest.raises(MISSING_TABLE) as caught:
        await shop.run_to_end(1, handle)
    assert caught.value.__notes__ == [f"this deferred statement has failed: {sql[:300]}{end}"]


@in_postgres
async def test_the_error_names_a_composed_statement(shop):
    with pytest.raises(MISSING_TABLE) as caught:
        async with open_scratch_db(shop.store()) as db:
            db.defer(SQL("DELETE FROM missing"))
    assert caught.value.__notes__ == ["this deferred statement has failed: SQL('DELETE FROM missing')"]


@in_postgres
async def test_an_error_after_the_last_result_of_a_pipeline_names_the_last_statement(shop, monkeypatch):
    @contextmanager
    def fail_at_the_end(connection):
        with pipeline(connection):
            yield
        raise psycopg.DataError

    async def handle(event, db):
        db.defer(shop.note, ["first"])
        db.defer(shop.insert, [0])

    pipeline = psycopg.Connection.pipeline
    monkeypatch.setattr(psycopg.Connection, "pipeline", fail_at_the_end)
    with pytest.raises(psycopg.DataError) as caught:
        await shop.run_to_end(1, handle)
    assert caught.value.__notes__ == [f"this deferred statement has failed: {shop.insert}"]


@in_shops(["trio"], ["sqlite"])
async def test_no_statement_is_blamed_for_an_earlier_rollback(shop):
    async def handle(event, db):
        with suppress(*DUPLICATE):
            await db.execute("INSERT OR ROLLBACK INTO seen VALUES (0), (0)")
        db.defer(shop.note, ["never sent"])

    with pytest.raises(sqlite3.OperationalError, match="rolled its transaction back") as caught:
        await shop.run_to_end(1, handle)
    assert not hasattr(caught.value, "__notes__")
    assert shop.notes() == []


@each_batch
@in_shops()
async def test_the_statements_of_a_handler_that_fails_or_stops_are_dropped(shop, batch):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])
        if event.number == 1:
            raise KeyError
        if event.number == 3:
            db.defer("no SQL")
            return STOP
        return None

    await shop.run_to_end(5, handle, batch=batch, on_error=Skip())
    assert shop.model.rows() == [0, 2]


@in_shops(["trio"])
async def test_parameters_are_copied(shop):
    named = "INSERT INTO notes VALUES (%(note)s)" if shop.is_postgres else "INSERT INTO notes VALUES (:note)"
    decoded = "convert_from(%s, 'UTF8')" if shop.is_postgres else "CAST(? AS TEXT)"

    async def handle(event, db):
        values = ["list"]
        by_name = {"note": "dict"}
        defaults = defaultdict(str, note="subclass")
        data = bytearray(b"bytes")
        db.defer(shop.note, values)
        db.defer(named, by_name)
        db.defer(named, MappingProxyType(by_name))
        db.defer(named, defaults)
        db.defer(named, defaultdict(lambda: "missing", other=1))
        db.defer(shop.note, range(7, 8))
        for value in data, memoryview(data):
            db.defer(f"INSERT INTO notes VALUES ({decoded})", (value,))  # noqa: S608 - a constant
        values[0] = by_name["note"] = defaults["note"] = "changed"
        data[:] = b"other"

    await shop.handle_all(1, handle)
    assert shop.notes() == ["list", "dict", "dict", "subclass", "missing", "7", "bytes", "bytes"]


@pytest.mark.parametrize("kind", [dict, deque])
@in_shops(["trio"], ["sqlite"])
async def test_a_memoryview_is_copied_in_any_kind_of_parameters(shop, kind):
    data = bytearray(b"bytes")
    async with open_scratch_db(shop.store()) as db:
        if kind is dict:
            db.defer("INSERT INTO notes VALUES (:note)", {"note": memoryview(data)})
        else:
            db.defer(shop.note, deque([memoryview(data)]))
        data[:] = b"other"
        assert await db.fetchall("SELECT note FROM notes") == [(b"bytes",)]


@pytest.mark.parametrize("text", ["a", b"a"])
@in_postgres
async def test_a_text_is_not_taken_for_a_sequence_of_parameters(shop, text):
    with pytest.raises(TypeError, match="should be a sequence or a mapping"):
        async with open_scratch_db(shop.store()) as db:
            db.defer(shop.note, text)


@in_postgres
async def test_nested_values_are_copied(shop):
    async def handle(event, db):
        items = ["tea"]
        db.defer("INSERT INTO notes VALUES (array_to_string(%s::text[], ','))", [items])
        db.defer("INSERT INTO notes VALUES (%s ->> 'items')", [Jsonb({"items": items})])
        # pickle cannot copy this one.
        db.defer("INSERT INTO notes VALUES (%s ->> 0)", [Jsonb(items, lambda value: f'["{len(value)} item"]')])
        items.append("jam")

    await shop.handle_all(1, handle)
    assert shop.notes() == ["tea", '["tea"]', "1 item"]


@in_shops(["aio"])
async def test_defer_rejects_what_it_cannot_queue(shop):
    async def handle(event, db):
        kept.append(db)
        with pytest.raises(InvalidArgument, match="the listener begins and ends the transaction"):
            db.defer("COMMIT")
        with pytest.raises(InvalidArgument, match=r"parameters: .* type lock; convert the value, or use execute"):
            db.defer(shop.note, [threading.Lock()])
        db.defer(sql=shop.insert, parameters=[0])

    kept = []
    await shop.handle_all(1, handle)
    assert shop.model.rows() == [0]
    with pytest.raises(RuntimeError, match="this transaction is over"):
        kept[0].defer(shop.insert, [1])


@pytest.mark.parametrize("count", [0, 2])
@in_postgres
async def test_a_hidden_commit_stops_the_listener_before_the_next_statement(shop, count):
    async def handle(event, db):
        db.defer("SELECT 1; COMMIT")
        for number in range(count):
            db.defer(shop.insert, [number])
        with suppress(CheckpointError):
            await db.execute(shop.insert, [9])

    with pytest.raises(CheckpointError, match="ended its transaction"):
        await shop.run_to_end(1, handle, on_error=Skip())
    assert shop.model.rows() == []


@in_postgres
async def test_statements_that_a_pipeline_cannot_run_work_as_with_execute(shop):
    async def handle(event, db):
        for _ in range(2):
            db.defer("INSERT INTO notes VALUES ('1%'); INSERT INTO notes VALUES ('2')")
        for _ in range(3):
            db.defer("-- A comment.\n INSERT INTO notes VALUES ('3%');")
        db.defer("SAVEPOINT before")
        db.defer(shop.note, ["undone"])
        db.defer("ROLLBACK TO before")
        db.defer(psycopg.sql.SQL("INSERT INTO {} VALUES (%s)").format(psycopg.sql.Identifier("notes")), ["4"])
        for kind in "integer", "text":
            db.defer(f"CREATE TABLE changing (value {kind})")
            for _ in range(7):
                db.defer("SELECT * FROM changing WHERE %s", [True])
            db.defer("DROP TABLE changing")
        for parameters in (), {"unused": 1}, ():
            db.defer("INSERT INTO notes VALUES ('%%')", parameters)
        for value in None, 2**40, "5":
            db.defer(shop.note, [value])

    status = await shop.handle_all(1, handle)
    assert shop.notes() == ["1%", "2", "1%", "2", *["3%"] * 3, "4", "%%", "%", "%%", None, str(2**40), "5"]
    assert status.errors == 0


@in_shops(stores=["postgres"])
async def test_composed_statements_keep_literals_that_python_finds_equal(shop):
    async def handle(event, db):
        value = Literal(values[event.number])
        db.defer(SQL("INSERT INTO notes VALUES (to_jsonb({})::text)").format(value))

    night = datetime(2025, 10, 26, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    values = [1, True, 0, False, Decimal("2.5"), Decimal("2.50"), night, night.replace(fold=1)]
    await shop.handle_all(len(values), handle, batch=500)
    notes = shop.notes()
    assert notes[:6] == ["1", "true", "0", "false", "2.5", "2.50"]
    assert datetime.fromisoformat(notes[7][1:-1]) - datetime.fromisoformat(notes[6][1:-1]) == timedelta(hours=1)


SLOW_INSERT = "INSERT INTO notes SELECT %s FROM pg_sleep(%s)"


def rows_behind_a_slow_one(seconds):
    """Return far more parameters than the server's socket takes while the first statement runs."""
    return [["slow", seconds], *[["x" * 10_000, 0]] * 400]


@pytest.mark.parametrize(("method", "partitions"), [("defer", None), ("defer", 2), ("executemany", None)])
@in_shops(["aio"], ["postgres"])
async def test_statements_behind_a_slow_one_do_not_cut_the_connection(shop, method, partitions):
    async def handle(event, db):
        calls.append(event)
        rows = rows_behind_a_slow_one(1.5 if len(calls) == 1 else 0)
        if method == "executemany":
            await db.executemany(SLOW_INSERT, rows)
            return
        for row in rows:
            db.defer(SLOW_INSERT, row)

    calls = []
    # This is the limit that `timeout` sets. A short `timeout` itself would need an idle machine.
    store = PostgresCheckpoints(f"{shop.model.dsn}?tcp_user_timeout=500", setup=SETUP)
    await shop.handle_all(1, handle, store=store, partitions=partitions)
    assert (len(calls), shop.model.query("SELECT count(*) FROM notes")) == (1, [(401,)])


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this limit")
@pytest.mark.parametrize("last", ["SELECT 1", "SELECT 1 / 0"])
@in_postgres
async def test_the_limit_of_the_socket_applies_again_after_a_send(shop, last):
    store = shop.store(timeout=7)
    async with store.hold("people"):
        with suppress(psycopg.DataError):
            async with store.transaction("people", None, "0@people") as db:
                with socket.socket(fileno=await db.run(lambda connection: socket.dup(connection.fileno()))) as sock:
                    db.defer("SELECT 1")
                    db.defer(last)
                    with suppress(psycopg.DataError):
                        await db.execute("SELECT 1")
                    limit = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
    assert limit == 7000


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this limit")
@in_postgres
async def test_the_limit_of_the_socket_applies_to_a_function_of_run(shop):
    def get_limit(connection):
        with socket.socket(fileno=socket.dup(connection.fileno())) as sock:
            return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)

    async with open_scratch_db(shop.store(timeout=7)) as db:
        await db.executemany(shop.insert, [[0], [1]])
        assert await db.run(get_limit) == 7000


async def send_two_statements(shop, store):
    async with open_scratch_db(store) as db:
        db.defer(shop.insert, [0])
        db.defer(shop.insert, [1])
        assert await db.fetchall("SELECT count(*) FROM seen") == [(2,)]


@in_postgres
async def test_a_system_without_a_limit_for_sockets_can_send(shop, monkeypatch):
    monkeypatch.delattr(socket, "TCP_USER_TIMEOUT", raising=False)
    await send_two_statements(shop, shop.store())


@pytest.mark.skipif(not hasattr(socket, "AF_UNIX"), reason="Windows has no Unix sockets")
@in_postgres
async def test_a_unix_socket_can_send(shop, postgres):
    async def copy(source, target):
        with suppress(trio.BrokenResourceError):
            async for data in source:
                await target.send_all(data)

    async def relay(client):
        async with await trio.open_tcp_stream("127.0.0.1", postgres.port) as server, trio.open_nursery() as both:
            both.start_soon(copy, client, server)
            both.start_soon(copy, server, client)

    # The path of pytest's folder can be too long for a socket.
    with tempfile.TemporaryDirectory() as folder, trio.socket.socket(socket.AF_UNIX) as sock:
        await sock.bind(f"{folder}/.s.PGSQL.{postgres.port}")
        sock.listen()
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, relay, [trio.SocketListener(sock)])
            address = make_conninfo(shop.model.dsn, host=folder)
            await send_two_statements(shop, PostgresCheckpoints(address, setup=SETUP))
            nursery.cancel_scope.cancel()


@in_postgres
async def test_a_database_that_freezes_during_a_send_is_noticed(shop, postgres):
    async def handle(event, db):
        calls.append(event)
        if len(calls) == 1:
            await db.execute("SELECT 1")
            postgres.freeze()
        for row in rows_behind_a_slow_one(0):
            db.defer(SLOW_INSERT, row)

    calls = []
    async with shop.running(shop.handlers(handle), store=shop.store(timeout=2)) as listener:
        try:
            written = shop.append(1)
            await until(shop.face, lambda: listener.status.last_error)
            assert "does not answer" in str(listener.status.last_error)
        finally:
            postgres.thaw()
        await listener.reached(written)
    assert shop.model.query("SELECT count(*) FROM notes") == [(401,)]


@in_shops(stores=["postgres"])
async def test_the_statements_of_a_batch_share_one_round_trip(shop, monkeypatch):
    def count_pipeline(connection):
        pipelines.append(connection)
        return pipeline(connection)

    async def handle(event, db):
        if event.number == 0:
            # With this setting, the statements go through psycopg's pipelines. The login has pipelines too.
            await shop.face.do(db.run(setattr, "prepare_threshold", None))
            pipelines.clear()
        db.defer(shop.insert, [event.number])
        db.defer(shop.note, ["alternating"])

    pipelines = []
    pipeline = psycopg.Connection.pipeline
    monkeypatch.setattr(psycopg.Connection, "pipeline", count_pipeline)
    await shop.handle_all(20, handle, batch=500)
    assert (shop.model.rows(), len(pipelines)) == (list(range(20)), 1)


@pytest.mark.parametrize("count", [1, 3])
@in_postgres
async def test_deferred_statements_need_no_thread(shop, monkeypatch, count):
    store = shop.store(timeout=600)
    async with store.hold("people"):
        with monkeypatch.context() as patch:
            patch.delattr(trio.lowlevel, "start_thread_soon")
            # On a busy machine, the conversion could look slow.
            patch.setattr("trio_extreme.checkpoints.sql.postgres.conversion._PART_TIME", 600)
            async with store.transaction("people", None, "0@people") as db:
                for number in range(count):
                    db.defer(shop.insert, [number])
    assert shop.model.rows() == list(range(count))


@pytest.mark.parametrize("count", [0, 1])
@in_postgres
async def test_a_deferred_statement_that_a_timeout_has_cancelled_is_not_lost(shop, count):
    async def handle(event, db):
        calls.append(event)
        await db.execute("SAVEPOINT before")
        for _ in range(count):
            db.defer("SELECT 1")
        db.defer("INSERT INTO seen SELECT 0 FROM pg_sleep(%s)", [100 if len(calls) == 1 else 0])
        with trio.move_on_after(0.1 if len(calls) == 1 else 100) as scope:
            await db.execute("SELECT 1")
        if scope.cancelled_caught:
            with suppress(psycopg.Error):
                await db.execute("ROLLBACK TO before")

    calls = []
    await shop.handle_all(1, handle, on_error=Skip())
    assert (shop.model.rows(), len(calls)) == ([0], 2)


@pytest.mark.parametrize("fault", ["pg_terminate_backend(pg_backend_pid())", "pg_cancel_backend(pg_backend_pid())"])
@each_batch
@in_postgres
async def test_a_transient_failure_is_not_the_fault_of_the_event(shop, fault, batch):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])
        if event.number == 1 and faults:
            db.defer(f"SELECT {faults.pop()}, pg_sleep(10)")

    faults = [fault]
    await shop.handle_all(3, handle, batch=batch, on_error=Skip())
    assert shop.model.rows() == [0, 1, 2]


@in_postgres
async def test_a_migration_between_two_batches_loses_no_event(shop):
    async def handle(event, db):
        db.defer("INSERT INTO seen VALUES (%s) RETURNING *", [event.number])

    async with shop.running(shop.handlers(handle), batch=500, on_error=Skip()) as listener:
        await listener.reached(shop.append(10))
        query(shop.model.dsn, "ALTER TABLE seen ADD COLUMN more TEXT")
        await listener.reached(shop.append(10))
    assert shop.model.rows() == list(range(20))


@in_shops(stores=["sqlite"])
async def test_a_batch_of_large_statements_needs_little_memory(shop):
    async def handle(event, db):
        db.defer("SELECT length(?)", [bytes(300_000 + event.number)])
        peaks.append(tracemalloc.get_traced_memory()[0])

    peaks = []
    tracemalloc.start()
    try:
        await shop.handle_all(60, handle, batch=500)
    finally:
        tracemalloc.stop()
    assert len(peaks) == 60
    assert max(peaks) - peaks[0] < 3_000_000


@pytest.mark.parametrize(
    "value",
    [
        pytest.param("x" * 10_000, id="text"),
        pytest.param([b"x" * 10_000], id="list"),
        pytest.param(Jsonb({"text": "x" * 10_000}), id="pickled"),
        pytest.param(Jsonb({"text": "x" * 10_000}, lambda _: "1"), id="copied"),
        pytest.param(Jsonb(["x" * 10_000], lambda _: "1"), id="copied list"),
    ],
)
@in_shops(["trio"], ["sqlite"])
async def test_one_handler_cannot_queue_without_limit(shop, value, monkeypatch):
    async def handle(event, db):
        for _ in range(1000):
            db.defer(shop.note, [value])
            queued.append(value)

    queued = []
    monkeypatch.setattr(deferred, "_MAX_SIZE", 2**20)
    with pytest.raises(InvalidArgument, match=r"defer: \d+ statements with 1 MiB are waiting.*use executemany"):
        await shop.run_to_end(1, handle)
    assert 90 < len(queued) < 110


@in_shops(["trio"], ["sqlite"])
async def test_the_queue_is_full_at_128_mib(shop):
    async def handle(event, db):
        for _ in range(128):
            db.defer("SELECT ?", [mebibyte])
        db.defer("SELECT 1")
        return STOP

    mebibyte = bytes(2**20)
    with pytest.raises(InvalidArgument, match="defer: 128 statements with 128 MiB are waiting"):
        await shop.run_to_end(1, handle)


@in_shops(["trio"], ["sqlite"])
async def test_sending_makes_room_in_the_queue(shop, monkeypatch):
    async def handle(event, db):
        for _ in range(5):
            db.defer("SELECT ?", [bytes(2**20)])
            await db.execute("SELECT 1")

    monkeypatch.setattr(deferred, "_MAX_SIZE", 2**20)
    assert (await shop.handle_all(1, handle)).errors == 0


@in_shops()
async def test_a_patch_and_a_rebuild_can_defer(shop):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])

    async def patch(event, db):
        db.defer(shop.note, [str(event.number)])

    async def clear(db):
        db.defer("DELETE FROM seen")

    async def fail_to_clear(db):
        db.defer("DELETE FROM missing")

    face = shop.face
    written = shop.append(3)
    async with shop.running(shop.handlers(handle)) as listener:
        await face.do(listener.reached(written))
        await face.do(listener.patch(face.function(patch)))
        with pytest.raises(MISSING_TABLE):
            await face.do(listener.rebuild(face.function(fail_to_clear)))
        await face.do(listener.rebuild(face.function(clear)))
        await face.do(listener.reached(written))
        await until(face, lambda: listener.status.handled == 6)
    assert (shop.model.rows(), shop.notes()) == ([0, 1, 2], ["0", "1", "2"])


@pytest.mark.slow
@in_shops(["aio", "blocking"])
async def test_a_failed_statement_makes_a_dead_letter_that_is_retried(shop):
    async def handle(event, db):
        db.defer(shop.insert, [0 if event.number in broken else event.number])

    broken = {2}
    written = shop.append(5)
    options = {"batch": 500, "on_error": DeadLetter()}
    async with shop.running(shop.handlers(handle), **options) as listener:
        await shop.face.do(listener.reached(written))
        entries = await shop.face.do(listener.dead_letters())
        assert ([entry.number for entry in entries], shop.model.rows()) == ([2, 3, 4], [0, 1])
        broken.clear()
        await until(shop.face, lambda: len(shop.model.rows()) == 5)


@in_shops(["aio", "blocking"])
async def test_a_listener_to_the_log_leaves_out_its_own_parked_links(shop):
    async def handle(event, db):
        streams.add(event.stream)
        if event.stream == "people":
            db.defer(shop.insert, [0 if event.number == 1 else event.number])

    streams = set()
    shop.append(3)
    options = {"stream": ALL, "name": "log", "batch": 500, "on_error": PARK, "filter": Filter.by_stream("p")}
    async with shop.running(shop.handlers(handle), **options) as listener:
        await until(shop.face, shop.parked)
        await shop.face.do(listener.reached(shop.append(1)))
    # A second run gets the link in one batch with other events.
    shop.model.query("DELETE FROM trio_extreme_checkpoints")
    shop.model.query("DELETE FROM seen")
    handlers = shop.face.module.Handlers()
    handlers.on(new_events(1)[0].type, "$>")(shop.face.function(handle))
    async with shop.running(handlers, **options) as listener:
        await shop.face.do(listener.reached(shop.append(1)))
    assert (shop.model.rows(), streams) == ([0, 2, 3, 4], {"people"})


@in_shops(["trio"], ["sqlite"])
async def test_transact_sends_the_queue(shop):
    async def work(db):
        db.defer(shop.insert, [0])
        return True

    store = shop.store()
    async with store.hold("people"):
        assert await store.transact("people", "0@people", work)
        with pytest.raises(DUPLICATE):
            await store.transact("people", "1@people", work)
        assert (shop.model.rows(), await store.load("people")) == ([0], "0@people")


@in_shops(["trio", "aio"], ["sqlite"])
async def test_a_forgotten_await_is_still_reported(shop):
    async def handle(event, db):
        db.execute(shop.insert, [event.number])

    with pytest.warns(RuntimeWarning, match="execute' was never awaited"):  # noqa: PT031 - either may collect it
        await shop.handle_all(2, handle, batch=500)
        gc.collect()


def test_handlers_accept_a_mock_of_the_transaction():
    async def handle(event, db):
        db.defer(SETUP, [event])

    handlers = Handlers()
    handlers.otherwise(handle)
    db = create_autospec(PostgresTransaction, instance=True)
    event = SimpleNamespace(type="Placed")
    trio.run(handlers, [event, event], db)
    assert db.defer.call_count == 2
