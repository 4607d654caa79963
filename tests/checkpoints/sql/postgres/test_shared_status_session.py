"""The stores of one login publish their statuses over one session, and no table can disturb the others."""

# ruff: noqa: S608 - all SQL is the test's own

import re
import threading
import time
from functools import partial

import psycopg
import pytest

from tests.support.bridge_apis import AIO
from tests.support.driver_fixtures import OTHERS, settings
from tests.support.drivers import each_driver
from tests.support.postgres import query
from tests.support.postgres_relay import Relay, _chunks, relaying
from tests.support.status_service import NEVER, TABLE, each_store, in_its_api, one_store, service
from tests.support.versions import add_role
from trio_extreme import STOP, NewEvent, PostgresCheckpoints, ReadModelVersion
from trio_extreme.checkpoints import status_session
from trio_extreme.checkpoints.sql.postgres.locks import lock_key
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.listeners.service import publishing

__all__ = ["add_role", "service", "settings"]

pytestmark = pytest.mark.postgres


@pytest.fixture
def server_errors(postgres):
    """A function that returns the errors that the server has logged during the test, except for the test's queries."""
    start = len(postgres.read_log())

    def read():
        errors = re.findall("ERROR: +(.*)", postgres.read_log()[start:])
        return [error for error in errors if "does not exist" not in error]

    return read


# --- who shares a session


@each_driver()
@in_its_api
async def test_versions_and_a_plain_store_share_one_session(service, server_errors):
    make = service.login()
    stores = {name: make(version=ReadModelVersion(name, "1")) for name in "abc"}
    # The last two have their rows in the same table.
    stores |= {"odd": make(schema="50% {Blue}: é"), "plain": make(), "named": make(schema="public")}
    async with service.running(stores):
        await service.until_all("abc", "live")
        await service.until(lambda: service.shown_in("50% {Blue}: é") == ["odd live"])
        await service.until(lambda: service.shown_in("public") == ["named live", "plain live"])
        await service.until(lambda: service.sessions() == len(stores) + 1)
    assert service.shown("abc") + service.shown_in("50% {Blue}: é") + service.shown_in("public") == []
    assert (service.warnings, server_errors()) == ([], [])


@each_driver(["async-psycopg", "psycopg2"])
@in_its_api
async def test_an_engine_and_its_sessionmakers_share_one_session(service):
    from sqlalchemy.ext.asyncio import async_sessionmaker  # noqa: PLC0415 - optional
    from sqlalchemy.orm import sessionmaker  # noqa: PLC0415 - optional

    engine = service.engine(service.dsn)
    maker = async_sessionmaker if service.face is AIO else sessionmaker
    sources = {"a": engine, "b": maker(engine), "c": maker(engine)}
    stores = {name: SqlAlchemyCheckpoints(each, version=ReadModelVersion(name, "1")) for name, each in sources.items()}
    async with service.running(stores):
        await service.until_all("abc", "live")
        await service.until(lambda: service.sessions() == 4)


@one_store
@in_its_api
async def test_one_dsn_function_shares_a_session_unless_the_timeout_differs(service):
    make = partial(PostgresCheckpoints, lambda: service.dsn)
    timeouts = {"a": 10, "b": 10, "c": 60}
    stores = {name: make(version=ReadModelVersion(name, "1"), timeout=each) for name, each in timeouts.items()}
    async with service.running(stores):
        await service.until_all("abc", "live")
        await service.until(lambda: service.sessions() == 5)


@each_driver(["own-aio", "psycopg", "django"])
@in_its_api
async def test_each_login_publishes_beside_its_checkpoints(service, add_role):
    billing = add_role("billing")
    service.query(f"""
        CREATE SCHEMA green; CREATE SCHEMA guarded; GRANT ALL ON SCHEMA guarded TO billing;
        CREATE TABLE guarded.{TABLE} (id TEXT PRIMARY KEY, updated FLOAT8 NOT NULL, status TEXT NOT NULL,
            writer TEXT DEFAULT current_user);
        GRANT ALL ON guarded.{TABLE} TO billing
    """)
    east = service.dsn.removesuffix("postgres") + "template1"
    stores = {
        "public": service.login()(),
        "green": service.login(f"{service.dsn}?options=-csearch_path%3Dgreen")(),
        "guarded": service.login(billing)(schema="guarded"),
    }
    try:
        async with service.running(stores | {"east": service.login(east)(schema="east")}):
            for schema in stores:
                await service.until(lambda schema=schema: service.shown_in(schema) == [f"{schema} live"])
            await service.until(lambda: service.shown_in("east", east) == ["east live"])
            assert service.query(f"SELECT writer FROM guarded.{TABLE}") == [("billing",)]
    finally:
        query(east, "DROP SCHEMA IF EXISTS east CASCADE")
    assert service.warnings == []


@one_store
@in_its_api
async def test_the_role_and_the_path_of_one_configure_affect_no_other_store(service, add_role):
    add_role("weak")
    service.query("CREATE SCHEMA narrow AUTHORIZATION weak")
    service.query("ALTER DEFAULT PRIVILEGES IN SCHEMA narrow GRANT ALL ON TABLES TO weak")
    make = service.login()
    stores = {"narrow": make(schema="narrow", configure="SET ROLE weak; SET search_path = narrow"), "public": make()}
    async with service.running(stores):
        for schema in stores:
            await service.until(lambda schema=schema: service.shown_in(schema) == [f"{schema} live"])
    assert service.warnings == []


@each_driver(["psycopg2"])
@in_its_api
async def test_engines_with_one_url_keep_their_own_hooks_and_settings(service):
    from sqlalchemy import event, text  # noqa: PLC0415 - optional

    def set_path(connection, _):
        connection.cursor().execute("SET search_path = green")
        connection.commit()

    service.query("CREATE SCHEMA green")
    usual = service.driver.engine(service.dsn)
    other = service.engine(service.dsn)
    event.listen(other, "connect", set_path, insert=True)
    async with service.running({"public": SqlAlchemyCheckpoints(usual), "green": SqlAlchemyCheckpoints(other)}):
        for schema in "public", "green":
            await service.until(lambda schema=schema: service.shown_in(schema) == [f"{schema} live"])
        with usual.connect() as db:
            assert db.scalar(text("SHOW lock_timeout")) == "0"
    usual.dispose()


@one_store
@in_its_api
async def test_a_status_stays_with_its_checkpoint_if_another_table_comes_first_on_the_path(service):
    store = service.login(f"{service.dsn}?options=-csearch_path%3Dgreen,public")(setup="")
    service.query("CREATE TABLE trio_extreme_checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT NOT NULL)")
    async with service.running({"a": store}):
        await service.until(lambda: service.shown_in("public") == ["a live"])
        service.query("CREATE SCHEMA green; CREATE TABLE green.trio_extreme_checkpoints (name TEXT PRIMARY KEY)")
        await service.pause("a")
        await service.until(lambda: service.shown_in("public") == ["a paused"])
    assert service.shown_in("public") + service.shown_in("green") == []


@each_store
@in_its_api
async def test_the_session_outlives_the_first_listener_and_another_block(service):
    async def stop(event, db):
        return STOP

    stores = service.versions("abx")
    async with service.running({name: stores[name] for name in "ab"}, {"a": stop}):
        async with service.running({"x": stores["x"]}):
            await service.until_all("abx", "live")
        await service.face.do(service.conn.append("people", NewEvent("PersonCreated")))
        await service.until_all("a", "stopped")
        await service.pause("b")
        await service.until_all("b", "paused")
    assert (service.shown("abx"), service.warnings) == ([], [])


@each_store
@in_its_api
async def test_a_block_that_ends_before_its_first_write_still_creates_the_tables(service, monkeypatch):
    async def open_late(rows, writer, is_over, warnings):
        is_open.set()
        await is_over.wait()

    is_open = threading.Event()
    monkeypatch.setattr(publishing, "_keep_current", open_late)
    monkeypatch.setattr(status_session, "_LAST_CREATION_TIME", 15)
    async with service.running(service.versions("ab")):
        await service.until(is_open.is_set)
    assert service.query(f"TABLE a_v1.{TABLE} UNION ALL TABLE b_v1.{TABLE}") == []


# --- locks


@each_store
@pytest.mark.parametrize(
    ("lock", "most_errors"),
    # Each of the two locks on the row is found by a statement for all rows, and then by one for that row.
    [(f"LOCK a_v1.{TABLE} IN SHARE MODE", 0), (f"DELETE FROM a_v1.{TABLE}", 4)],
    ids=["table", "row"],
)
@in_its_api
async def test_a_lock_holds_up_no_other_table_and_fills_no_log(service, server_errors, lock, most_errors):
    with psycopg.connect(service.dsn) as locker:
        async with service.running(service.versions("abc")):
            await service.until_all("abc", "live")
            locker.execute(lock)
            await service.pause("abc")
            await service.until_all("bc", "paused")
            await service.until_attempts(6)
            locker.rollback()
            await service.until_all("a", "paused")
            locker.execute(lock)
        assert service.shown("abc") == ["a paused"]
    assert len(server_errors()) <= most_errors
    assert service.warnings == []


@one_store
@in_its_api
async def test_a_lock_that_lasts_is_logged_once(service, monkeypatch):
    monkeypatch.setattr(publishing, "_USUAL_WAIT", 0.2)
    with psycopg.connect(service.dsn) as locker:
        async with service.running(service.versions("ab")):
            await service.until_all("ab", "live")
            locker.execute(f"LOCK a_v1.{TABLE}")
            await service.pause("a")
            await service.until(lambda: service.warnings)
            await service.until_attempts(3)
    (warning,) = service.warnings
    assert re.search(f"the table a_v1.{TABLE} in .* is locked", warning)


@one_store
@in_its_api
async def test_a_lock_that_is_on_no_table_counts_as_a_failure_after_two_timeouts(service, server_errors):
    with psycopg.connect(service.dsn) as locker:
        async with service.running(service.versions("ab")):
            await service.until_all("ab", "live")
            service.query(f"ALTER TABLE a_v1.{TABLE} ADD CHECK (CAST(pg_advisory_xact_lock(7) AS text) = '')")
            locker.execute("SELECT pg_advisory_xact_lock(7)")
            await service.pause("a")
            await service.until(lambda: service.warnings)
            await service.pause("b")
            await service.until_all("b", "paused")
    assert (len(server_errors()), service.shown("ab")) == (2, [])


@each_store
@in_its_api
async def test_a_new_table_waits_quietly_for_the_setup_of_another_service(service, server_errors):
    with psycopg.connect(service.dsn) as other:
        async with service.running(service.versions("ab")):
            await service.until_all("ab", "live")
            other.execute("SELECT pg_advisory_xact_lock(%s)", [lock_key("setup")])
            service.query(f"DROP TABLE a_v1.{TABLE}")
            await service.pause("ab")
            await service.until_all("b", "paused")
            assert service.shown("a") == []
            other.commit()
            await service.until_all("a", "paused")
    assert (service.warnings, server_errors()) == ([], [])


@one_store
@in_its_api
async def test_no_table_is_created_during_a_restore(service, monkeypatch):
    monkeypatch.setattr(publishing, "INTERVAL", 0.2)
    async with service.running(service.versions("ab")):
        await service.until_all("ab", "live")
        with psycopg.connect(service.dsn, application_name="pg_restore"):
            service.query(f"DROP TABLE a_v1.{TABLE}")
            await service.until(lambda: "pg_restore" in str(service.warnings))
            assert service.query(f"SELECT to_regclass('a_v1.{TABLE}')") == [(None,)]
        await service.until_all("a", "live")


# --- failures


@each_store
@in_its_api
async def test_a_dropped_or_forbidden_table_stops_no_other_status(service, add_role, monkeypatch):
    monkeypatch.setattr(publishing, "INTERVAL", 0.3)
    async with service.running(service.versions("abcd", add_role("service", is_service=True))):
        await service.until_all("abcd", "live")
        service.query("DROP SCHEMA a_v1 CASCADE")
        service.query(f"REVOKE UPDATE ON b_v1.{TABLE} FROM service")
        service.query(f"DROP TABLE c_v1.{TABLE}")
        await service.pause("bcd")
        await service.until_all("cd", "paused")
        await service.until_attempts(6)
        assert service.shown("b") == ["b live"]
        assert any("a_v1" in each for each in service.warnings)
        assert any("b_v1" in each and "permission denied" in each for each in service.warnings)
        # A drop that coincides with a write causes one more.
        assert len(service.warnings) <= 4

        service.query("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'service'")
        service.query(f"GRANT UPDATE ON b_v1.{TABLE} TO service")
        for name in "bcd":
            service.listeners[name].resume()
        await service.until_attempts(2)
        await service.until_all("bcd", "live")
    assert service.shown("bcd") == []


@each_store
@in_its_api
async def test_a_table_that_fails_the_statement_for_all_rows_delays_no_other(service):
    service.query(f"CREATE TABLE {TABLE} (other TEXT)")
    make = service.login()
    async with service.running({"broken": make(), "b": make(version=ReadModelVersion("b", "1"))}):
        await service.until_all("b", "live")
        await service.until(lambda: service.warnings)
    (warning,) = service.warnings
    assert f"public.{TABLE}" in warning


@one_store
@in_its_api
async def test_a_forbidden_table_is_not_tried_for_each_change(service, add_role, server_errors):
    async with service.running(service.versions("ab", add_role("service", is_service=True))):
        await service.until_all("ab", "live")
        service.query(f"REVOKE UPDATE ON a_v1.{TABLE} FROM service")
        await service.pause("a")
        await service.until(lambda: service.warnings)
        service.listeners["a"].resume()
        await service.pause("b")
        await service.until_all("b", "paused")
        assert len(server_errors()) == 1
    assert service.shown("b") == []


@each_store
@in_its_api
async def test_the_first_write_that_finds_the_session_read_only_ends_it(service, add_role):
    def default_of_server():
        return query(service.dsn.removesuffix("postgres") + "template1", "SHOW default_transaction_read_only")

    stores = service.versions("ab", add_role("service", is_service=True))
    try:
        async with service.running(stores):
            await service.until_all("ab", "live")
            await service.until(lambda: service.sessions() == 3)
            # As after a switchover: open sessions cannot write, and new ones can.
            service.query("ALTER DATABASE postgres SET default_transaction_read_only = off")
            service.query("ALTER SYSTEM SET default_transaction_read_only = on")
            service.query("SELECT pg_reload_conf()")
            await service.until(lambda: default_of_server() == [("on",)])
            with pytest.MonkeyPatch.context() as patch:
                # The other row is not due for an hour, so only the first failure can cause the new login.
                patch.setattr(publishing, "INTERVAL", 0.2)
                await service.pause("a")
                await service.until_all("a", "paused")
            assert service.shown("b") == ["b live"]
    finally:
        service.query("ALTER SYSTEM RESET default_transaction_read_only")
        service.query("SELECT pg_reload_conf()")
        await service.until(lambda: default_of_server() == [("off",)])  # noqa: ASYNC102 - it does not run in Trio
        service.query("ALTER DATABASE postgres RESET default_transaction_read_only")
    (warning,) = service.warnings
    assert "read-only" in warning


@one_store
@in_its_api
async def test_the_session_is_replaced_if_all_rows_fail(service, monkeypatch):
    monkeypatch.setattr(publishing, "INTERVAL", 0.2)
    async with service.running(service.versions("ab")):
        await service.until_all("ab", "live")
        pids = [pid for (pid,) in service.query(f"SELECT pid {OTHERS}")]
        for name in "ab":
            service.query(f"ALTER TABLE {name}_v1.{TABLE} ADD CHECK (pg_backend_pid() <> ALL (ARRAY{pids})) NOT VALID")
        await service.pause("ab")
        await service.until_all("ab", "paused")


@one_store
@in_its_api
async def test_the_first_write_purges_the_rows_of_killed_replicas(service):
    stores = service.versions("ab")
    async with service.running(stores):
        await service.until_all("ab", "live")
    for name in "ab":
        for row, age in ("old", 3700), ("recent", 3500):
            values = f"'{row}', extract(epoch FROM now()) - {age}, '{{\"listeners\": []}}'"
            service.query(f"INSERT INTO {name}_v1.{TABLE} VALUES ({values})")
    async with service.running(stores):
        await service.until_all("ab", "live")
    assert service.query(f"SELECT id FROM a_v1.{TABLE} UNION ALL SELECT id FROM b_v1.{TABLE}") == [("recent",)] * 2


@one_store
@in_its_api
async def test_the_own_row_is_not_purged_after_a_long_outage(service, monkeypatch):
    async with service.running(service.versions("a")):
        await service.until_all("a", "live")
        service.query(f"UPDATE a_v1.{TABLE} SET updated = 0")
        monkeypatch.setattr(publishing, "INTERVAL", 1)
        service.query(f"SELECT pg_terminate_backend(pid, 10000) {OTHERS}")
        await service.pause("a")
        await service.until(lambda: service.query(f"SELECT updated > 0 FROM a_v1.{TABLE}") != [(False,)])
        assert len(service.shown("a")) == 1


# --- a distant database


class StatusRelay(Relay):
    """Counts the requests that name a status table, and can delay all answers."""

    def __init__(self):
        super().__init__()
        self.requests = 0
        self.delay = 0

    def carry(self, client, server):
        for source, data in _chunks(client, server):
            if source is client:
                self.requests += TABLE.encode() in data
                server.sendall(data)
            else:
                time.sleep(self.delay)  # The latency of a distant database.
                client.sendall(data)


@each_store
@in_its_api
async def test_a_start_and_a_stop_need_a_few_statements_for_any_number_of_tables(service):
    names = [f"model{number}" for number in range(8)]
    async with service.running(service.versions(names)):
        await service.until_all(names, "live")
    service.attempts = 0
    with relaying(service.dsn, StatusRelay()) as relay:
        async with service.running(service.versions(names, relay.dsn)):
            await service.until_all(names, "live")
    # Each write has a survey, and so has the removal.
    assert 0 < relay.requests <= 2 * (service.attempts + 1)
    assert service.shown(names) == []


@one_store
@in_its_api
async def test_slow_creation_gives_up_the_lock_of_setup_in_between(service, monkeypatch):
    monkeypatch.setattr(status_session, "_CREATION_TIME", 0)
    async with service.running(service.versions("abc")):
        await service.until_all("abc", "live")
    assert len(service.query(f"SELECT DISTINCT CAST(xmin AS text) FROM pg_class WHERE relname = '{TABLE}'")) == 3


@one_store
@in_its_api
async def test_a_stop_does_not_wait_for_the_creation_of_all_tables(service, monkeypatch):
    monkeypatch.setattr(status_session, "_CREATION_TIME", NEVER)
    service.query(f"""
        CREATE FUNCTION slowly() RETURNS event_trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(1) WHERE strpos(current_query(), ''{TABLE}'') > 0; END';
        CREATE EVENT TRIGGER slowly ON ddl_command_start EXECUTE FUNCTION slowly()
    """)
    async with service.running(service.versions("abcdefghij")):
        await service.until(lambda: service.query(f"SELECT {OTHERS} AND wait_event = 'PgSleep'"))
    assert 0 < len(service.query(f"SELECT FROM pg_class WHERE relname = '{TABLE}'")) < 10


@pytest.mark.long
@each_store
@pytest.mark.parametrize("is_new", [True, False], ids=["creating", "locked"])
@in_its_api
async def test_a_stop_at_a_distance_of_120_ms_leaves_no_row(service, monkeypatch, is_new):
    monkeypatch.setattr(publishing, "_LEAVING_TIME", 2)
    names = [f"model{number}" for number in range(20)]
    with relaying(service.dsn, StatusRelay()) as relay, psycopg.connect(service.dsn) as locker:
        async with service.running(service.versions(names, relay.dsn)):
            await service.until_all(names, "live")
            relay.delay = 0.12
            for name in names[:18]:
                locker.execute(f"{'DROP TABLE' if is_new else 'LOCK'} {name}_v1.{TABLE}")
            if is_new:
                locker.commit()
            await service.pause(names)
            if is_new:
                await service.until(lambda: service.query(f"SELECT {OTHERS} AND query LIKE 'CREATE TABLE%'"))
            else:
                await service.until_attempts(1)
    assert service.shown(names[0 if is_new else 18 :]) == []
