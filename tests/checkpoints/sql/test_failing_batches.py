"""The work for one event does not grow with the size of its batch, however many events fail."""

import random
from dataclasses import dataclass
from typing import ClassVar

import pytest

from tests.support.driver_fixtures import settings, shop
from tests.support.drivers import each_driver
from tests.support.listening import listen, running
from tests.support.read_models import SqliteModel
from trio_extreme import ALL, DeadLetter, Filter, Handlers, NewAppend, NewEvent, Skip

__all__ = ["settings", "shop"]

BATCH = 500


@dataclass
class Paid:
    number: int
    is_valid: bool
    decodes: ClassVar[int] = 0

    def __post_init__(self):
        Paid.decodes += 1


def payments(failing):
    Paid.decodes = 0
    return [NewEvent.json("Paid", {"number": n, "is_valid": n not in failing}) for n in range(BATCH)]


@pytest.mark.postgres
@pytest.mark.slow
@each_driver(["own-aio", "asyncpg", "django"])
def test_an_event_is_decoded_only_a_few_times_if_half_of_a_batch_fails(settings, shop, dsn, driver):
    async def book(event, db):
        if not event.body.is_valid:
            raise KeyError
        await driver.execute(db, f"INSERT INTO seen VALUES ({event.body.number})")  # noqa: S608 - a number

    async def run():
        async with face.block(face.module.open_connection(settings)) as conn:
            appends = [NewAppend(f"account-{n}", event) for n, event in enumerate(payments(failing))]
            await face.do(conn.append_many(appends))
            options = {"filter": Filter.by_stream("account-"), "batch": BATCH, "on_error": DeadLetter()}
            listener = face.module.Listener(conn, ALL, handlers, checkpoints=driver.store(dsn), name="books", **options)
            async with face.block(face.module.run_listeners(listener)):
                await face.do(listener.catch_up())

    face = driver.face
    failing = set(random.Random(1).sample(range(BATCH), BATCH // 2))
    handlers = face.module.Handlers()
    handlers.on(Paid)(face.function(book))
    face.run(run())
    assert shop.rows() == [number for number in range(BATCH) if number not in failing]
    assert shop.query("SELECT count(*) FROM trio_extreme_dead_letters") == [(len(failing),)]
    assert BATCH <= Paid.decodes < 10 * BATCH


@pytest.mark.parametrize(("failing", "most"), [([7], 5), ([0, 1], 14), ([100, 200, 300, 400], 20)], ids=str)
async def test_batches_grow_again_after_failures(conn, path, failing, most):
    handlers = Handlers()
    model = SqliteModel(path)
    transactions = set()

    @handlers.on(Paid)
    async def book(event, db):
        transactions.add(db)
        if not event.body.is_valid:
            raise KeyError
        await model.insert(event, db)

    written = await conn.append("people", payments(failing))
    listener = listen(conn, handlers, checkpoints=model.store(), batch=BATCH, on_error=Skip())
    async with running(listener):
        await listener.reached(written)
    assert model.rows() == [number for number in range(BATCH) if number not in failing]
    assert len(transactions) <= most
