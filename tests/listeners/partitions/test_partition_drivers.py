"""Partitions with each store and driver, through the bridge."""

import threading

import pytest

from tests.listeners.partitions.partitioned import owned
from tests.support.bridge_apis import BLOCKING, until, write
from tests.support.driver_fixtures import settings
from tests.support.drivers import DRIVERS, Alchemy, each_driver, inserting, replicas
from tests.support.postgres import query
from trio_extreme import InvalidArgument, blocking

__all__ = ["settings"]

SEEN = "SELECT number FROM seen ORDER BY number"


def key(event):
    return event.number


@pytest.mark.postgres
@each_driver()
def test_partitions_run_side_by_side_and_count_once(driver, settings, dsn):
    async def handle(event, db):
        await insert(event, db)
        if not has_met.is_set():
            waiting.append(event.number)
            await until(face, lambda: len(waiting) >= 3)
            has_met.set()

    async def patch(event, db):
        await driver.execute(db, f"UPDATE seen SET number = number + 100 WHERE number = {event.number}")  # noqa: S608

    async def clear(db):
        await driver.execute(db, "DELETE FROM seen")

    face, insert, waiting, has_met = driver.face, inserting(driver), [], threading.Event()
    query(dsn, "CREATE TABLE seen (number INTEGER)")
    write(settings, 20)
    with replicas(driver, settings, dsn) as start:
        first = start(handle, partitions=3, key=key, batch=4)
        first.until_at(19)
        second = start(partitions=3, key=key)
        first.until(lambda: sorted(len(owned(each)) for each in (first, second)) == [1, 2])
        write(settings, 20)
        second.call("reached", 39)
        assert query(dsn, SEEN) == [(number,) for number in range(40)]
        assert second.call("patch", face.function(patch)) == 39
        assert query(dsn, SEEN) == [(number,) for number in range(100, 140)]
        first.call("rebuild", face.function(clear))
        first.call("reached", 39)
        assert query(dsn, SEEN) == [(number,) for number in range(40)]
    assert (first.error, second.error) == (None, None)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SqlAlchemyCheckpoints", "DjangoCheckpoints"])
def test_a_store_on_another_database_is_refused_by_name(settings, path, name):
    driver = Alchemy(BLOCKING, "pysqlite") if name.startswith("Sql") else DRIVERS["django"]
    conn, store = blocking.open_connection(settings), driver.store(f"sqlite:///{path}")
    with pytest.raises(InvalidArgument, match=f"needs the locks of PostgreSQL, and this {name} has none"):
        blocking.Listener(conn, "people", lambda event, db: None, checkpoints=store, partitions=2)
