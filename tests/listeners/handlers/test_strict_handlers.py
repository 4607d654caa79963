"""`Handlers(types)` never skip an event of a type that they do not know, or that their `decode` fails for."""

from dataclasses import dataclass

import pytest
import trio

from tests.support.listening import listen, running
from tests.support.own_stores import in_shops, shop
from trio_extreme import (
    EventTypes,
    Handlers,
    NewEvent,
    Retry,
    UnknownEventType,
    blocking,
)
from trio_extreme.telemetry import instrument
from trio_extreme.testing import recorded

__all__ = ["shop"]


@dataclass
class Paid:
    cents: int


@dataclass
class Shipped:
    cents: int


class Envelopes(EventTypes):
    """Opens any event that has a known key."""

    def __init__(self):
        super().__init__(Paid)
        self.keys = {"old"}

    def decode(self, event):
        if event.json()["key"] not in self.keys:
            raise KeyError("key")
        return Paid(event.json()["cents"])


class OwnEnvelopes(Envelopes):
    def decode(self, event):
        return super().decode(event) if event.type == "Sealed" else EventTypes.decode(self, event)


def sealed(key, cents):
    return NewEvent.json("Sealed", {"key": key, "cents": cents})


def model(shop, types, cls=Paid, **options):
    async def add(event, db):
        db.defer(shop.insert, [event.body.cents])

    handlers = shop.face.module.Handlers(types, **options)
    handlers.on(cls)(shop.face.function(add))
    return handlers


async def serve(shop, handlers, **options):
    async with shop.running(handlers, **options) as listener:
        await shop.face.do(listener.catch_up())


async def check_rename(shop, options):
    old, new = EventTypes(Paid), EventTypes()
    new.add(Paid, name="Settled", older={"Paid": None})
    shop.append([old.encode(Paid(1)), new.encode(Paid(2)), old.encode(Paid(3))])
    with pytest.raises(UnknownEventType, match="deploy that release"):
        await serve(shop, model(shop, old), **options)
    assert shop.model.rows() == [1]
    await serve(shop, model(shop, new), **options)
    assert shop.model.rows() == [1, 2, 3]


@in_shops(stores=["sqlite"])
@pytest.mark.parametrize("batch", [None, 10])
async def test_an_old_replica_stops_at_a_renamed_event_and_the_new_one_applies_it(shop, batch):
    await check_rename(shop, {"batch": batch})


@in_shops(stores=["postgres"])
async def test_an_old_replica_with_partitions_stops_at_a_renamed_event(shop):
    await check_rename(shop, {"partitions": 2})


@in_shops(stores=["sqlite"])
@pytest.mark.parametrize("remedy", ["strict", "ignore"])
async def test_the_events_of_other_programs_are_skipped_on_request(shop, remedy):
    shop.append([NewEvent.of(Paid(1)), NewEvent.json("Viewed", {}), NewEvent.of(Paid(2))])
    with pytest.raises(UnknownEventType, match=r"(?s)ignore=.*strict=False"):
        await serve(shop, model(shop, EventTypes(Paid)))
    if remedy == "strict":
        await serve(shop, model(shop, EventTypes(Paid), strict=False))
    else:
        await serve(shop, model(shop, EventTypes(Paid, ignore=["Viewed"])))
    assert shop.model.rows() == [1, 2]


@in_shops(stores=["sqlite"])
@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.parametrize("is_traced", [False, True])
async def test_combined_models_stop_only_at_a_type_that_none_of_them_knows(shop, batch, is_traced):
    async def note(event, db):
        db.defer(shop.note, [event.type])

    models = [model(shop, EventTypes(Paid)), model(shop, EventTypes(Shipped), Shipped)]
    models[0].otherwise(shop.face.function(note))
    shop.append([NewEvent.of(Paid(1)), NewEvent.of(Shipped(2)), NewEvent.json("Refunded", {})])
    async with shop.face.block(shop.face.module.open_connection(shop.settings)) as conn:
        combined = shop.face.module.Handlers.all(*(map(instrument(conn).traced, models) if is_traced else models))
        with pytest.raises(UnknownEventType, match="Refunded"):
            await serve(shop, combined, batch=batch)
    assert (shop.model.rows(), shop.notes()) == ([1, 2], ["Shipped"])


def test_a_combined_model_does_not_skip_a_type_that_it_lists_but_cannot_decode():
    class Forgetful(EventTypes):
        def decode(self, event):
            return EventTypes().decode(event)

    forgetful = blocking.Handlers(Forgetful(Paid))
    forgetful.on(Paid)(print)
    with pytest.raises(UnknownEventType):
        blocking.Handlers.all(forgetful, blocking.Handlers(EventTypes(Paid)))(recorded("Paid", Paid(1)))


@in_shops(stores=["sqlite"])
@pytest.mark.parametrize("strict", [None, False])
async def test_an_envelope_whose_key_is_missing_is_not_skipped(shop, strict):
    types = Envelopes()
    shop.append([sealed("new", 1), sealed("old", 2)])
    with pytest.raises(KeyError):
        await serve(shop, model(shop, types, strict=strict), on_error=Retry(2, backoff=0))
    types.keys.add("new")
    await serve(shop, model(shop, types, strict=strict))
    assert shop.model.rows() == [1, 2]


@in_shops(stores=["sqlite"])
async def test_a_decode_that_fails_for_another_programs_event_is_told_to_pass_it_on(shop):
    shop.append([NewEvent.json("Viewed", {}), sealed("old", 1)])
    with pytest.raises(KeyError, match=r"return super\(\)\.decode\(event\)"):
        await serve(shop, model(shop, Envelopes(), strict=False))
    with pytest.raises(UnknownEventType, match="strict=False"):
        await serve(shop, model(shop, OwnEnvelopes()))
    await serve(shop, model(shop, OwnEnvelopes(), strict=False))
    assert shop.model.rows() == [1]


def booking(types):
    async def book(event):
        booked.append(event.body.cents)

    booked = []
    handlers = Handlers(types)
    handlers.on(Paid)(book)
    return handlers, booked


@pytest.mark.parametrize("options", [{}, {"batch": 10}, {"concurrency": 4, "key": lambda event: event.stream}])
async def test_retry_waits_for_the_key_of_an_envelope(conn, options):
    handlers, booked = booking(types := Envelopes())
    written = await conn.append("people", [sealed("new", 0), sealed("old", 1)])
    async with running(listener := listen(conn, handlers, on_error=Retry(None), **options)):
        await trio.sleep(300)
        types.keys.add("new")
        await listener.reached(written)
    assert booked == [0, 1]
