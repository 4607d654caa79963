"""The listeners of a store that start together share one self-test and one transaction of `setup`.

Different stores share the lock of `setup`, unless they change something.
"""

from contextlib import contextmanager
from itertools import cycle

import psycopg
import pytest
import trio

from tests.support.listening import Seen, listen
from tests.support.postgres import query
from tests.support.postgres_relay import Relay, _chunks, relaying
from trio_extreme import InvalidArgument, PostgresCheckpoints, ReadModelVersion, run_listeners
from trio_extreme.checkpoints.sql.postgres.locks import lock_key

pytestmark = pytest.mark.postgres

SETUP = "CREATE TABLE IF NOT EXISTS runs (n int); INSERT INTO runs VALUES (1)"
NAMES = ["a", "b", "c", "d", "e"]
"""Any of them can be the first to connect, and so run `setup` for the others."""
VERSION = ReadModelVersion("sales", "1")
REQUESTS = "SELECT mode FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
HOLDERS = """
    SELECT pid FROM pg_locks
    WHERE granted AND (classid, objid) IN (SELECT classid, objid FROM pg_locks WHERE NOT granted)
"""


class Requests(Relay):
    """Keeps the round trips of each connection."""

    def __init__(self):
        super().__init__()
        self.connections = []

    def carry(self, client, server):
        self.connections.append(trips := [])
        is_answered = True
        for source, data in _chunks(client, server):
            if source is client:
                trips.append(data if is_answered else trips.pop() + data)
            is_answered = source is server
            (client if is_answered else server).sendall(data)

    def count(self, text):
        return sum(text in trip for trips in self.connections for trip in trips)


async def together(function, names=NAMES):
    """Call a function for all names at once, and return the results by name."""

    async def call(name):
        results[name] = await function(name)

    results = {}
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(call, name)
    return results


async def until(condition):
    with trio.fail_after(30):  # noqa: ASYNC912 - the condition may already hold
        while not condition():  # noqa: ASYNC110 - the database has no event for it
            await trio.sleep(0.01)


@contextmanager
def holding_setup_lock(dsn, *, shared=False):
    """Hold the lock of `setup` as another replica does, until the yielded connection is closed."""
    with psycopg.connect(dsn, autocommit=True) as gate:
        gate.execute(f"SELECT pg_advisory_lock{'_shared' * shared}(%s)", [lock_key("setup")])
        yield gate


async def start(dsn, setup=SETUP, names=NAMES):
    """Connect as a new process does, and return the number of rows that `setup` has inserted."""
    await together(PostgresCheckpoints(dsn, setup=setup).load, names)
    return query(dsn, "SELECT count(*) FROM runs")[0][0]


@pytest.mark.parametrize("count", [1, 20])
@pytest.mark.parametrize("model", [None, ReadModelVersion("sales", "1")], ids=["plain", "version"])
async def test_the_round_trips_of_a_start(conn, dsn, count, model):
    # The first start, and a restart. Each count ends at the listener's lock.
    for longest in (62, 45) if model is None else (70, 52):
        with relaying(dsn, Requests()) as relay:
            store = PostgresCheckpoints(relay.dsn, setup=SETUP, version=model, timeout=600)
            listeners = [listen(conn, Seen(), checkpoints=store, name=str(name)) for name in range(count)]
            async with run_listeners(*listeners):
                trips = [
                    next(index for index, trip in enumerate(requests) if b"THEN 'taken'" in trip)
                    for requests in relay.connections[:count]
                ]
        assert relay.count(b"SAVEPOINT test") == 1
        assert relay.count(b"pg_advisory_xact_lock") == 1
        # The self-test and `setup` can be on different connections.
        assert sum(trips) <= longest + (count - 1) * (10 if model is None else 14)


async def test_a_listener_has_set_its_timeouts_when_the_setup_of_another_ends(dsn):
    with relaying(dsn, Requests()) as relay, holding_setup_lock(dsn) as gate:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(together, PostgresCheckpoints(relay.dsn, setup=SETUP).load)
            await until(lambda: relay.count(b"idle_session_timeout") == len(NAMES))
            gate.close()


@pytest.mark.parametrize(
    ("options", "schema"),
    [({}, "public"), ({"schema": "shop"}, "shop"), ({"version": ReadModelVersion("sales", "1")}, "sales_v1")],
    ids=["plain", "schema", "version"],
)
async def test_each_connection_gets_its_settings(dsn, options, schema):
    async def look(name):
        async with store.begin(name) as db:
            return await db.fetchall(
                "SELECT current_schema(), current_setting('transaction_isolation'), (SELECT count(*) FROM own), "
                "(SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND objsubid = 1)"
            )

    configure = "SET default_transaction_isolation = serializable; CREATE TEMP VIEW own AS TABLE runs"
    store = PostgresCheckpoints(dsn, setup=SETUP, configure=configure, **options)
    # `begin` lowers the level if it knows that the session has a stricter one. A version has a lock.
    assert await together(look) == {key: [(schema, "read committed", 1, int("version" in options))] for key in NAMES}


async def test_each_listener_finds_its_checkpoint_on_the_path_of_configure(dsn):
    await start(dsn)
    await PostgresCheckpoints(dsn, schema="north").load("a")
    query(dsn, "INSERT INTO trio_extreme_checkpoints VALUES ('a', 'public'), ('b', 'public')")
    query(dsn, "INSERT INTO north.trio_extreme_checkpoints VALUES ('c', 'north'), ('d', 'north')")
    store = PostgresCheckpoints(dsn, configure="SET search_path = north")
    assert await together(store.load) == {"a": "public", "b": "public", "c": "north", "d": "north", "e": None}


async def test_a_rollback_of_any_listener_runs_setup_again(dsn):
    assert await start(dsn, names=["other"]) == 1
    assert await start(dsn, f"{SETUP};", ["c"]) == 2
    assert [await start(dsn), await start(dsn)] == [3, 3]


@pytest.mark.parametrize("has_run", [False, True])
async def test_the_start_of_each_listener_is_recorded(dsn, has_run):
    await start(dsn, names=["other"])
    if has_run:
        await start(dsn, f"{SETUP};", ["other"])
    assert await start(dsn, f"{SETUP};") == 2
    assert await start(dsn, names=["c"]) == 3


async def test_any_listener_without_a_checkpoint_gets_the_seed_rows(dsn):
    await start(dsn)
    query(dsn, "INSERT INTO trio_extreme_checkpoints SELECT unnest(%s::text[]), '0'", [NAMES])
    query(dsn, "TRUNCATE runs")
    assert await start(dsn) == 0
    query(dsn, "DELETE FROM trio_extreme_checkpoints WHERE name = 'c'")
    assert await start(dsn) == 1


async def test_the_next_listener_tries_after_a_failure(dsn):
    async def load(name):
        try:
            return await store.load(name)
        except InvalidArgument:
            return "failed"

    query(dsn, "CREATE SEQUENCE attempts")
    store = PostgresCheckpoints(
        dsn, setup=f"{SETUP}; DO $$ BEGIN IF nextval('attempts') < 3 THEN RAISE 'no'; END IF; END $$"
    )
    assert list((await together(load)).values()) == ["failed", "failed", None, None, None]
    assert query(dsn, "TABLE runs") == [(1,)]


async def test_a_connection_to_another_database_runs_its_own_setup(dsn):
    query(dsn, "CREATE DATABASE second")
    try:
        addresses = [dsn, dsn.removesuffix("postgres") + "second"]
        await together(PostgresCheckpoints(cycle(addresses).__next__, setup=SETUP).load)
        assert [query(address, "TABLE runs") for address in addresses] == [[(1,)]] * 2
    finally:
        query(dsn, "DROP DATABASE second WITH (FORCE)")


async def test_a_connection_with_another_search_path_runs_its_own_setup(dsn):
    query(dsn, "CREATE SCHEMA north")
    await together(PostgresCheckpoints(cycle([dsn, f"{dsn}?options=-csearch_path%3Dnorth"]).__next__, setup=SETUP).load)
    assert query(dsn, "TABLE public.runs UNION ALL TABLE north.runs") == [(1,), (1,)]


async def test_each_listener_of_a_version_without_tables_is_checked(dsn):
    async def load(name):
        try:
            return await store.load(name)
        except InvalidArgument as error:
            return "same tables again" in str(error)

    await start(dsn)
    query(dsn, "INSERT INTO trio_extreme_checkpoints VALUES ('b', '0'), ('c', '0'), ('d', '0')")
    setup = "CREATE TABLE IF NOT EXISTS public.runs (n int)"
    store = PostgresCheckpoints(dsn, setup=setup, version=ReadModelVersion("sales", "1"))
    assert await together(load) == dict.fromkeys(NAMES) | dict.fromkeys("bcd", True)


async def load_anew(dsn, name="a", setup=SETUP, version=VERSION, **options):
    """Connect as a new process does."""
    with trio.fail_after(30):
        await PostgresCheckpoints(dsn, setup=setup, version=version, timeout=600, **options).load(name)


async def test_the_round_trips_of_a_version_under_the_lock(dsn):
    # The first start, and a restart.
    for most in 29, 11:
        with relaying(dsn, Requests()) as relay:
            await load_anew(relay.dsn)
        (trips,) = relay.connections
        first = next(index for index, trip in enumerate(trips) if b"pg_advisory_xact_lock" in trip)
        last = max(index for index, trip in enumerate(trips) if b"COMMIT" in trip or b"pg_advisory_unlock" in trip)
        assert len(trips[first : last + 1]) <= most


@pytest.mark.parametrize(
    "options",
    [{}, {"version": None}, {"setup": ""}, {"configure": "PREPARE runs AS TABLE runs"}],
    ids=["version", "plain", "no setup", "configure"],
)
async def test_a_restart_does_not_wait_for_another_restart(dsn, options):
    await load_anew(dsn, **options)
    with holding_setup_lock(dsn, shared=True):
        await load_anew(dsn, **options)


async def test_a_restart_waits_for_a_running_setup(dsn):
    await load_anew(dsn)
    with holding_setup_lock(dsn) as gate:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load_anew, dsn)
            await until(lambda: query(dsn, REQUESTS) == [("ShareLock",)])
            gate.close()


@pytest.mark.parametrize(
    ("damage", "options", "runs"),
    [
        pytest.param("DROP SCHEMA sales_v1 CASCADE", {}, 1, id="schema"),
        pytest.param("DROP TABLE sales_v1.runs, sales_v1.trio_extreme_checkpoints", {}, 1, id="table"),
        pytest.param("COMMENT ON SCHEMA sales_v1 IS NULL", {}, 1, id="trace"),
        pytest.param(None, {"name": "b"}, 1, id="record"),
        pytest.param(None, {"setup": f"{SETUP};"}, 2, id="setup"),
        pytest.param(None, {"setup": f"{SETUP};", "configure": "PREPARE runs AS TABLE runs"}, 2, id="configure"),
    ],
)
async def test_each_change_waits_for_the_exclusive_lock(dsn, damage, options, runs):
    await load_anew(dsn)
    if damage:
        query(dsn, damage)
    with holding_setup_lock(dsn, shared=True) as gate:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: load_anew(dsn, **options))
            await until(lambda: query(dsn, REQUESTS) == [("ExclusiveLock",)])
            # Two sessions that kept their shared locks would deadlock.
            assert query(dsn, HOLDERS) == [(gate.info.backend_pid,)]
            gate.close()
    assert query(dsn, "SELECT count(*) FROM sales_v1.runs") == [(runs,)]
    # Nothing is left to be done.
    with holding_setup_lock(dsn, shared=True):
        await load_anew(dsn, **options)


async def test_versions_that_start_together_create_a_shared_object_once(dsn):
    setup = f"{SETUP}; CREATE SCHEMA IF NOT EXISTS common; CREATE TABLE IF NOT EXISTS common.rates (n int)"
    # Each version has two replicas.
    await together(lambda name: load_anew(dsn, setup=setup, version=ReadModelVersion(name, "1")), "abcdabcd")
    assert [query(dsn, f"TABLE {name}_v1.runs") for name in "abcd"] == [[(1,)]] * 4
