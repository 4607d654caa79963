"""A handler's other connections are managed as between two requests."""

import subprocess
import sys
import threading
from contextlib import nullcontext, suppress

import pytest

from tests.support.bridge_apis import wait_until
from tests.support.driver_fixtures import LOCKS, OTHERS, PARK, settings, shop, start
from tests.support.drivers import each_driver, inserting
from tests.support.read_models import ROOT
from trio_extreme import STOP, CheckpointError, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = [pytest.mark.postgres, each_driver(["django"])]


def select(alias, sql="SELECT pg_backend_pid()"):
    from django.db import connections  # noqa: PLC0415 - only its tests should load it

    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


@pytest.mark.parametrize(
    "options", [{}, {"CONN_MAX_AGE": None}, {"CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True}], ids=str
)
def test_a_second_alias_recovers_after_a_restart(driver, start, shop, dsn, postgres, *, options):
    from django.db import connections  # noqa: PLC0415 - as above

    async def handle(event, db):
        select(second)
        await inserting(driver)(event, db)
        if event.number == 20:
            connections[second].close()

    second = driver.alias(dsn, **options)
    shop.append(1)
    replica = start(handle, on_error=PARK)
    replica.until_at(0)
    postgres.stop()
    postgres.start()
    shop.append(20)
    replica.until_at(20)
    assert (shop.rows(), shop.parked()) == (list(range(21)), [])


@pytest.mark.parametrize("partitions", [None, 3])
def test_no_other_connection_stays_open_by_default(driver, start, shop, dsn, partitions):
    async def handle(event, db):
        select(second)
        db.on_commit(lambda: rows.append(select(db.alias, f"SELECT count(*) FROM seen WHERE number = {event.number}")))  # noqa: S608
        await inserting(driver)(event, db)

    second, rows = driver.alias(dsn), []
    shop.append(6)
    replica = start(handle, partitions=partitions)
    replica.until_at(5)
    replica.stop()
    wait_until(lambda: not shop.query(f"SELECT {OTHERS}"))
    assert rows == [1] * 6


@pytest.mark.parametrize("way", ["close_old_connections", "close_all", "request_finished"])
def test_a_handler_may_close_connections_itself(driver, start, shop, way, caplog):
    from django import db as django_db  # noqa: PLC0415 - as above
    from django.core import signals  # noqa: PLC0415 - as above

    close = {
        "close_old_connections": django_db.close_old_connections,
        "close_all": django_db.connections.close_all,
        "request_finished": lambda: signals.request_finished.send(None),
    }[way]

    async def handle(event, db):
        close()
        await inserting(driver)(event, db)
        db.on_commit(close)
        close()
        locks.update(shop.query(LOCKS))

    locks = set()
    shop.append(3)
    start(handle).until_at(2)
    assert (shop.rows(), len(locks), caplog.text) == ([0, 1, 2], 1, "")


def test_a_connection_that_is_too_old_is_closed_before_the_first_transaction(driver, settings, shop, dsn):
    def handle(event, db):
        pids.append(select(second))
        return STOP

    second = driver.alias(dsn, CONN_MAX_AGE=0)
    pids = [select(second)]
    shop.append(1)
    with blocking.open_connection(settings) as conn:
        blocking.Listener(conn, "people", handle, checkpoints=driver.store(dsn)).run()
    before_the_run, in_the_handler = pids
    assert in_the_handler != before_the_run


def test_a_transaction_that_the_caller_has_open_is_left_alone(driver, settings, shop, dsn):
    from django.db import connections, transaction  # noqa: PLC0415 - as above

    def handle(event, db):
        pids.append(select(second))
        return STOP if event.number else None

    store, second, pids = DjangoCheckpoints(driver.alias(dsn)), driver.alias(dsn), []
    shop.append(2)
    with blocking.open_connection(settings) as conn, transaction.atomic(second):
        blocking.Listener(conn, "people", handle, checkpoints=store).run()
        assert pids == [select(second)] * 2
    connections[second].close()


def test_a_robust_function_only_logs_and_another_ends_those_of_its_own_event(driver, start, shop):
    def fail():
        raise OSError

    async def handle(event, db):
        db.on_commit(fail, robust=event.number != 2)
        db.on_commit(lambda: sent.append(event.number))

    sent = []
    shop.append(5)
    replica = start(handle, batch=9)
    assert isinstance(replica.until_failed().__cause__, OSError)
    assert sent == [number for number in range(replica.status.place + 1) if number != 2]


@pytest.mark.parametrize("robust", [False, True])
def test_a_plain_handler_of_a_batch_counts_as_one_event_for_its_functions(driver, settings, shop, dsn, robust):
    def fail():
        raise KeyError

    def handle(events, db):
        if sent:
            return STOP
        db.on_commit(lambda: sent.append("before"))
        db.on_commit(fail, robust=robust)
        db.on_commit(lambda: sent.append("after"))
        return None

    sent = []
    shop.append(3)
    with blocking.open_connection(settings) as conn, nullcontext() if robust else pytest.raises(CheckpointError):
        blocking.Listener(conn, "people", handle, checkpoints=driver.store(dsn), batch=2).run()
    assert sent == (["before", "after"] if robust else ["before"])


def test_closing_the_listeners_connection_keeps_its_session(driver, start, shop):
    async def handle(event, db):
        pids.append(select(db.alias))
        db.close()

    pids = []
    shop.append(2)
    start(handle).until_at(1)
    assert pids == [pids[0]] * 2


@pytest.mark.parametrize("partitions", [None, 2])
def test_with_conn_max_age_a_second_alias_logs_in_once(driver, start, shop, dsn, partitions):
    async def handle(event, db):
        pids.append(select(second))
        with suppress(Exception):
            select(second, "SELECT nothing")

    second, pids = driver.alias(dsn, CONN_MAX_AGE=60), []
    shop.append(200)
    start(handle, partitions=partitions, key=partitions and (lambda event: event.number)).until_at(199)
    assert len(set(pids)) <= (partitions or 1)


@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("sql", ["SET search_path = tenant", "SELECT set_config('search_path', 'tenant', false)"])
def test_the_next_event_does_not_inherit_the_session_of_a_second_alias(driver, start, shop, dsn, *, sql, partitions):
    from django.db import connections  # noqa: PLC0415 - as above

    def own_wrapper(execute, *args):
        return execute(*args)

    async def handle(event, db):
        with connections[second].execute_wrapper(own_wrapper):
            paths.add(select(second, "SELECT current_setting FROM path"))
        assert own_wrapper not in connections[second].execute_wrappers
        with connections[second].cursor() as cursor:
            cursor.execute(sql)

    shop.query("CREATE VIEW path AS SELECT current_setting('search_path')")
    second, paths = driver.alias(dsn), set()
    shop.append(4)
    start(handle, partitions=partitions).until_at(3)
    assert paths == {'"$user", public'}


@pytest.mark.parametrize("partitions", [None, 2])
def test_each_event_can_choose_the_database_of_a_second_alias(driver, start, shop, dsn, partitions):
    from django.db import connections  # noqa: PLC0415 - as above

    async def handle(event, db):
        # Threads share these settings, so the handlers take turns.
        with lock:
            connections[second].settings_dict["NAME"] = tenants[event.number % 2]
            found[event.number] = select(second, "SELECT current_database()")

    tenants = ["postgres", "template1"]
    lock = threading.Lock()
    second = driver.alias(dsn)
    found = {}
    shop.append(10)
    start(handle, partitions=partitions).until_at(9)
    assert found == dict(enumerate(tenants * 5))


def test_partitions_keep_no_connection_of_a_second_alias_between_their_transactions(driver, start, shop, dsn):
    async def handle(event, db):
        pids.append(select(second))

    second = driver.alias(dsn)
    pids = []
    shop.append(24)
    start(handle, partitions=8, key=lambda event: event.number).until_at(23)
    assert len(set(pids)) == 24
    wait_until(lambda: not shop.query(f"SELECT pid FROM pg_stat_activity WHERE pid IN {tuple(pids)}"))  # noqa: S608


WITH_RECEIVER = """
import sys

from django.db import connections
from django.db.backends.signals import connection_created

from tests.support.drivers import Django
from trio_extreme import STOP, NewEvent, blocking
from trio_extreme.testing import serve_event_store


def choose_tenant(connection, **_):
    if connection.alias == second:
        connection.cursor().execute(f"SET search_path = {tenants[-1]}")


def handle(event, db):
    tenants.append(event.type)
    with connections[second].cursor() as cursor:
        cursor.execute("SELECT current_setting FROM public.path")
        print(*cursor.fetchone())
    return STOP if event.number == 2 else None


tenants = []
second = Django().alias(sys.argv[1])
connection_created.connect(choose_tenant)
with serve_event_store() as server, blocking.open_connection(server.settings) as conn:
    conn.append("people", [NewEvent(name) for name in "aba"])
    blocking.Listener(conn, "people", handle, checkpoints=Django().store(sys.argv[1])).run()
"""


def test_a_session_that_a_receiver_has_changed_is_not_reused(driver, shop, dsn):
    shop.query("CREATE VIEW path AS SELECT current_setting('search_path')")
    output = subprocess.check_output([sys.executable, "-c", WITH_RECEIVER, dsn], cwd=ROOT, text=True, timeout=60)
    assert output.split() == ["a", "b", "a"]


def test_an_idle_listener_closes_the_connection_of_a_second_alias(driver, start, shop, dsn):
    async def handle(event, db):
        pids.append(select(second))

    second, pids = driver.alias(dsn), []
    shop.append(2)
    start(handle).until_at(1)
    wait_until(lambda: not shop.query(f"SELECT pid FROM pg_stat_activity WHERE pid = {pids[-1]}"))  # noqa: S608


def test_a_broken_connection_is_closed_at_once(driver, start, shop, dsn):
    async def handle(event, db):
        select(second)
        await inserting(driver)(event, db)
        with suppress(Exception):
            select(second, "SELECT pg_terminate_backend(pg_backend_pid())")

    second = driver.alias(dsn, CONN_MAX_AGE=None)
    shop.append(10)
    (replica := start(handle)).until_at(9)
    assert (shop.rows(), replica.status.last_error) == (list(range(10)), None)


# --- the search path of `on_commit`

PATH = "SHOW search_path"


def run_in_schema(settings, alias, function):
    """Call `function` with the handler's search path, after the commit of each of three events."""

    def handle(event, db):
        if event.number == 3:
            return STOP
        path = select(alias, PATH)
        db.on_commit(lambda: function(path))
        return None

    with blocking.open_connection(settings) as conn:
        blocking.Listener(conn, "people", handle, checkpoints=DjangoCheckpoints(alias, schema="green")).run()


@pytest.mark.parametrize("own", ["closed", "open", "broken", "closed by the function"])
@pytest.mark.parametrize("fails", [False, True])
def test_on_commit_has_the_handlers_search_path_and_the_connection_gets_its_own_back(
    driver, settings, shop, dsn, *, own, fails
):
    from django.db import connections  # noqa: PLC0415 - as above

    def compare(path):
        paths.append((path, select(alias, PATH)))
        if own == "closed by the function":
            connections[alias].close()
            paths.append((path, select(alias, PATH)))
        if fails:
            select(alias, "SELECT nothing")

    alias, paths, expected = driver.alias(dsn, CONN_MAX_AGE=None), [], '"$user", public'
    if own == "open":
        expected = select(alias, "SELECT set_config('search_path', 'tenant, public', false)")
    if own == "broken":
        shop.query(f"SELECT pg_terminate_backend({select(alias)}, 10000)")
    shop.append(4)
    with pytest.raises(CheckpointError, match="ProgrammingError") if fails else nullcontext():
        run_in_schema(settings, alias, compare)
    assert set(paths) == {('green, "$user", public',) * 2}
    assert select(alias, PATH) == expected
    connections[alias].close()


def test_no_connection_is_opened_for_the_search_path(driver, settings, shop, dsn):
    from django.db import connections  # noqa: PLC0415 - as above

    alias, found = driver.alias(dsn, CONN_MAX_AGE=None), []
    shop.append(4)
    run_in_schema(settings, alias, lambda _: found.append(connections[alias].connection))
    assert [*found, connections[alias].connection] == [None] * 4


def test_a_pool_gets_its_connections_back_at_once_and_unchanged(driver, settings, shop, dsn):
    from django.db import connections  # noqa: PLC0415 - as above

    def use(path):
        free.append(connections[alias].connection is None)
        assert select(alias, PATH) == path
        if len(free) == 3:
            connections[alias].close()

    alias, free = driver.alias(dsn, OPTIONS={"pool": {"min_size": 1, "max_size": 1}}), []
    shop.append(4)
    try:
        run_in_schema(settings, alias, use)
        assert (free, select(alias, PATH)) == ([True] * 3, '"$user", public')
    finally:
        connections[alias].close()
        connections[alias].close_pool()
