"""The search for several poolers ends with its caller, and the next caller continues it."""

import asyncio
import threading
from contextlib import suppress
from itertools import chain, cycle

import pytest
import trio

from tests.support.bridge_apis import AIO, PATIENCE, wait_until
from tests.support.database_setups import Balancer, pgbouncer, port_of
from tests.support.driver_fixtures import settings, shop, start
from tests.support.drivers import DRIVERS, each_driver, handlers_of, inserting
from tests.support.pool_sessions import REFUSAL
from tests.support.postgres import query
from tests.support.postgres_relay import relaying
from tests.support.read_models import until
from trio_extreme import CheckpointError, Listener, PostgresCheckpoints, blocking, open_connection
from trio_extreme.embedded import open_node

__all__ = ["pgbouncer", "settings", "shop", "start"]

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

BEFORE_SEARCH = 2
"""The logins of the first call: its own, and one that tests its pooler."""
SEARCH = 8
STORES = ["own-aio", "own-blocking", "asyncpg", "async-psycopg", "psycopg2", "django"]


class SlowBalancer(Balancer):
    """Holds up the third login of the search until `release` is set."""

    def __init__(self, ports):
        super().__init__(ports)
        self.has_held = threading.Event()
        self.release = threading.Event()
        self.has_run_out = False
        self.open = set()

    @property
    def address(self):
        # Without TLS, libpq makes one connection for each login.
        return f"{self.dsn}?sslmode=disable"

    def carry(self, client, server):
        self.open.add(client)
        try:
            if self.logins == BEFORE_SEARCH + 2 and not self.has_held.is_set():
                self.has_held.set()
                self.has_run_out = not self.release.wait(PATIENCE / 2)
            super().carry(client, server)
        finally:
            self.open.remove(client)


def store_behind(driver, balancer):
    # asyncpg has no `sslmode`, and goes on without TLS on the same connection.
    return driver.store(balancer.dsn if driver is DRIVERS["asyncpg"] else balancer.address)


def listener_of(driver, conn, store):
    return driver.face.module.Listener(conn, "people", handlers_of(driver, inserting(driver)), checkpoints=store)


async def give_up_during_search(face, listener, balancer):
    """Call `reached`, and cancel it as a timeout would, while a login of the search is under way."""
    if face is AIO:
        call = asyncio.create_task(listener.reached(0))
        assert await asyncio.to_thread(balancer.has_held.wait, PATIENCE)
        call.cancel()
        with suppress(asyncio.CancelledError):
            await call
        assert call.cancelled()
        return
    with blocking.CancelScope() as scope:
        canceller = threading.Thread(target=lambda: balancer.has_held.wait(PATIENCE) and scope.cancel())
        canceller.start()
        listener.reached(0)
    canceller.join()
    assert scope.cancelled_caught


async def until_true(face, condition):
    async with face.fail_after(PATIENCE):
        while not condition():
            await face.sleep(0.02)


@each_driver(STORES)
def test_a_timeout_of_reached_does_not_restart_the_search(*, settings, shop, dsn, start, driver, pgbouncer, caplog):
    async def serve_requests():
        async with face.block(face.module.open_connection(settings)) as conn:
            watching = listener_of(driver, conn, store_behind(driver, balancer))
            await give_up_during_search(face, watching, balancer)
            balancer.release.set()
            await until_true(face, lambda: not balancer.open)
            assert balancer.logins == BEFORE_SEARCH + 3
            for calls in (1, 2):
                await face.do(watching.reached(0))
                assert balancer.logins == BEFORE_SEARCH + SEARCH + calls

    face = driver.face
    shop.append(1)
    start().until_at(0)
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        face.run(serve_requests())
        wait_until(lambda: not balancer.open)
    assert not caplog.messages


@each_driver(STORES)
def test_a_listener_finds_the_shared_sessions_that_an_interrupted_search_misses(settings, shop, dsn, driver, pgbouncer):
    async def serve_requests():
        async with face.block(face.module.open_connection(settings)) as conn:
            watching = listener_of(driver, conn, store_behind(driver, balancer))
            await give_up_during_search(face, watching, balancer)
            balancer.release.set()
            await until_true(face, lambda: not balancer.open)
            balancer.ports = only_the_last_login_meets_the_first(SEARCH - 3 + SEARCH)
            with pytest.raises(CheckpointError, match=REFUSAL):
                await face.do(watching.run())
            assert balancer.logins == 2 * BEFORE_SEARCH + 2 * SEARCH

    def only_the_last_login_meets_the_first(logins=SEARCH):
        return chain([port_of(first)], [port_of(second)] * logins, cycle([port_of(first)]))

    face = driver.face
    first = pgbouncer("transaction")
    second = pgbouncer("transaction")
    with relaying(dsn, SlowBalancer(only_the_last_login_meets_the_first())) as balancer:
        face.run(serve_requests())
    assert query(dsn, "SELECT FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock'") == []


@each_driver(STORES)
def test_closing_the_connection_ends_a_search(settings, shop, dsn, driver, pgbouncer):
    async def serve_one_request():
        async with face.block(face.module.open_connection(settings)) as conn:
            await give_up_during_search(face, listener_of(driver, conn, store_behind(driver, balancer)), balancer)
        # Only the login that hangs is left, and it is closed when it ends.
        await until_true(face, lambda: len(balancer.open) == 1)
        balancer.release.set()
        await until_true(face, lambda: not balancer.open)
        await until_true(face, lambda: face is not AIO or len(asyncio.all_tasks()) == 1)

    face = driver.face
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        face.run(serve_one_request())
    assert not balancer.has_run_out
    assert balancer.logins == BEFORE_SEARCH + 3


async def give_up_on_trio(store, balancer):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.load, "people")
        await until(balancer.has_held.is_set)
        nursery.cancel_scope.cancel()


async def test_a_listener_that_is_cancelled_while_it_starts_leaves_no_task_and_no_login(dsn, pgbouncer):
    async def ignore(event, db):
        pass

    system_tasks = trio.lowlevel.current_root_task().child_nurseries[0].child_tasks
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        async with open_node() as node, open_connection(node.settings) as conn:
            async with trio.open_nursery() as nursery:
                store = PostgresCheckpoints(balancer.address)
                nursery.start_soon(Listener(conn, "people", ignore, checkpoints=store).run)
                await until(balancer.has_held.is_set)
                nursery.cancel_scope.cancel()
            assert trio.lowlevel.current_root_task().child_nurseries[0].child_tasks == system_tasks
            balancer.release.set()
            await until(lambda: not balancer.open)
        assert balancer.logins == BEFORE_SEARCH + 3


async def test_a_caller_that_waits_for_a_search_takes_it_over(dsn, pgbouncer, monkeypatch):
    monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.heartbeat._PROBE_TIME", PATIENCE)
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        store = PostgresCheckpoints(balancer.address)
        async with trio.open_nursery() as second, trio.open_nursery() as first:
            first.start_soon(store.load, "people")
            await until(balancer.has_held.is_set)
            second.start_soon(store.load, "people")
            await until(lambda: balancer.logins == BEFORE_SEARCH + 3)
            first.cancel_scope.cancel()
        balancer.release.set()
        await until(lambda: not balancer.open)
        assert balancer.logins == BEFORE_SEARCH + 1 + SEARCH


def test_the_end_of_trio_run_ends_a_search(dsn, pgbouncer):
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        trio.run(give_up_on_trio, PostgresCheckpoints(balancer.address), balancer)
        wait_until(lambda: len(balancer.open) == 1)
        balancer.release.set()
        wait_until(lambda: not balancer.open)
    assert balancer.logins == BEFORE_SEARCH + 3


async def test_a_listener_tests_its_pool_although_an_earlier_test_has_passed(dsn, pgbouncer):
    with relaying(dsn, Balancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        store = PostgresCheckpoints(balancer.dsn)
        await store.load("people")
        balancer.ports = cycle([port_of(pgbouncer("transaction"))])
        with pytest.raises(CheckpointError, match=REFUSAL):
            async with store.hold("people"):
                pass


async def test_the_search_does_not_fetch_the_password_for_each_login(pgbouncer):
    async def get_dsn():
        calls.append(address)
        await trio.lowlevel.checkpoint()
        return address

    calls = []
    address = pgbouncer("session")
    await PostgresCheckpoints(get_dsn).load("people")
    assert len(calls) == BEFORE_SEARCH
