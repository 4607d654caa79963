"""The partitioned listeners of a store share a pool of connections."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import psycopg
import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.postgres import PASSWORD, query
from tests.support.read_models import until
from trio_extreme import InvalidArgument, ListenerState, PostgresCheckpoints
from trio_extreme.checkpoints.sql.postgres import pool
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.postgres

TABLE = "CREATE TABLE IF NOT EXISTS seen (listener TEXT, number INTEGER, pid INTEGER DEFAULT pg_backend_pid())"
INDEX = "CREATE INDEX IF NOT EXISTS by_number ON seen (number)"
SESSIONS = "SELECT pid FROM pg_stat_activity WHERE application_name = 'trio_extreme'"


@pytest.fixture
async def node():
    async with open_node(port=None, version="4.1.1") as opened:
        yield opened


class Model:
    """A listener with a partition for nearly each event. Those for which `hangs` is true wait for `released`."""

    def __init__(self, conn, store, name, *, hangs=lambda event: False, seconds=0.0, stream="people", **options):
        self.name, self.open, self.most_open, self.released = name, 0, 0, trio.Event()
        self._hangs, self._seconds = hangs, seconds
        options = {"partitions": 16, "key": lambda event: event.number} | options
        self.listener = listen(conn, self._handle, stream, checkpoints=store, name=name, **options)

    async def _handle(self, event, db):
        self.open += 1
        self.most_open = max(self.most_open, self.open)
        try:
            await db.execute("INSERT INTO seen (listener, number) VALUES (%s, %s)", [self.name, event.number])
            await trio.sleep(self._seconds)
            if self._hangs(event):
                await self.released.wait()
        finally:
            self.open -= 1


@asynccontextmanager
async def all_running(models):
    async with AsyncExitStack() as stack:
        for model in models:
            await stack.enter_async_context(running(model.listener))
        yield


def counts(dsn):
    rows = query(dsn, "SELECT listener, number FROM seen")
    assert len(rows) == len(set(rows))
    return Counter(name for name, _ in rows)


def pids(dsn):
    return query(dsn, "SELECT DISTINCT pid FROM seen")


async def test_listeners_share_the_limit_and_idle_connections_are_closed(conn, dsn, monkeypatch):
    def note_open(event):
        totals.append(sum(model.open for model in models))
        return True

    # On a busy machine, a listener would otherwise count as starving, and open a connection above the limit.
    monkeypatch.setattr(pool, "_CONNECTION_WAIT", 1000)
    monkeypatch.setattr(pool, "_LONGEST_IDLE", 0.5)
    store, totals = PostgresCheckpoints(dsn, setup=TABLE, pool_size=3, timeout=20), []
    models = [Model(conn, store, f"model-{number}", hangs=note_open) for number in range(10)]
    async with all_running(models):
        await until(lambda: len(query(dsn, SESSIONS)) == 10)
        written = await conn.append("people", new_events(40))
        await until(lambda: len(totals) == 3 and len(query(dsn, SESSIONS)) == 13)
        for model in models:
            model.released.set()
        for model in models:
            await model.listener.reached(written)
        assert (counts(dsn), max(totals)) == ({model.name: 40 for model in models}, 3)
        await until(lambda: len(query(dsn, SESSIONS)) == 10)
    await until(lambda: not query(dsn, SESSIONS))


async def test_without_a_limit_each_listener_has_its_concurrency(conn, dsn):
    store = PostgresCheckpoints(dsn, setup=TABLE)
    models = [Model(conn, store, str(most), hangs=lambda event: True, concurrency=most) for most in (2, 5)]
    async with all_running(models):
        await conn.append("people", new_events(100))
        await until(lambda: [model.open for model in models] == [2, 5])
        await trio.sleep(1.2)
        assert ([model.most_open for model in models], len(query(dsn, SESSIONS))) == ([2, 5], 9)


async def test_idle_partitions_advance_without_a_connection(conn, dsn):
    model = Model(conn, PostgresCheckpoints(dsn, setup=TABLE), "sales", key=None)
    async with all_running([model]):
        await conn.append("people", new_events(1))
        at_first = "SELECT FROM trio_extreme_checkpoints WHERE checkpoint LIKE '%: 0@people;%'"
        await until(lambda: len(query(dsn, at_first)) == 16)
        assert len(query(dsn, SESSIONS)) == 2


async def test_hanging_handlers_starve_neither_another_listener_nor_a_rebuild(conn, dsn):
    async def clear(db):
        await db.execute("DELETE FROM seen WHERE listener = 'healthy'")

    store = PostgresCheckpoints(dsn, setup=TABLE, pool_size=2)
    hanging, healthy = Model(conn, store, "hanging", hangs=lambda event: True), Model(conn, store, "healthy")
    async with all_running([hanging]):
        written = await conn.append("people", new_events(100))
        await until(lambda: hanging.open == 2)
        with trio.fail_after(20):
            async with all_running([healthy]):
                await healthy.listener.reached(written)
                await healthy.listener.rebuild(clear)
                await healthy.listener.reached(written)
        assert (counts(dsn), hanging.most_open, healthy.most_open) == ({"healthy": 100}, 2, 1)
        hanging.released.set()
        await hanging.listener.reached(written)


async def test_a_listener_ends_without_waiting_for_one_that_has_the_connection_that_it_opened(conn, dsn):
    store = PostgresCheckpoints(dsn, setup=TABLE, pool_size=1, timeout=1.5)
    first, second = Model(conn, store, "first"), Model(conn, store, "second", stream="other", hangs=lambda event: True)
    async with all_running([second]):
        async with all_running([first]):
            await first.listener.reached(await conn.append("people", new_events(1)))
            written = await conn.append("other", new_events(1))
            await until(lambda: second.open)
        # Longer than the timeout, so the connection needs its heartbeats.
        await trio.sleep(2)
        second.released.set()
        await second.listener.reached(written)
    assert (len(pids(dsn)), second.listener.status.last_error) == (1, None)


async def test_a_takeover_does_not_end_the_transaction_of_another_listener(conn, dsn):
    store = PostgresCheckpoints(dsn, setup=TABLE, pool_size=1)
    leaving, other = Model(conn, store, "sales"), Model(conn, store, "other", stream="other", hangs=lambda event: True)
    successor = Model(conn, PostgresCheckpoints(dsn), "sales")
    async with all_running([other]):
        async with all_running([leaving]):
            await leaving.listener.reached(await conn.append("people", new_events(1)))
            written = await conn.append("other", new_events(1))
            await until(lambda: other.open)
        async with all_running([successor]):
            await successor.listener.reached(await conn.append("people", new_events(20)))
            await trio.sleep(1)
        other.released.set()
        await other.listener.reached(written)
    assert (counts(dsn), other.listener.status.last_error) == ({"sales": 21, "other": 1}, None)


@pytest.mark.parametrize("limit", ["role", "pgbouncer"])
async def test_a_busy_pool_gives_connections_back_to_a_listener_that_cannot_log_in(conn, dsn, pgbouncer, limit):
    await PostgresCheckpoints(dsn, setup=TABLE).load("sales")
    query(dsn, "CREATE USER sharer PASSWORD 'x' CONNECTION LIMIT 6")
    query(dsn, "GRANT ALL ON trio_extreme_checkpoints, seen TO sharer")
    address = dsn.replace(f"tester:{PASSWORD}", "sharer:x")
    if limit == "pgbouncer":
        address = pgbouncer("session", default_pool_size=6)
    busy = Model(conn, PostgresCheckpoints(address), "busy", seconds=0.1)
    late = Model(conn, PostgresCheckpoints(address), "late", stream="other")
    try:
        await conn.append("people", new_events(5000))
        async with all_running([busy]):
            await until(lambda: busy.most_open == 5)
            with trio.fail_after(25):
                async with all_running([late]):
                    await late.listener.reached(await conn.append("other", new_events(20)))
            assert busy.listener.status.state is ListenerState.CATCHING_UP
        assert counts(dsn)["late"] == 20
    finally:
        query(dsn, "DROP OWNED BY sharer; DROP ROLE sharer")


# --- setup


def first(event):
    return event.number == 0


@pytest.mark.parametrize("more", ["", "SET shop.name = 'set'; CREATE TEMP TABLE scratch (n INTEGER)"])
async def test_an_index_in_setup_holds_up_nobody_and_the_settings_are_made(conn, dsn, more, caplog):
    async def handle(event, db):
        await db.execute("INSERT INTO seen (number) VALUES (%s)", [event.number])
        if more:
            assert await db.fetchall("SELECT current_setting('shop.name'), count(*) FROM scratch") == [("set", 0)]
        if first(event):
            has_begun.set()
            await trio.sleep_forever()

    store, has_begun = PostgresCheckpoints(dsn, setup=f"{TABLE}; {INDEX}", configure=more), trio.Event()
    async with running(
        listener := listen(conn, handle, checkpoints=store, partitions=16, key=lambda each: each.number)
    ):
        await conn.append("people", new_events(1))
        await has_begun.wait()
        await conn.append("people", new_events(100))
        await until(lambda: listener.status.handled > 80)
    assert caplog.text == ""


@pytest.mark.parametrize("last", ["DELETE FROM seen WHERE number < 0", "DO $$ BEGIN END $$"])
@pytest.mark.parametrize("was_used", [False, True])
async def test_idle_partitions_do_not_stall_behind_a_reader(conn, dsn, last, was_used):
    setup = f"{TABLE}; ALTER TABLE seen ADD COLUMN IF NOT EXISTS note TEXT; {last}"
    store = PostgresCheckpoints(dsn, setup=setup, timeout=2)
    models = [Model(conn, store, name, partitions=4) for name in ("sales", "stock")]
    async with all_running(models):
        if was_used:
            await models[0].listener.reached(await conn.append("people", new_events(8)))
        # Longer than the server keeps a silent session.
        await trio.sleep(2.5)
        await until(lambda: len(query(dsn, SESSIONS)) == 2)
        with psycopg.connect(dsn) as report, trio.fail_after(20):
            report.execute("SELECT * FROM seen")
            written = await conn.append("people", new_events(8))
            for model in models:
                await model.listener.reached(written)
    await until(lambda: not query(dsn, SESSIONS))


async def test_a_slow_event_does_not_keep_the_pool_from_growing_whatever_setup_has(conn, dsn, caplog):
    store = PostgresCheckpoints(dsn, setup=f"{TABLE}; {INDEX}; DO $$ BEGIN END $$")
    model = Model(conn, store, "sales", hangs=first)
    async with all_running([model]):
        await conn.append("people", new_events(1))
        await until(lambda: model.open)
        written = await conn.append("people", new_events(30))
        await until(lambda: model.listener.status.handled > 15)
        model.released.set()
        await model.listener.reached(written)
    assert (counts(dsn), caplog.text) == ({"sales": 31}, "")


# --- isolation


@pytest.fixture(params=["repeatable read", "serializable"])
def strict(dsn, request):
    """The address of a database whose default level is stricter than READ COMMITTED."""
    level = request.param.replace(" ", r"%5C%20")
    return f"{dsn}?options=-c%20default_transaction_isolation%3D{level}"


async def test_listeners_and_partitions_do_not_conflict_on_their_own_table(conn, dsn, strict, caplog):
    async def clear(db):
        await db.execute("DELETE FROM seen WHERE listener = %s", [model.name])

    store = PostgresCheckpoints(strict, setup=TABLE)
    models = [Model(conn, store, f"plain-{n}", seconds=0.002, partitions=None, key=None) for n in range(3)]
    models.append(Model(conn, store, "partitioned", seconds=0.02))
    async with all_running(models):
        # The planner then scans the whole table.
        query(dsn, "ANALYZE trio_extreme_checkpoints")
        written = await conn.append("people", new_events(150))
        for model in models:
            await model.listener.reached(written)
        assert caplog.text == ""
        written = await conn.append("people", new_events(150))
        for model in models[2:]:
            await Model(
                conn, store, model.name, **{"partitions": None, "key": None} if "plain" in model.name else {}
            ).listener.rebuild(clear)
        for model in models:
            await model.listener.reached(written)
    assert counts(dsn) == {model.name: 300 for model in models}


async def test_a_deleted_row_is_not_written_again_with_a_later_checkpoint(conn, dsn, strict):
    model = Model(conn, PostgresCheckpoints(strict, setup=TABLE), "sales", partitions=None, key=None)
    async with all_running([model]):
        await model.listener.reached(await conn.append("people", new_events(2)))
        query(dsn, "DELETE FROM seen; DELETE FROM trio_extreme_checkpoints")
        await model.listener.reached(await conn.append("people", new_events(1)))
    assert counts(dsn) == {"sales": 3}


@pytest.mark.parametrize("wrong", [0, 1.5, "8", True])
def test_a_wrong_size_is_rejected(wrong):
    with pytest.raises(InvalidArgument, match="pool_size must be None, or a number of connections"):
        PostgresCheckpoints("host=localhost", pool_size=wrong)


@pytest.fixture
def without_hashes(dsn):
    """Removes the functions that OpenSSL's FIPS mode can disable. The server reads that mode only when it starts."""
    functions = ["md5(text)", "md5(bytea)", "sha256(bytea)"]
    for function in functions:
        query(dsn, f"ALTER FUNCTION {function} RENAME TO disabled_{function.partition('(')[0]}")
    yield
    for function in functions:
        query(dsn, f"ALTER FUNCTION disabled_{function} RENAME TO {function.partition('(')[0]}")


async def test_partitions_need_no_cryptographic_hash_function(conn, dsn, without_hashes):
    model = Model(conn, PostgresCheckpoints(dsn, setup=TABLE), "sales", partitions=4)
    async with running(model.listener):
        await trio.sleep(3)
        await model.listener.reached(await conn.append("people", new_events(4)))
    assert model.listener.status.last_error is None
