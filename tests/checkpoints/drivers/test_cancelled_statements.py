"""A failed task of a `TaskGroup` is the event's fault. With SQLAlchemy, any other cancelled statement is retried."""

import asyncio
from contextlib import suppress

import pytest

from tests.support.bridge_apis import AIO, until
from tests.support.driver_fixtures import OTHERS, PARK, Shop, settings, shop, start
from tests.support.drivers import Alchemy, each_driver, inserting, replicas
from tests.support.read_models import SETUP, SqliteModel
from trio_extreme import blocking

__all__ = ["settings", "shop", "start"]

SLEEP = "SELECT pg_sleep(1000)"
each_async_driver = each_driver(["own-aio", "asyncpg", "async-psycopg"])


async def until_it_sleeps(shop):
    await until(AIO, lambda: shop.query(f"SELECT {OTHERS} AND wait_event = 'PgSleep'"))


async def fail_in_a_task_group(driver, shop, db):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(driver.execute(db, SLEEP))
        await until_it_sleeps(shop)
        raise KeyError


async def time_out(driver, shop, db):
    async with asyncio.timeout(None) as limit:
        watching = asyncio.create_task(until_it_sleeps(shop))
        watching.add_done_callback(lambda _: limit.reschedule(0))
        await driver.execute(db, SLEEP)


@pytest.mark.postgres
@each_async_driver
def test_on_error_applies_after_a_task_group_has_cancelled_a_statement(driver, start, shop):
    async def handle(event, db):
        await inserting(driver)(event, db)
        if event.number == 1:
            await fail_in_a_task_group(driver, shop, db)

    shop.append(3)
    start(handle, on_error=PARK).until_at(2)
    assert (shop.rows(), shop.parked()) == ([0, 2], [1])


async def swallow_timeout(driver, shop, db):
    with suppress(TimeoutError):
        await time_out(driver, shop, db)


async def go_on_after_timeout(driver, shop, db):
    await swallow_timeout(driver, shop, db)
    await driver.execute(db, "INSERT INTO seen VALUES (-1)")


async def time_out_in_a_task_group(driver, shop, db):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(time_out(driver, shop, db))


@pytest.mark.postgres
@each_driver(["asyncpg", "async-psycopg"])
@pytest.mark.parametrize("fail", [time_out, swallow_timeout, go_on_after_timeout, time_out_in_a_task_group])
def test_an_event_whose_statement_has_timed_out_is_handled_again(driver, start, shop, fail):
    async def handle(event, db):
        await inserting(driver)(event, db)
        if failures:
            await failures.pop()(driver, shop, db)

    failures = [fail]
    shop.append(2)
    start(handle, on_error=PARK).until_at(1)
    assert (shop.rows(), shop.parked()) == ([0, 1], [])


@pytest.mark.postgres
@each_driver(["own-aio"])
def test_a_handler_that_returns_after_a_cancelled_statement_commits_nothing(driver, start, shop):
    async def handle(event, db):
        await inserting(driver)(event, db)
        with suppress(TimeoutError):
            await time_out(driver, shop, db)

    shop.append(1)
    assert "after a statement had failed or was cancelled" in str(start(handle).until_failed())
    assert shop.rows() == []


@pytest.mark.slow
def test_on_error_applies_after_a_cancelled_statement_of_aiosqlite(settings, path):
    async def handle(event, db):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(inserting(driver)(event, db))
            await asyncio.sleep(0)
            if event.number == 1:
                raise KeyError

    driver = Alchemy(AIO, "aiosqlite")
    model = SqliteModel(path)
    model.query(SETUP)
    with blocking.open_connection(settings) as conn, replicas(driver, settings, f"sqlite:///{path}") as start:
        shop = Shop(conn, None)
        shop.append(3)
        start(handle, on_error=PARK).until_at(2)
        assert (model.rows(), shop.parked()) == ([0, 2], [1])
