"""The search for several poolers outlives a caller with a timeout, and ends with the caller's connection."""

import asyncio
import re
import threading
from contextlib import suppress
from itertools import chain, cycle

import pytest
import trio

from tests.bridge.using import AIO, PATIENCE, wait_until
from tests.checkpoints.drivers import DRIVERS, each_driver, handlers_of, inserting
from tests.checkpoints.models import until
from tests.checkpoints.pools import REFUSAL
from tests.checkpoints.shop import settings, shop, start
from tests.checkpoints.test_database_setups import Balancer, left_behind, pgbouncer, port_of
from tests.support.postgres_relay import relaying
from trio_extreme import CheckpointError, PostgresCheckpoints, blocking

__all__ = ["pgbouncer", "settings", "shop", "start"]

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

BEFORE_SEARCH = 2
"""The logins of each call: its own, and one that tests its pooler."""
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
            assert balancer.logins == BEFORE_SEARCH + SEARCH
            await face.do(watching.reached(0))
            assert balancer.logins == 2 * BEFORE_SEARCH + SEARCH

    face = driver.face
    shop.append(1)
    start().until_at(0)
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        face.run(serve_requests())
        wait_until(lambda: not balancer.open)
    assert not caplog.messages


@each_driver(STORES)
def test_a_search_whose_caller_has_left_still_finds_shared_sessions(*, settings, shop, dsn, driver, pgbouncer, caplog):
    async def serve_requests():
        async with face.block(face.module.open_connection(settings)) as conn:
            watching = listener_of(driver, conn, store_behind(driver, balancer))
            await give_up_during_search(face, watching, balancer)
            balancer.release.set()
            await until_true(face, lambda: not balancer.open)
            assert re.search(REFUSAL, caplog.text)
            balancer.ports = only_the_last_login_meets_the_first()
            with pytest.raises(CheckpointError, match=REFUSAL):
                await face.do(watching.reached(0))

    def only_the_last_login_meets_the_first():
        return chain([port_of(first)], [port_of(second)] * SEARCH, cycle([port_of(first)]))

    face = driver.face
    first = pgbouncer("transaction")
    second = pgbouncer("transaction")
    with relaying(dsn, SlowBalancer(only_the_last_login_meets_the_first())) as balancer:
        face.run(serve_requests())
    assert [left_behind(first), left_behind(second)] == [[], []]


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


async def test_a_second_caller_waits_for_the_search_of_one_that_has_left(dsn, pgbouncer):
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        store = PostgresCheckpoints(balancer.address)
        await give_up_on_trio(store, balancer)
        with trio.move_on_after(0.5) as second_call:
            await store.load("people")
        balancer.release.set()
        assert second_call.cancelled_caught
        await until(lambda: not balancer.open)
        before = balancer.logins
        assert await store.load("people") is None
        assert balancer.logins == before + BEFORE_SEARCH <= 3 * BEFORE_SEARCH + SEARCH


def test_the_end_of_trio_run_ends_a_search(dsn, pgbouncer):
    with relaying(dsn, SlowBalancer(cycle([port_of(pgbouncer("session"))]))) as balancer:
        trio.run(give_up_on_trio, PostgresCheckpoints(balancer.address), balancer)
        wait_until(lambda: len(balancer.open) == 1)
        balancer.release.set()
        wait_until(lambda: not balancer.open)
    assert balancer.logins == BEFORE_SEARCH + 3


async def test_the_search_does_not_fetch_the_password_for_each_login(pgbouncer):
    async def get_dsn():
        calls.append(address)
        await trio.lowlevel.checkpoint()
        return address

    calls = []
    address = pgbouncer("session")
    await PostgresCheckpoints(get_dsn).load("people")
    assert len(calls) == BEFORE_SEARCH
