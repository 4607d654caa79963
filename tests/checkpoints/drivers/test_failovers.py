"""Connection strings with several hosts, and servers that report nothing about their sessions.

Most of these tests wait for a timeout, so they run all drivers at the same time.
"""

import time
from contextlib import closing
from urllib.parse import urlsplit

import psycopg
import pytest
from sqlalchemy import NullPool, event

from tests.support.driver_fixtures import LIVE, LOCKS, OFFLINE, OTHERS, WAITING, role, settings, shop
from tests.support.drivers import DRIVERS, each_driver, inserting, replicas
from tests.support.postgres import PASSWORD, SilentHost, free_port
from trio_extreme import CheckpointError, PostgresCheckpoints
from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["role", "settings", "shop"]

pytestmark = pytest.mark.postgres
OWN = DRIVERS["own-blocking"]
WRITABLE = "&target_session_attrs=read-write"
REJECT_AS_STANDBY = """
    CREATE FUNCTION reject() RETURNS trigger AS 'BEGIN RAISE read_only_sql_transaction; END' LANGUAGE plpgsql;
    CREATE TRIGGER reject BEFORE INSERT ON seen EXECUTE FUNCTION reject()
"""


def address_of(*ports, login=f"tester:{PASSWORD}", more=WRITABLE):
    hosts = ",".join(["127.0.0.1"] * len(ports))
    return f"postgresql://{login}@/postgres?host={hosts}&port={','.join(map(str, ports))}{more}"


def sleeping(driver, seconds):
    async def handle(event, db):
        await driver.execute(db, f"SELECT pg_sleep({seconds})")
        await inserting(driver)(event, db)

    return handle


@pytest.fixture
def start(settings, shop, dsn):
    with replicas(OWN, settings, dsn) as start_replica:
        yield start_replica


# --- a silent host


@pytest.mark.parametrize("partitions", [None, 2])
def test_only_the_first_login_waits_for_a_silent_first_host(start, shop, postgres, silent_host, partitions, *, caplog):
    silent = {name: silent_host() for name in DRIVERS}
    started = []
    for name, driver in DRIVERS.items():
        store = driver.store(address_of(silent[name].port, postgres.port), timeout=2)
        # The statement outlasts a heartbeat and a whole check of the server.
        started.append(start(sleeping(driver, 3.3), driver=driver, store=store, name=name, partitions=partitions))
    shop.append(1)
    for replica in started:
        replica.until(lambda replica=replica: replica.status.handled or caplog.text)
    assert caplog.text == ""
    assert {name: host.count_logins() for name, host in silent.items()} == dict.fromkeys(DRIVERS, 1)


def test_the_check_of_a_server_that_refuses_logins_tries_no_other_host(start, shop, role, postgres, silent_host):
    shop.query("ALTER ROLE clerk CONNECTION LIMIT 1")
    silent = silent_host()
    address = address_of(postgres.port, silent.port, login=urlsplit(role).netloc.partition("@")[0])
    replica = start(sleeping(OWN, 1.5), store=PostgresCheckpoints(address, timeout=2))
    shop.append(1)
    replica.until_at(0)
    assert silent.count_logins() == 0


@pytest.mark.parametrize("form", ["hostaddr", "same name", "variables", "function", "random"])
def test_each_form_of_a_list_is_reordered(start, shop, postgres, monkeypatch, form):
    def note_attempt(*args, **parameters):
        attempts.append(parameters)
        return connect(*args, **parameters)

    port = postgres.port
    login = f"user=tester password={PASSWORD} dbname=postgres"
    # The server listens only at 127.0.0.1, so 127.0.0.2 refuses.
    address = {
        "hostaddr": f"hostaddr=127.0.0.2,127.0.0.1 port={port} {login}",
        "same name": f"host=db,db hostaddr=127.0.0.2,127.0.0.1 port={port} {login}",
        "variables": f"port={port} {login}",
        "function": lambda: f"host=/missing,127.0.0.1 port=,{port} {login}",
        "random": f"host=127.0.0.2,127.0.0.1 port={port} load_balance_hosts=random {login}",
    }[form]
    if form == "variables":
        monkeypatch.setenv("PGHOST", "127.0.0.2,127.0.0.1")
    attempts = []
    connect = psycopg.connect
    monkeypatch.setattr(psycopg, "connect", note_attempt)
    shop.append(1)
    start(store=PostgresCheckpoints(address), partitions=2).until_at(0)
    # Only the store passes the address as keywords. Its last login is that of the pool.
    last = [parameters for parameters in attempts if "fallback_application_name" in parameters][-1]
    assert last.get("hostaddr", last.get("host")).startswith("127.0.0.1,")
    assert last.get("load_balance_hosts") != "random"


@each_driver(["psycopg2"])
def test_the_engines_own_logins_and_hooks_are_unchanged(driver, start, postgres):
    def add_password(_dialect, _record, _args, parameters):
        parameters["password"] = PASSWORD

    port = free_port()
    address = address_of(port, postgres.port, login="tester", more="&connect_timeout=2")
    engine = driver.engine(address, poolclass=NullPool)
    store = SqlAlchemyCheckpoints(engine)
    event.listen(engine, "do_connect", add_password)
    start(driver=driver, store=store).until_in(LIVE)
    with closing(SilentHost(port)) as silent:
        engine.connect().close()
        assert silent.count_logins() == 1


@each_driver(["asyncpg"])
def test_asyncpg_reports_a_wrong_password_without_trying_the_next_host(driver, start, postgres):
    store = driver.store(address_of(postgres.port, free_port(), login="tester:wrong"))
    error = start(driver=driver, store=store).until_failed()
    assert type(error) is CheckpointError
    assert "refuses the connection" in str(error)


@each_driver(["asyncpg"])
def test_asyncpg_passes_a_standby_on_its_way_to_the_primary(driver, start, postgres):
    def connect(**parameters):
        # The first host stands for a standby: its sessions are read-only.
        is_first = parameters["host"] == "localhost"
        return real(**parameters, server_settings={"default_transaction_read_only": "on" if is_first else "off"})

    address = address_of(postgres.port, postgres.port).replace("127.0.0.1", "localhost", 1)
    engine = driver.engine(address, poolclass=NullPool)
    real = engine.dialect.connect
    engine.dialect.connect = connect
    start(driver=driver, store=SqlAlchemyCheckpoints(engine)).until_in(LIVE)


def test_lists_of_different_lengths_are_reported_by_the_driver(start, postgres):
    address = address_of(postgres.port, postgres.port).replace("host=", "host=127.0.0.1,")
    replica = start(store=PostgresCheckpoints(address))
    replica.until(lambda: "could not match 2 port numbers to 3 hosts" in str(replica.status.last_error))


# --- the answers of several hosts


def test_the_error_has_the_answer_of_each_host(start, shop, role, postgres):
    shop.query("ALTER ROLE clerk CONNECTION LIMIT 0")
    closed = free_port()
    login = urlsplit(role).netloc.partition("@")[0]
    started = []
    for name, driver in DRIVERS.items():
        # These two try no further host after a rejection.
        ports = [closed, postgres.port] if name in ("asyncpg", "psycopg2") else [postgres.port, closed]
        started.append(start(driver=driver, store=driver.store(address_of(*ports, login=login)), name=name))
    for replica in started:
        replica.until(lambda replica=replica: replica.status.last_error)
        answers = str(replica.status.last_error).partition("cannot be reached: ")[2].split("; ")
        (rejection,) = [answer for answer in answers if str(postgres.port) in answer]
        (refusal,) = [answer for answer in answers if str(closed) in answer]
        assert len(answers) == 2
        assert "too many connections" in rejection
        assert "too many connections" not in refusal
        assert "\n" not in rejection + refusal


@pytest.mark.parametrize("empty", ["user", "dbname"])
@pytest.mark.parametrize(
    ("hosts", "kind"), [("up", CheckpointError), ("up down", DatabaseUnavailable), ("down up", CheckpointError)]
)
async def test_no_answer_shows_a_misplaced_password(dsn, postgres, empty, hosts, kind):
    ports = [str(postgres.port if host == "up" else free_port()) for host in hosts.split()]
    address = f"host={','.join(['127.0.0.1'] * len(ports))} port={','.join(ports)} user=tester password={PASSWORD}"
    with pytest.raises(CheckpointError) as caught:
        await PostgresCheckpoints(f"{address} dbname=postgres {empty}= password=made-up-word").load("people")
    text = str(caught.value)
    assert "made-up-word" not in text
    assert ('"password=***' in text) == (str(postgres.port) in ports)
    assert all(f"port {port} failed" in text for port in ports)
    # The last host decides whether a listener waits.
    assert isinstance(caught.value, DatabaseUnavailable) == (kind is DatabaseUnavailable)


# --- promotions


def test_every_driver_waits_for_a_promotion(start, shop, postgres):
    postgres.copy_to_replica()
    postgres.fail_over()
    try:
        address = address_of(postgres.port, postgres.port)
        started = [start(driver=driver, store=driver.store(address), name=name) for name, driver in DRIVERS.items()]
        for replica in started:
            replica.until_in(OFFLINE)
    finally:
        shop.query("SELECT pg_promote()")
    shop.append(1)
    for replica in started:
        replica.until_at(0)
    assert shop.rows() == [0] * len(DRIVERS)


@pytest.mark.parametrize("fault", ["read-only", "lost"])
def test_the_order_of_the_connection_string_applies_again_after_a_failover(start, shop, postgres, fault):
    port = free_port()
    replica = start(store=PostgresCheckpoints(address_of(port, postgres.port, more="")))
    replica.until_in(LIVE)
    with closing(SilentHost(port)) as first:
        shop.query(REJECT_AS_STANDBY if fault == "read-only" else f"SELECT pg_terminate_backend(pid, 10000) {OTHERS}")
        shop.append(1)
        replica.until(first.count_logins)


# --- track_activities


def test_without_track_activities_a_standby_terminates_nothing_and_warns_once(start, shop, dsn, caplog):
    address = f"{dsn}?options=-ctrack_activities%3Doff"
    start(store=PostgresCheckpoints(address, timeout=2), standby=True).until_in(LIVE)
    holders = shop.query(LOCKS)
    for name in ("own-blocking", "asyncpg"):
        driver = DRIVERS[name]
        start(driver=driver, store=driver.store(dsn, timeout=1), standby=True).until_in(WAITING)
    # Long enough for several attempts of each standby after its timeout.
    time.sleep(4.5)
    assert shop.query(LOCKS) == holders
    assert caplog.text.count("has track_activities = off") == 2
