"""`Retry(None)` never lets an event overtake a failed one, and `Park` stores nothing that an erasure has to remove."""

import json

import pytest
import trio

from tests.support.listening import listen, running
from tests.support.own_stores import in_shops, shop
from trio_extreme import (
    START,
    DeadLetter,
    GroupListener,
    InvalidArgument,
    NewEvent,
    Park,
    PersistentSettings,
    Retry,
    Skip,
    Stop,
    blocking,
    run_listeners,
)

__all__ = ["shop"]


async def check_order_after_failures(shop, **options):
    async def handle(event, db):
        db.defer(shop.note, [str(event.number)])
        if event.number == 1 and failures:
            raise failures.pop()

    failures = [KeyError("price") for _ in range(50)]
    await shop.handle_all(3, handle, on_error=Retry(None, backoff=0), **options)
    assert (shop.notes(), failures) == (["0", "1", "2"], [])


@in_shops(stores=["sqlite"])
@pytest.mark.parametrize("batch", [None, 10])
async def test_retry_without_a_limit_keeps_the_order(shop, batch):
    await check_order_after_failures(shop, batch=batch)


@in_shops(stores=["postgres"])
async def test_retry_without_a_limit_keeps_the_order_in_a_partition(shop):
    await check_order_after_failures(shop, partitions=2)


async def test_an_endless_retry_is_reported_and_does_not_delay_a_shutdown(conn, store, seen):
    seen.errors = {0: [KeyError() for _ in range(1000)]}
    await conn.append("people", NewEvent("Born"))
    async with run_listeners(listen(conn, seen, checkpoints=store, on_error=Retry(None))) as service:
        await trio.sleep(600)
        (status,) = service.status["listeners"]
        stopped_at = trio.current_time()
    assert (status["stuck_on"], status["last_error"]) == ({"stream": "people", "number": 0}, "KeyError")
    assert (trio.current_time() - stopped_at < 1, store.stored) == (True, [])


@pytest.mark.parametrize("then", [Skip(), Stop(), Park("parked"), DeadLetter()], ids=repr)
def test_retry_without_a_limit_takes_no_last_resort(then):
    with pytest.raises(InvalidArgument, match=r"then .*pass a number of times"):
        Retry(None, then=then)
    assert Retry(5, then=then).then == then


async def parse(event, *_):
    int(event.json()["email"])


SIGNED_UP = NewEvent.json("SignedUp", {"email": "ana@example.com"})


async def check_parked_link(shop, **options):
    await shop.handle_all([SIGNED_UP], parse, on_error=Park("parked"), **options)
    with blocking.open_connection(shop.settings) as conn:
        (link,) = conn.read_stream("parked", resolve_links=False)
    assert json.loads(link.metadata) == {"listener": "people", "error": "ValueError"}


@in_shops(stores=["sqlite"])
async def test_a_parked_link_does_not_quote_its_event(shop):
    await check_parked_link(shop)


@in_shops(stores=["postgres"])
async def test_a_link_that_a_partition_has_parked_does_not_quote_its_event(shop):
    await check_parked_link(shop, partitions=2)


async def test_the_reason_that_a_group_stores_does_not_quote_its_event(conn):
    await conn.append("people", SIGNED_UP)
    await conn.create_persistent("people", "group", PersistentSettings(start_from=START))
    async with running(GroupListener(conn, "people", "group", parse)):
        await trio.sleep(5)
    link = await conn.read_event("$persistentsubscription-people::group-parked", 0, resolve_links=False)
    assert b"ValueError" in link.metadata
    assert b"ana@" not in link.metadata
