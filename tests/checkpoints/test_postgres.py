"""`PostgresCheckpoints`, and the store of the guide, on a real server and with a real clock."""

import subprocess
import sys
import time
import traceback
from contextlib import asynccontextmanager, suppress
from functools import partial

import psycopg
import pytest
import trio
from psycopg.conninfo import make_conninfo

from tests.checkpoints.real_clock import node
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.postgres import PASSWORD, query
from tests.support.read_models import ROOT, AlchemyModel, PostgresModel, until
from trio_extreme import CheckpointError, InvalidArgument, ListenerState, Park, PostgresCheckpoints, Skip
from trio_extreme.checkpoints import DatabaseUnavailable
from trio_extreme.testing import check_checkpoints

__all__ = ["node"]

needs_server = pytest.mark.postgres
in_thread = trio.to_thread.run_sync
OTHERS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"


@pytest.fixture
def model(dsn):
    return PostgresModel(dsn)


@pytest.fixture(params=["ours", "sqlalchemy"])
def any_model(request, dsn):
    return PostgresModel(dsn) if request.param == "ours" else AlchemyModel(dsn.replace("://", "+psycopg://"))


def is_in(listener, state):
    return lambda: listener.status.state is state


def is_sleeping(model):
    return model.query(f"SELECT {OTHERS} AND wait_event = 'PgSleep'") != []


@needs_server
async def test_it_passes_the_check(any_model):
    await check_checkpoints(any_model.store, replicas=True)


@needs_server
async def test_replicas_that_start_together_set_up_one_database_and_count_once(conn, any_model):
    listeners = [listen(conn, any_model.insert, checkpoints=any_model.store(), standby=True) for _ in range(3)]
    written = await conn.append("people", new_events(30))
    async with trio.open_nursery() as nursery:
        for listener in listeners:
            nursery.start_soon(listener.run)
        for listener in listeners:
            await listener.reached(written)
        nursery.cancel_scope.cancel()
    assert any_model.rows() == list(range(30))
    assert sum(listener.status.handled for listener in listeners) == 30


@needs_server
async def test_a_name_is_held_against_other_stores_of_the_same_table_only(model):
    model.query("CREATE SCHEMA other")
    async with model.store().hold("people"):
        with pytest.raises(CheckpointError, match="another listener runs with it; pass standby=True"):
            async with model.store().hold("people"):
                pytest.fail("it was held twice")
        async with PostgresCheckpoints(f"{model.dsn}?options=-csearch_path%3Dother").hold("people"):
            pass


@needs_server
async def test_a_user_who_may_not_create_tables_uses_those_that_exist(model):
    await model.store().load("people")
    model.query("CREATE USER limited PASSWORD 'x'; GRANT SELECT, INSERT, UPDATE ON trio_extreme_checkpoints TO limited")
    store = PostgresCheckpoints(model.dsn.replace(f"tester:{PASSWORD}", "limited:x"))
    async with store.hold("people"):
        await store.store("people", "1@people")
    model.query("REVOKE ALL ON trio_extreme_checkpoints FROM limited")
    with pytest.raises(CheckpointError, match="permission denied") as caught:
        await store.load("people")
    assert not isinstance(caught.value, DatabaseUnavailable)


@needs_server
async def test_a_user_who_may_not_create_the_first_table_is_told_the_grant(model):
    model.query("CREATE USER newcomer PASSWORD 'x'; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    store = PostgresCheckpoints(model.dsn.replace(f"tester:{PASSWORD}", "newcomer:x"))
    with pytest.raises(CheckpointError, match=r"permission denied .* grant it CREATE on schema 'public'"):
        await store.load("people")
    model.query("GRANT CREATE ON SCHEMA public TO newcomer")
    assert await store.load("people") is None


# --- the handler's `db`


@asynccontextmanager
async def transaction(model):
    store = model.store()
    async with store.hold("people"), store.transaction("people", None, "0@people") as db:
        yield db


@needs_server
async def test_statements_and_functions_share_the_transaction(model):
    def copy(connection, numbers):
        with connection.cursor().copy("COPY seen FROM STDIN") as rows:
            for number in numbers:
                rows.write_row([number])
        return "copied"

    async with transaction(model) as db:
        assert await db.execute("INSERT INTO seen VALUES (%(number)s)", {"number": 1}) == 1
        assert await db.executemany("INSERT INTO seen VALUES (%s)", ([number] for number in (2, 3))) == 2
        assert await db.executemany("INSERT INTO seen VALUES (%s)", []) == 0
        assert await db.run(copy, [4, 5]) == "copied"
        await db.execute("SAVEPOINT before")
        with pytest.raises(psycopg.errors.DivisionByZero):
            await db.execute("SELECT 1 / 0")
        await db.execute("ROLLBACK TO before")
        assert await db.fetchall("SELECT count(*), '100%' FROM seen") == [(5, "100%")]
        assert model.rows() == []
    assert (model.rows(), await model.store().load("people")) == ([1, 2, 3, 4, 5], "0@people")
    with pytest.raises(RuntimeError, match="this transaction is over"):
        await db.execute("SELECT 1")


@needs_server
async def test_a_handler_cannot_end_its_transaction(model):
    async with transaction(model) as db:
        await db.execute("INSERT INTO seen VALUES (1)")
        for sql in ("COMMIT", " rollback;", "end", "BEGIN", "Start Transaction"):
            with pytest.raises(InvalidArgument, match="the listener begins and ends the transaction"):
                await db.execute(sql)
        with pytest.raises(psycopg.ProgrammingError, match="forbidden"):
            await db.run(psycopg.Connection.commit)
        assert model.rows() == []
    assert model.rows() == [1]


async def swallow_an_error(db):
    with suppress(psycopg.Error):
        await db.execute("SELECT 1 / 0")


async def swallow_a_cancellation(db):
    with trio.move_on_after(0.2):
        await db.execute("SELECT pg_sleep(100)")


async def hide_a_rollback(db):
    with suppress(CheckpointError):
        await db.execute("SELECT 1; ROLLBACK")


@needs_server
@pytest.mark.parametrize("mistake", [swallow_an_error, swallow_a_cancellation, hide_a_rollback])
async def test_a_transaction_that_cannot_commit_does_not_count_as_handled(conn, model, mistake):
    async def handle(event, db):
        await model.insert(event, db)
        await mistake(db)

    await conn.append("people", new_events(1))
    listener = listen(conn, handle, checkpoints=model.store(), on_error=Skip())
    with pytest.raises(CheckpointError, match="the handler of 'people'"):
        await listener.run()
    assert (model.rows(), await model.store().load("people"), listener.status.handled) == ([], None, 0)


@needs_server
async def test_cancelling_cancels_the_query_and_rolls_back(model):
    async def work():
        async with store.transaction("people", None, "0@people") as db:
            await db.execute("INSERT INTO seen VALUES (1)")
            await db.execute("SELECT pg_sleep(1000)")

    store = model.store()
    async with store.hold("people"):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await until(partial(is_sleeping, model))
            nursery.cancel_scope.cancel()
        await until(lambda: model.query(f"SELECT {OTHERS} AND xact_start IS NOT NULL") == [])
    assert (model.rows(), await store.load("people")) == ([], None)


@needs_server
async def test_a_slow_handler_and_a_slow_statement_keep_the_name(conn, model, caplog):
    async def slow(event, db):
        await model.insert(event, db)
        await trio.sleep(2.5)
        await db.execute("SELECT pg_sleep(2.5)")

    working, waiting = (listen(conn, slow, checkpoints=model.store(timeout=2), standby=True) for _ in range(2))
    async with running(working), running(waiting):
        await waiting.reached(await conn.append("people", new_events(1)))
    assert (working.status.handled, model.rows(), caplog.text) == (1, [0], "")


# --- a lost database


@needs_server
@pytest.mark.parametrize("handler", ["lets it through", "raises its own", "swallows it"])
async def test_a_restart_is_waited_for_and_parks_nothing(conn, postgres, model, handler, caplog):
    async def handle(event, db):
        await model.insert(event, db)
        if not restarted.is_set():
            restarted.set()
            await in_thread(postgres.stop)
            try:
                await db.execute("SELECT 1")
            except Exception:
                if handler == "lets it through":
                    raise
                if handler == "raises its own":
                    raise KeyError from None

    restarted = trio.Event()
    listener = listen(conn, handle, checkpoints=model.store(), on_error=Park("parked"))
    async with running(listener):
        written = await conn.append("people", new_events(3))
        await until(is_in(listener, ListenerState.OFFLINE))
        assert isinstance(listener.status.last_error, DatabaseUnavailable)
        await in_thread(postgres.start)
        await listener.reached(written)
    assert (model.rows(), await conn.last_number("parked"), listener.status.errors) == ([0, 1, 2], None, 0)
    assert caplog.text.count("'people' waits for its database") == 1
    assert PASSWORD not in caplog.text


@needs_server
async def test_an_idle_listener_notices_the_loss_and_a_new_one_waits_too(conn, postgres, any_model):
    old, new = (listen(conn, any_model.insert, checkpoints=any_model.store(), name=name) for name in ("old", "new"))
    async with running(old) as nursery:
        await in_thread(postgres.kill)
        nursery.start_soon(new.run)
        for listener in (old, new):
            await until(is_in(listener, ListenerState.OFFLINE))
        written = await conn.append("people", new_events(2))
        await until(lambda: old.status.lag_events == 2)
        assert await old.pause() is None
        old.resume()
        await in_thread(postgres.start)
        for listener in (old, new):
            await listener.reached(written)
    assert any_model.rows() == [0, 0, 1, 1]


@needs_server
async def test_a_password_that_is_refused_after_the_loss_is_logged_too(conn, model, caplog):
    model.query("CREATE ROLE rotated LOGIN SUPERUSER PASSWORD 'first-password'")
    store = PostgresCheckpoints(make_conninfo(model.dsn, user="rotated", password="first-password"))
    listener = listen(conn, Seen(), checkpoints=store)
    async with running(listener):
        model.query("ALTER ROLE rotated PASSWORD 'second-password'")
        model.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'rotated'")
        await conn.append("people", new_events(1))
        await until(lambda: "password authentication failed" in caplog.text)
    assert "'people' waits for its database" in caplog.messages[0]
    assert "first-password" not in caplog.text


@needs_server
async def test_a_frozen_database_is_noticed_and_does_not_hold_up_cancelling(conn, postgres, model):
    listener, stuck = (
        listen(conn, model.insert, checkpoints=model.store(timeout=timeout), name=str(timeout)) for timeout in (2, 1000)
    )
    async with running(listener):
        async with running(stuck):
            postgres.freeze()
            written = await conn.append("people", new_events(1))
            await until(is_in(listener, ListenerState.OFFLINE))
            assert "does not answer" in str(listener.status.last_error)
        postgres.thaw()
        await listener.reached(written)
        # The attempts to connect that were given up end now.
        await until(lambda: len(model.query(f"SELECT {OTHERS}")) == 1)
    assert model.rows() == [0]


@needs_server
async def test_a_deadlock_is_no_reason_to_skip(conn, model):
    failures = ["deadlock_detected", "disk_full", "read_only_sql_transaction"]

    async def handle(event, db):
        await model.insert(event, db)
        if failures:
            await db.execute(f"DO $$ BEGIN RAISE {failures.pop()}; END $$")

    listener = listen(conn, handle, checkpoints=model.store(), on_error=Skip())
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(1)))
    assert (model.rows(), failures) == ([0], [])


class CommitCutter:
    """A proxy that cuts a connection at a COMMIT, before or after the server gets it, once it is armed."""

    def __init__(self, port, *, after):
        self.is_armed = False
        self._port = port
        self._after = after

    async def serve(self, client):
        async with client, await trio.open_tcp_stream("127.0.0.1", self._port) as server:
            is_cut = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pump, client, server, is_cut, nursery.cancel_scope)
                nursery.start_soon(self._pump, server, client, is_cut, nursery.cancel_scope)

    async def _pump(self, source, target, is_cut, scope):
        with suppress(trio.BrokenResourceError):
            async for data in source:
                if is_cut.is_set():
                    break
                if self.is_armed and b"COMMIT" in data:
                    self.is_armed = False
                    is_cut.set()
                    if not self._after:
                        break
                await target.send_all(data)
        scope.cancel()


@needs_server
@pytest.mark.parametrize("committed", [False, True])
async def test_a_commit_without_an_answer_is_settled_by_the_checkpoint(conn, postgres, model, committed):
    async def handle(event, db):
        calls.append(event.number)
        cutter.is_armed = calls == [0, 1]
        await model.insert(event, db)

    calls, cutter = [], CommitCutter(postgres.port, after=committed)
    async with trio.open_nursery() as nursery:
        (proxy,) = await nursery.start(partial(trio.serve_tcp, cutter.serve, 0, host="127.0.0.1"))
        dsn = model.dsn.replace(f":{postgres.port}/", f":{proxy.socket.getsockname()[1]}/")
        listener = listen(conn, handle, checkpoints=PostgresModel(dsn).store())
        async with running(listener):
            await listener.reached(await conn.append("people", new_events(3)))
        nursery.cancel_scope.cancel()
    assert (calls, model.rows()) == ([0, 1, 2] if committed else [0, 1, 1, 2], [0, 1, 2])


@needs_server
async def test_a_holder_whose_event_loop_stood_still_commits_nothing_more(conn, model):
    async def handle(event, db):
        calls.append(event.number)
        await model.insert(event, db)
        if len(calls) == 1:
            while model.query(f"SELECT {OTHERS}"):
                time.sleep(0.1)  # noqa: ASYNC251 - this is the freeze

    calls = []
    listener = listen(conn, handle, checkpoints=model.store(timeout=1))
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(1)))
    assert (calls, model.rows()) == ([0, 0], [0])


# --- mistakes and secrets


def everything_shown(error):
    return "".join(traceback.format_exception(error)) + repr(error.__context__) + repr(error)


@needs_server
@pytest.mark.parametrize("wrong", ["password", "database"])
async def test_a_refused_connection_is_raised_without_the_password(conn, model, wrong):
    dsn = model.dsn.replace(PASSWORD, f"{PASSWORD}2") if wrong == "password" else f"{model.dsn}-missing"
    with pytest.raises(CheckpointError, match=f"refuses the connection: .*{wrong}.*; check the dsn") as caught:
        await listen(conn, model.insert, checkpoints=PostgresCheckpoints(dsn)).run()
    assert PASSWORD not in everything_shown(caught.value)
    assert caught.value.__context__ is None


@needs_server
async def test_a_wrong_setup_is_refused_and_leaves_no_table(model):
    with pytest.raises(InvalidArgument, match='setup: syntax error at or near "CRATE"'):
        await model.store(setup="CREATE TABLE one (); CRATE TABLE two ()").load("people")
    assert query(model.dsn, "SELECT FROM pg_tables WHERE schemaname = 'public'") == []


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://user:hunter%zz@localhost/db",
        "postgresql://user:a@hunter@localhost/db",
        "postgresql://user:hunter/2@localhost/db",
        "postgresql://user:12/hunter@localhost/db",
        "postgresql+psycopg://user:hunter@localhost/db",
        "host=localhost password=a hunter",
        "password=hunter\ud800",
        b"postgresql://user:hunter@localhost/db",
        "Host=localhost;Database=shop;Password=hunter",
        "host=localhost;database=shop;password=hunter;username=shop",
        "host=localhost; password=hunter; user=shop",
        "host=localhost,password=hunter",
        "host=/run/postgresql;pwd=hunter",
        "dbname=shop;Password=hunter",
        "user=shop;password=hunter",
        "postgresql://localhost/shop;password=hunter",
        "postgresql://localhost/shop&password=hunter",
        "postgresql://localhost/shop?sslmode=require;password%3Dhunter",
    ],
    ids=range(18),
)
def test_a_malformed_dsn_is_refused_and_not_shown(dsn):
    with pytest.raises(InvalidArgument, match="dsn must be a connection string") as caught:
        PostgresCheckpoints(dsn)
    assert "hunter" not in everything_shown(caught.value)


async def test_only_the_type_is_shown_of_a_login_error_that_is_not_the_drivers(monkeypatch):
    def fail(**parameters):
        raise KeyError(parameters["password"])

    monkeypatch.setattr(psycopg, "connect", fail)
    address = "host=localhost password=hunter"
    with pytest.raises(CheckpointError, match="connecting raised KeyError") as caught:
        await PostgresCheckpoints(address).load("people")
    assert "hunter" not in everything_shown(caught.value)


def test_a_store_shows_its_database_only():
    for dsn in (
        "postgresql://me:a%40b@localhost:1/shop?sslpassword=c@d",
        "host=localhost port=1 dbname=shop password=x",
        "host=localhost port=1 dbname=shop password=x;password=y options=-csearch_path=a,b",
    ):
        assert repr(PostgresCheckpoints(dsn)) == "<PostgresCheckpoints host=localhost port=1 dbname=shop>"
    assert repr(PostgresCheckpoints("password=x")) == "<PostgresCheckpoints of the PG* variables>"
    assert repr(PostgresCheckpoints(lambda: "password=x")) == "<PostgresCheckpoints of a function>"
    with pytest.raises(InvalidArgument, match="timeout must be from 1 to 86,400 seconds, not 0"):
        PostgresCheckpoints("", timeout=0)


@pytest.mark.slow
def test_psycopg_is_needed_only_for_a_store():
    program = (
        "import sys; sys.modules['psycopg'] = None\n"
        "from trio_extreme import PostgresCheckpoints\n"
        "print('imported'); PostgresCheckpoints('')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "imported\n"
    assert "needs the package psycopg: pip install 'trio-extreme[postgres]'" in done.stderr


@needs_server
@pytest.mark.long
def test_memory_stays_level_over_a_million_events(dsn):
    program = f"from benchmarks.postgres import measure_memory; print(*measure_memory({dsn!r}, 1_000_000))"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT)
    first, *_, last = map(float, output.split())
    assert last - first < 5
