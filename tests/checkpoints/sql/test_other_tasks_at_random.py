"""Handlers use `db` from several tasks or threads, and fail or return while those are at any stage.

Only the last attempt at an event may leave rows. They are in one transaction, and every statement of that attempt that
has not raised has its row.
"""

# ruff: noqa: S608 - all SQL is the test's own

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from random import Random
from typing import NamedTuple

import pytest

from tests.support.bridge_apis import AIO
from tests.support.own_stores import in_shops, shop
from trio_extreme import ALL, DeadLetter, Filter, NewEvent, Retry, blocking

__all__ = ["shop"]

SETUP = "CREATE TABLE IF NOT EXISTS attempts (event int, attempt int, slot int, tx text)"
DELAYS = [0, 0, 0, 1e-5, 1e-4, 3e-4, 1e-3]
METHODS = ["execute", "fetchall", "run", "defer", "defer"]
EVENTS = 40


class Statement(NamedTuple):
    row: tuple
    delay: float
    method: str


class Workload:
    """Random handlers, and a record of what they were told."""

    def __init__(self, seed, pool, *, is_postgres):
        self.last_attempts = {}
        self.succeeded = set()
        self.leftovers = []
        self._seed = seed
        self._pool = pool
        self._transaction = "txid_current()" if is_postgres else "(SELECT checkpoint FROM trio_extreme_checkpoints)"

    def _plan(self, event):
        """Return the dice, the handler's own statement or None, those of its helpers, and whether it fails."""
        number = event.json()
        attempt = self.last_attempts.get(number, 0) + 1
        self.last_attempts[number] = attempt
        dice = Random(f"{self._seed} {number} {attempt}")
        own, *others = [
            Statement((number, attempt, slot), dice.choice(DELAYS), dice.choice(METHODS))
            for slot in range(dice.randint(2, 4))
        ]
        return dice, own if dice.random() < 0.3 else None, others, attempt == 1 and dice.random() < 0.4

    def _send(self, db, statement):
        sql = f"INSERT INTO attempts VALUES ({', '.join(map(str, statement.row))}, {self._transaction}) RETURNING 1"
        if statement.method == "run":
            return db.run(lambda connection: connection.execute(sql).fetchall())
        return getattr(db, statement.method)(sql)

    def _in_thread(self, db, statement):
        if statement.delay:
            # So that the statement meets the end of its handler at a random stage.
            time.sleep(statement.delay)
        self._send(db, statement)
        self.succeeded.add(statement.row)

    async def _in_task(self, db, statement):
        if statement.method == "defer" and statement.delay:
            await asyncio.to_thread(self._in_thread, db, statement)
            return
        if statement.delay:
            await asyncio.sleep(statement.delay if statement.delay > 3e-4 else 0)
        result = self._send(db, statement)
        if statement.method != "defer":
            await result
        self.succeeded.add(statement.row)

    async def handle_with_tasks(self, event, db):
        async def work():
            if own is not None:
                await self._in_task(db, own)
            time.sleep(dice.choice(DELAYS))  # noqa: ASYNC251 - Trio's thread goes on while the loop does not
            if fails:
                raise KeyError

        dice, own, others, fails = self._plan(event)
        tasks = [asyncio.create_task(self._in_task(db, statement)) for statement in others]
        self.leftovers += tasks
        match dice.randrange(5):
            case 0:
                await asyncio.gather(*tasks, work())
            case 1:
                await asyncio.sleep(0)
                await work()
            case 2:
                working = asyncio.create_task(work())
                await asyncio.wait([working, *tasks], return_when=asyncio.FIRST_EXCEPTION)
                await working
            case 3:
                await asyncio.wait(tasks[:1], timeout=1e-4)
                await work()
            case 4:
                self.leftovers += [
                    asyncio.create_task(asyncio.wait_for(tasks[0], 1e-4 if fails else 30)),
                    asyncio.create_task(work()),
                ]
                await asyncio.gather(*self.leftovers[-2:])

    async def handle_with_threads(self, event, db):
        dice, own, others, fails = self._plan(event)
        futures = [self._pool.submit(self._in_thread, db, statement) for statement in others]
        self.leftovers += futures
        if own is not None:
            self._in_thread(db, own)
        wait(futures, dice.choice(DELAYS))
        if fails:
            raise KeyError


@pytest.fixture
def pool():
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(12) as executor:
            yield executor
    finally:
        sys.setswitchinterval(interval)


async def check(shop, pool, seed, **options):
    face = shop.face
    workload = Workload(seed, pool, is_postgres=shop.is_postgres)
    with blocking.open_connection(shop.settings) as conn:
        *_, written = [conn.append(f"order-{number}", NewEvent.json("Sold", number)) for number in range(EVENTS)]
    handlers = shop.handlers(workload.handle_with_tasks if face is AIO else workload.handle_with_threads)
    options |= {"store": shop.store(setup=SETUP), "stream": ALL, "filter": Filter.by_stream("order-")}
    async with shop.running(handlers, **options) as listener:
        await face.do(listener.reached(written))
        while isinstance(options["on_error"], DeadLetter) and await face.do(listener.dead_letters()):
            await face.sleep(0.05)
    if face is AIO:
        await asyncio.gather(*workload.leftovers, return_exceptions=True)
    else:
        wait(workload.leftovers)

    last = workload.last_attempts
    rows = shop.model.query("SELECT * FROM attempts")
    assert len(last) == EVENTS
    assert [row for row in rows if row[1] != last[row[0]]] == []
    assert {row for row in workload.succeeded if row[1] == last[row[0]]} <= {row[:3] for row in rows}
    assert len({(event, tx) for event, _, _, tx in rows}) == len({event for event, *_ in rows})


policies = pytest.mark.parametrize("on_error", [Retry(9, backoff=0), DeadLetter()], ids=["Retry", "DeadLetter"])
seeds = pytest.mark.parametrize("seed", range(1, 5))


@pytest.mark.slow
@in_shops(["aio", "blocking"])
async def test_one_seed(shop, pool):
    await check(shop, pool, 0, on_error=Retry(9, backoff=0))


@pytest.mark.long
@in_shops(["aio", "blocking"])
@seeds
@policies
@pytest.mark.parametrize("batch", [None, 4])
async def test_without_partitions(shop, pool, seed, on_error, batch):
    await check(shop, pool, seed, on_error=on_error, batch=batch)


@pytest.mark.long
@in_shops(["aio", "blocking"], ["postgres"])
@seeds
@policies
@pytest.mark.parametrize("batch", [None, 4])
async def test_with_partitions(shop, pool, seed, on_error, batch):
    await check(shop, pool, seed, on_error=on_error, batch=batch, partitions=3)
