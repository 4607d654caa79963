"""The calls of one batch share a loop in the caller's thread, but each behaves as it would alone."""

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass

from tests.support.own_stores import in_shops, shop
from trio_extreme import EventTypes, NewEvent, Skip

__all__ = ["shop"]

in_callers = in_shops(["aio", "blocking"], ["sqlite"])
variable = ContextVar("variable", default=None)


@dataclass
class Placed:
    lines: list[int]


def placed(count):
    return [NewEvent.of(Placed([number])) for number in range(count)]


def model_of(shop, handle, kind=Placed, **options):
    model = shop.face.module.Handlers(**options)
    model.on(kind)(shop.face.function(handle))
    return model


async def apply(shop, events, *models, **options):
    written = shop.append(events)
    async with shop.running(shop.face.module.Handlers.all(*models), batch=500, **options) as listener:
        await shop.face.do(listener.reached(written))


@in_callers
async def test_each_call_has_its_own_db_body_and_context_variables(shop):
    async def handle(event, db):
        before = variable.get()
        variable.set(db)
        if event.number % 2:
            await shop.face.do(db.execute("SELECT 1"))
        calls.append((event.body.lines.pop(), before, variable.get() is db))
        handles.add(db)

    calls = []
    handles = set()
    await apply(shop, placed(5), model_of(shop, handle), model_of(shop, handle, types=EventTypes(Placed)))
    assert calls == [(number // 2, None, True) for number in range(10)]
    assert len(handles) == 10


@in_shops(["aio"], ["sqlite"])
async def test_a_timeout_reaches_the_first_wait_of_a_handler(shop):
    async def handle(event, db):
        variable.set(event.number)
        try:
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        except TimeoutError:
            db.defer(shop.insert, [variable.get()])

    await apply(shop, placed(3), model_of(shop, handle))
    assert shop.model.rows() == [0, 1, 2]


@in_callers
async def test_an_event_that_a_later_model_rejects_reaches_no_model(shop):
    async def handle(event, db):
        calls.add(event.number)
        db.defer(shop.note, [event.number])

    calls = set()
    untyped = model_of(shop, handle, "Placed")
    untyped.otherwise(shop.face.function(handle))
    events = [*placed(2), NewEvent.json("Unknown", {}), *placed(2), NewEvent.json("Placed", {}), *placed(2)]
    await apply(shop, events, untyped, model_of(shop, handle, types=EventTypes(Placed), strict=True), on_error=Skip())
    assert (calls, "".join(shop.notes())) == ({0, 1, 3, 4, 6, 7}, "001133446677")
