"""Databases with casts, assumed roles or revoked permissions, and servers that move or end sessions."""

import re
import socket
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import chain, cycle
from pathlib import Path

import psycopg
import pytest
import trio

from tests.checkpoints.every_store import STORES, listeners
from tests.support.bridge_apis import PATIENCE, wait_until
from tests.support.database_setups import (
    OF_STORE,
    TABLES,
    TIMEOUT,
    Balancer,
    copy_database,
    database,
    pgbouncer,
    port_of,
    special_database,
)
from tests.support.driver_fixtures import LIVE, OTHERS, WAITING, settings, shop
from tests.support.drivers import ALCHEMY
from tests.support.helpers import new_events
from tests.support.pool_sessions import REFUSAL
from tests.support.postgres import query, running_postgres
from tests.support.postgres_relay import relaying
from trio_extreme import CheckpointError, Listener, PostgresCheckpoints, open_connection, run_listeners
from trio_extreme.checkpoints import DatabaseUnavailable

__all__ = ["database", "pgbouncer", "settings", "shop"]

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

OWN = ["own-trio", "own-aio", "own-blocking"]
MANUAL = Path(__file__).parents[4] / "docs/operations/postgres.md"


async def insert(name, event, db):
    await STORES[name].execute(db, f"INSERT INTO handled VALUES ('{name}', {event.number})")  # noqa: S608 - constants


def rows(names, count=1, role="shop"):
    return sorted((name, number, role) for name in names for number in range(count))


def until_at(replicas, number):
    for replica in replicas:
        replica.until_at(number)


# --- casts


@pytest.mark.parametrize("options", [{"standby": True}, {"partitions": 2, "concurrency": 1}], ids=str)
def test_listeners_run_with_implicit_casts_to_text(settings, shop, database, options):
    for kind in ("smallint", "integer", "bigint", "numeric", "real", "double precision", "oid", "timestamptz"):
        database.query(f"CREATE CAST ({kind} AS text) WITH INOUT AS IMPLICIT")
    shop.append(2)
    with database.frozen_replicas(STORES), listeners(settings, database.store, insert, **options) as replicas:
        until_at(replicas, 1)
    assert database.handled() == rows(STORES, 2)


# --- assumed roles


def test_a_slow_statement_commits_at_once_if_a_hook_sets_the_role(settings, shop, database):
    async def handle(name, event, db):
        calls.append(name)
        await STORES[name].execute(db, f"SELECT pg_sleep({2.5 * TIMEOUT})")
        await insert(name, event, db)

    calls = []
    shop.append(1)
    with listeners(settings, database.store_with_hook, handle, ALCHEMY) as replicas:
        until_at(replicas, 0)
    assert sorted(calls) == sorted(ALCHEMY)
    assert database.handled() == rows(ALCHEMY, role="owners")


@pytest.mark.parametrize("source", ["login", "hook"])
def test_a_standby_with_an_assumed_role_replaces_a_frozen_replica(settings, shop, database, source):
    if source == "login":
        database.query("ALTER ROLE shop SET role = owners")
    names, store = (STORES, database.store) if source == "login" else (ALCHEMY, database.store_with_hook)
    shop.append(1)
    with database.frozen_replicas(names), listeners(settings, store, insert, names, standby=True) as replicas:
        until_at(replicas, 0)
    assert database.handled() == rows(names, role="owners")


@pytest.mark.parametrize("granted", ["pg_read_all_stats", "pg_signal_backend"])
def test_a_role_that_may_only_see_or_only_end_sessions_replaces_a_frozen_replica(
    settings, shop, database, caplog, granted
):
    database.query(f"ALTER ROLE shop SET role = owners; GRANT {granted} TO owners")
    shop.append(1)
    with database.frozen_replicas(STORES), listeners(settings, database.store, insert, standby=True) as replicas:
        until_at(replicas, 0)
    assert database.handled() == rows(STORES, role="owners")
    assert not refusals(caplog)


def test_a_role_that_may_end_all_sessions_is_kept_for_a_replica_with_another_login(settings, shop, database):
    database.query("CREATE ROLE other LOGIN NOINHERIT PASSWORD 'x' IN ROLE owners; ALTER ROLE other SET role = owners")
    database.query("GRANT pg_read_all_stats, pg_signal_backend TO owners")
    address = database.dsn.replace("shop:", "other:")
    shop.append(1)
    try:
        with (
            database.frozen_replicas(["own-aio"]),
            listeners(
                settings, lambda own: own.store(address, timeout=1), insert, ["own-aio"], standby=True
            ) as started,
        ):
            until_at(started, 0)
    finally:
        database.query("DROP ROLE other")


def test_partitions_with_an_assumed_role_end_frozen_sessions_and_keep_the_role(settings, shop, database):
    database.query("ALTER ROLE shop SET role = owners")
    store = partial(database.store, setup="CREATE TABLE IF NOT EXISTS notes ()")
    orphan = f"SELECT pg_advisory_xact_lock_shared({database.key_of('own-trio:partitions:connection')})"
    with (
        database.frozen(f"SELECT pg_advisory_lock_shared({OF_STORE}, 1000)") as has_stalled_ended,
        database.frozen(orphan) as has_orphan_ended,
        listeners(settings, store, insert, ["own-trio"], partitions=2) as replicas,
    ):
        wait_until(lambda: has_stalled_ended() and has_orphan_ended())
        shop.append(1)
        until_at(replicas, 0)
    assert database.handled() == rows(["own-trio"], role="owners")
    assert database.query("SELECT tableowner FROM pg_tables WHERE tablename = 'notes'") == [("owners",)]


# --- revoked permissions


def refusals(caplog):
    return [message for message in caplog.messages if "refuses to end the session" in message]


@pytest.mark.parametrize("role", ["shop", "owners"])
def test_a_standby_that_may_not_end_a_session_warns_once_with_a_grant_that_helps(
    settings, shop, database, caplog, role
):
    database.query(f"REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC; ALTER ROLE shop SET role = {role}")
    shop.append(1)
    with database.frozen_replicas(STORES), listeners(settings, database.store, insert, standby=True) as replicas:
        wait_until(lambda: len(refusals(caplog)) >= len(STORES))
        # Each standby tries again meanwhile.
        time.sleep(1.5)
        assert [replica.status.state for replica in replicas] == [WAITING] * len(STORES)
        database.query(refusals(caplog)[0].partition("run: ")[2])
        until_at(replicas, 0)
    assert len(refusals(caplog)) == len(STORES)
    assert database.handled() == rows(STORES, role=role)


def test_partitions_that_may_not_end_a_stalled_session_warn_and_go_on(settings, shop, database, caplog):
    database.query("REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")
    with (
        database.frozen(f"SELECT pg_advisory_lock_shared({OF_STORE}, 1000)"),
        listeners(settings, database.store, insert, ["own-aio"], partitions=2) as replicas,
    ):
        wait_until(lambda: refusals(caplog))
        shop.append(1)
        until_at(replicas, 0)
    assert "ended session" not in caplog.text


def test_the_grants_of_the_manual_are_needed_and_enough(settings, shop, database):
    (grants,) = re.findall(r"```sql\n(GRANT SELECT ON pg_locks.*?)```", MANUAL.read_text("utf-8"), re.DOTALL)
    revocations = grants.replace("GRANT", "REVOKE").replace("TO shop", "FROM PUBLIC")
    database.query(revocations + grants)
    shop.append(1)
    with (
        database.frozen_replicas(["own-aio"]),
        listeners(settings, database.store, insert, ["own-aio"], standby=True) as replicas,
    ):
        until_at(replicas, 0)
    views = ["pg_locks", "pg_database", "pg_stat_activity", "pg_stat_progress_copy"]
    for needed in [*views, "FUNCTION set_config"]:
        database.query(f"{grants} REVOKE ALL ON {needed} FROM shop")
        with listeners(settings, database.store, insert, ["own-aio"]) as (replica,):
            error = replica.until_failed()
        assert isinstance(error, CheckpointError)
        assert needed.split()[-1].partition("(")[0] in str(error)


@pytest.mark.parametrize("options", [{}, {"partitions": 2, "concurrency": 1}], ids=str)
def test_listeners_run_without_the_start_time_of_the_server(settings, shop, database, options):
    database.query("REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time FROM PUBLIC")
    shop.append(2)
    with listeners(settings, database.store, insert, **options) as replicas:
        until_at(replicas, 1)
    assert database.handled() == rows(STORES, 2)


@pytest.mark.parametrize("role", ["shop", "owners"])
def test_a_standby_takes_over_without_the_right_to_look_up_memberships(settings, shop, database, role):
    for (function,) in database.query("SELECT CAST(oid AS regprocedure) FROM pg_proc WHERE proname = 'pg_has_role'"):
        database.query(f"REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC")
    database.query("REVOKE SELECT ON pg_roles, pg_auth_members FROM PUBLIC")
    database.query(f"ALTER ROLE shop SET role = {role}")
    shop.append(1)
    with database.frozen_replicas(STORES), listeners(settings, database.store, insert, standby=True) as replicas:
        until_at(replicas, 0)
    assert database.handled() == rows(STORES, role=role)


# --- encodings


async def test_the_name_of_a_database_need_not_be_valid_in_its_encoding(dsn):
    query(dsn, """CREATE DATABASE "Área" ENCODING 'WIN1252' LOCALE 'C' TEMPLATE template0""")
    try:
        assert await PostgresCheckpoints(dsn.replace("/postgres", "/%C3%81rea")).load("people") is None
    finally:
        query(dsn, 'DROP DATABASE "Área" WITH (FORCE)')


# --- a database that moves


def test_partitions_go_on_after_their_database_has_moved_to_another_server(settings, shop, database, postgres):
    def store(driver):
        # Each connection of a pool repeats this statement, after looking for the table of the old server.
        setup = {"setup": "DELETE FROM handled WHERE false"} if driver is STORES["own-aio"] else {}
        return driver.store(balancer.dsn, timeout=TIMEOUT, **setup)

    with (
        running_postgres() as server,
        special_database(server) as moved,
        relaying(database.dsn, Balancer(cycle([postgres.port]))) as balancer,
        listeners(settings, store, insert, partitions=2, concurrency=1) as replicas,
    ):
        shop.append(2)
        until_at(replicas, 1)
        moved.query("CREATE TABLE takes_the_next_id ()")
        copy_database(database.admin_dsn, moved.admin_dsn)
        # The pools close their idle connections, and the listeners keep their own.
        wait_until(lambda: len(database.query(f"SELECT {OTHERS} AND datname = 'special'")) == len(STORES))
        balancer.ports = cycle([server.port])
        shop.append(2)
        until_at(replicas, 3)
        assert moved.handled() == rows(STORES, 4)


async def test_a_listener_in_the_old_database_does_not_use_a_pooled_connection_to_the_new_one(settings, database, dsn):
    async def handle(event, db):
        await insert("own-trio", event, db)

    async def ignore(event, db):
        pass

    query(dsn, TABLES)
    address = dsn
    store = PostgresCheckpoints(lambda: address)
    database.query("DROP TABLE handled, trio_extreme_checkpoints")
    async with open_connection(settings) as conn:
        old = Listener(conn, "people", handle, checkpoints=store, partitions=2)
        new = Listener(conn, "others", ignore, checkpoints=store, partitions=2)
        with trio.fail_after(PATIENCE):
            async with run_listeners(old):
                await old.reached(await conn.append("people", new_events(1)))
                copy_database(dsn, database.admin_dsn)
                address = database.admin_dsn
                async with run_listeners(new):
                    await new.reached(await conn.append("others", new_events(1)))
                    await old.reached(await conn.append("people", new_events(1)))
    assert database.handled() == rows(["own-trio"], 2, role="tester")


# --- several poolers


def left_behind(dsn):
    sql = """
        SELECT name FROM pg_settings WHERE source = 'session' AND name ~ 'timeout|search_path|keepalive'
        UNION ALL SELECT locktype FROM pg_locks WHERE locktype = 'advisory'
    """
    return query(dsn, sql)


def test_each_store_refuses_two_poolers_in_transaction_mode(settings, shop, dsn, pgbouncer):
    poolers = [pgbouncer("transaction", default_pool_size=1) for _ in range(2)]
    with relaying(dsn, Balancer(cycle(map(port_of, poolers)))) as balancer:
        for name in STORES:
            with listeners(settings, lambda each: each.store(balancer.dsn, schema="own"), insert, [name]) as (replica,):
                assert re.search(REFUSAL, str(replica.until_failed())), name
    assert [left_behind(pooler) for pooler in poolers] == [[], []]


async def test_poolers_are_refused_even_if_only_the_last_login_meets_the_first(dsn, pgbouncer):
    first, second = (port_of(pgbouncer("transaction")) for _ in range(2))
    ports = chain([first], [second] * 8, cycle([first]))
    with relaying(dsn, Balancer(ports)) as balancer, pytest.raises(CheckpointError, match=REFUSAL):
        await PostgresCheckpoints(f"{balancer.dsn}?sslmode=disable").load("people")


async def test_a_second_pooler_that_takes_turns_with_its_sessions_is_refused(dsn, pgbouncer):
    turning = pgbouncer("transaction", server_round_robin=1)
    with ExitStack() as stack:
        for _ in range(9):
            stack.enter_context(psycopg.connect(turning)).execute("SELECT 1")
    ports = chain([port_of(pgbouncer("transaction"))], cycle([port_of(turning)]))
    with relaying(dsn, Balancer(ports)) as balancer, pytest.raises(CheckpointError, match=REFUSAL):
        await PostgresCheckpoints(f"{balancer.dsn}?sslmode=disable").load("people")


def test_each_store_runs_behind_two_poolers_in_session_mode(settings, shop, dsn, pgbouncer):
    shop.query(TABLES)
    shop.append(1)
    with (
        relaying(dsn, Balancer(cycle([port_of(pgbouncer("session")) for _ in range(2)]))) as balancer,
        listeners(settings, lambda driver: driver.store(balancer.dsn), insert) as replicas,
    ):
        until_at(replicas, 0)
    assert sorted(shop.query("SELECT * FROM handled")) == rows(STORES, role="tester")


async def test_the_search_for_poolers_needs_only_one_further_session(database, pgbouncer):
    address = pgbouncer("session", default_pool_size=30)
    await PostgresCheckpoints(address).load("people")
    sessions = database.query(f"SELECT {OTHERS} AND datname = 'postgres'")
    assert len(sessions) == 2


async def test_stores_with_one_address_search_for_poolers_again_only_after_a_lost_connection(
    dsn, pgbouncer, monkeypatch
):
    async def count_logins(stores):
        balancer.logins = 0
        async with trio.open_nursery() as nursery:
            for _ in range(stores):
                nursery.start_soon(PostgresCheckpoints(f"{balancer.dsn}?sslmode=disable").load, "people")
        return balancer.logins

    async def lose_a_connection():
        with pytest.raises(DatabaseUnavailable):
            async with PostgresCheckpoints(f"{balancer.dsn}?sslmode=disable").begin("people") as db:
                await db.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    with relaying(dsn, Balancer(cycle([port_of(pgbouncer("session", default_pool_size=30))]))) as balancer:
        # A store tests its pool with a further login, unless another has already finished that test.
        # With a second search, even the lowest count would exceed the highest one here.
        assert 8 + 1 + 8 <= await count_logins(8) <= 8 * 2 + 8
        await lose_a_connection()
        assert await count_logins(1) == 2
        # A minute has passed.
        monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.pooler_search._SEARCH_INTERVAL", 0)
        assert await count_logins(1) == 1 + 8
        assert await count_logins(1) == 1


# --- large results


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this limit")
def test_a_handler_may_pause_in_a_large_result(settings, shop, database):
    def export(connection):
        with closing(connection.cursor().stream("SELECT repeat('x', 20000) FROM generate_series(1, 2000)")) as result:
            next(result)
            time.sleep(2.5 * timeout)
            assert sum(1 for _ in result) == 1999

    async def handle(name, event, db):
        calls.append(name)
        if name in OWN:
            await STORES[name].face.do(db.run(export))
        else:
            export(db.connection if name == "django" else db.connection().connection)

    timeout = 3
    names = [*OWN, "psycopg", "django"]
    calls = []
    database.query("ALTER ROLE shop SET tcp_user_timeout = 500")
    shop.append(1)
    with listeners(settings, partial(database.store, timeout=timeout), handle, names) as replicas:
        until_at(replicas, 0)
    assert sorted(calls) == sorted(names)


# --- the server's reason

END_OWN_SESSION = "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(10)"
REASON = "terminating connection due to administrator command"


def lacks_reason(caplog, names):
    return [name for name in names if not any(f"{name!r}" in line and REASON in line for line in caplog.messages)]


@pytest.mark.parametrize("moment", ["in a statement", "caught", "between statements", "before the commit", "failure"])
def test_the_warning_has_the_reason_for_which_the_server_has_ended_a_session(settings, shop, database, caplog, moment):
    async def handle(name, event, db):
        calls[name] += 1
        execute = partial(STORES[name].execute, db)
        await insert(name, event, db)
        if calls[name] > 1:
            return
        if moment == "in a statement":
            await execute(END_OWN_SESSION)
        elif moment == "caught":
            with suppress(Exception):
                await execute(END_OWN_SESSION)
        else:
            await execute(f"SET application_name = '{name}'")
            database.query(f"SELECT pg_terminate_backend(pid, 10000) {OTHERS} AND application_name = '{name}'")
            if moment == "between statements":
                await execute("SELECT 1")
            elif moment == "failure":
                raise ValueError("the data of an event")

    calls = Counter()
    # asyncpg discards what the server sends between two statements.
    keeps_reason = moment in ("in a statement", "caught")
    names = [name for name in STORES if name != "asyncpg" or keeps_reason]
    shop.append(1)
    with listeners(settings, partial(database.store, timeout=10), handle, names) as replicas:
        until_at(replicas, 0)
    assert lacks_reason(caplog, names) == []
    assert "the data of an event" not in "".join(caplog.messages)
    assert database.handled() == rows(names)


def test_the_warning_has_the_reason_if_the_session_ends_in_a_deferred_statement(settings, shop, database, caplog):
    async def handle(name, event, db):
        calls[name] += 1
        db.defer(END_OWN_SESSION if calls[name] == 1 else "SELECT 1")
        db.defer("SELECT 2")

    calls = Counter()
    shop.append(1)
    with listeners(settings, partial(database.store, timeout=10), handle, OWN) as replicas:
        until_at(replicas, 0)
    assert lacks_reason(caplog, OWN) == []


def test_the_warning_has_the_reason_if_a_heartbeat_finds_the_session_ended(
    settings, shop, database, caplog, monkeypatch
):
    def end_idle_sessions():
        # libpq can lose the reason if the end comes too close to a statement.
        is_idle = "state = 'idle' AND now() - state_change BETWEEN '0.5 s' AND '1 s'"
        database.query(f"SELECT pg_terminate_backend(pid) {OTHERS} AND datname = 'special' AND {is_idle}")
        return not lacks_reason(caplog, names)

    # Longer than the interval of the heartbeat, which would otherwise never be the first statement.
    monkeypatch.setattr("trio_extreme.listeners.transactions._WATCH_INTERVAL", 4)
    names = [name for name in STORES if name != "asyncpg"]
    with listeners(settings, partial(database.store, timeout=8), insert, names) as replicas:
        for replica in replicas:
            replica.until_in(LIVE)
        wait_until(end_idle_sessions)
