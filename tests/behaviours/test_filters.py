"""The log with filters, of a server that filters and of one that does not: users see no difference."""

import pytest
import trio

from tests.behaviours.consuming import assert_silent, connected, next_item, take_items, take_items_until
from tests.support.helpers import new_events
from trio_extreme import (
    BadRequest,
    CaughtUp,
    Checkpoint,
    Filter,
    InvalidArgument,
    NewEvent,
    Notice,
    Position,
    Reconnected,
)


@pytest.fixture(params=["4.1.1", "20.10", pytest.param("23.10", marks=pytest.mark.long)])
def version(request):
    """4.1.1 does not filter."""
    return request.param


async def write_orders(conn, first=0, count=3):
    """Append an order, an invoice and a customer for each number."""
    for number in range(first, first + count):
        await conn.append(f"order-{number}", [NewEvent("OrderPlaced"), NewEvent("OrderShipped")])
        await conn.append(f"invoice-{number}", NewEvent("InvoiceSent"))
        await conn.append(f"customer-{number}", NewEvent("CustomerCreated"))


def name(event):
    return f"{event.stream} {event.type}"


async def take_names(items, count):
    return [name(await next_item(items)) for _ in range(count)]


FILTERS = {
    "streams by prefix": (
        Filter.by_stream("customer-", "invoice-"),
        ["invoice-{} InvoiceSent", "customer-{} CustomerCreated"],
    ),
    "streams by expression": (Filter.by_stream(regex="^(customer|none)-[0-9]+$"), ["customer-{} CustomerCreated"]),
    "types by prefix": (Filter.by_type("OrderS", "Cust"), ["order-{} OrderShipped", "customer-{} CustomerCreated"]),
    "types by expression": (Filter.by_type(regex="(Placed|Sent)$"), ["order-{} OrderPlaced", "invoice-{} InvoiceSent"]),
}


def names(number, patterns):
    return [pattern.format(number) for pattern in patterns]


@pytest.mark.parametrize("which", FILTERS)
async def test_reads_and_subscriptions_filter_by_prefix_or_regex(conn, which):
    """Stored and new events, whatever breaks on the way."""
    filter, patterns = FILTERS[which]  # noqa: A001 - as its argument is called
    await write_orders(conn)
    stored = [each for number in range(3) for each in names(number, patterns)]
    assert [name(event) async for event in conn.read_all(filter=filter)] == stored
    assert [name(event) async for event in conn.read_all(filter=filter, backwards=True)] == stored[::-1]
    async with conn.subscribe_all(filter=filter, page_size=2) as events:
        assert await take_names(events, len(stored)) == stored
        for number in range(3, 6):
            await write_orders(conn, number, 1)
            assert await take_names(events, len(patterns)) == names(number, patterns)
        await assert_silent(events)


async def test_exclude_system_drops_metadata_and_links(conn):
    await conn.append("people", NewEvent("PersonCreated"))
    await conn.update_metadata("people", max_count=10)
    await conn.append("links", NewEvent.link(await conn.read_event("people", 0)))
    types = [event.type async for event in conn.read_all(filter=Filter.exclude_system())]
    assert types == ["PersonCreated"]
    assert {"$metadata", "$>"} <= {event.type async for event in conn.read_all()}


async def test_a_filter_matches_the_link_and_not_its_target(conn):
    await conn.append("people", NewEvent("PersonCreated"))
    await conn.append("links", NewEvent.link(await conn.read_event("people", 0)))
    through_links = [event async for event in conn.read_all(filter=Filter.by_stream("links"), resolve_links=True)]
    assert [(event.stream, event.link is not None) for event in through_links] == [("people", True)]
    plain = [event async for event in conn.read_all(filter=Filter.by_stream("people"), resolve_links=True)]
    assert [(event.stream, event.link is not None) for event in plain] == [("people", False)]


async def test_an_invalid_regex_raises(conn, version):
    error = InvalidArgument if version == "4.1.1" else BadRequest
    with pytest.raises(error):
        [event async for event in conn.read_all(filter=Filter.by_type(regex="a("))]
    async with conn.subscribe_all(filter=Filter.by_type(regex="a(")) as events:
        with pytest.raises(error):
            await anext(events)


async def test_an_event_exactly_at_a_checkpoint_is_not_lost(conn):
    """The next event may be written exactly at a reported checkpoint (KurrentDB#4970)."""
    rare = Filter.by_type("Rare")
    await write_orders(conn)
    async with conn.subscribe_all(filter=rare) as events:
        items = events.with_notices()
        notices = [await next_item(items), await next_item(items)]
        assert notices[1] == CaughtUp()
        assert isinstance(notices[0], Checkpoint)
    written = await conn.append("people", NewEvent("Rare"))
    checkpoint = Position.parse(str(notices[0].position))
    assert (checkpoint.commit, checkpoint.inclusive) == (written.position.commit, True)
    async with conn.subscribe_all(filter=rare, after=checkpoint) as events:
        items = events.with_notices()
        assert (await next_item(items)).type == "Rare"
        assert [type(await next_item(items)) for _ in range(2)] == [Checkpoint, CaughtUp]
        await assert_silent(events)


async def test_rare_events_arrive_once_across_restarts(node, monkeypatch):
    """Resuming from the last checkpoint in another process, again and again, returns each event once."""
    for module in ("reading.filtered", "operations.filtering"):
        monkeypatch.setattr(f"trio_extreme.{module}.CHECKPOINT_INTERVAL", 7)
    rare = Filter.by_stream("rare")
    checkpoint = None
    seen = []
    async with connected(node) as conn, trio.open_nursery() as nursery:

        async def write():
            for number in range(20):
                await conn.append(f"other-{number}", new_events(11))
                await conn.append("rare", new_events(1, number))
                await trio.sleep(1)

        nursery.start_soon(write)
        while len(seen) < 20:
            async with conn.subscribe_all(filter=rare, after=checkpoint) as events:
                with trio.move_on_after(2.5):
                    async for item in events.with_notices():
                        if isinstance(item, Checkpoint):
                            checkpoint = item.position
                        elif not isinstance(item, Notice):
                            seen.append(item.number)
                            checkpoint = item.checkpoint
        assert seen == list(range(20))
        assert checkpoint is not None


async def test_a_reconnect_does_not_search_the_log_again(node):
    """The next session resumes after the searched part, not after the last event."""
    async with connected(node, reconnect_delay=0.01) as conn:
        await conn.append("others", new_events(1000))
        async with conn.subscribe_all(filter=Filter.by_stream("rare")) as events:
            items = events.with_notices()
            first = await next_item(items)
            assert await next_item(items) == CaughtUp()
            node.faults.kill_connections()
            assert await next_item(items) == Reconnected(gap_possible=False)
            await conn.append("rare", new_events(1))
            before = conn.statistics().bytes_received
            while isinstance(item := await next_item(items), Notice):
                assert item in (CaughtUp(), first) or isinstance(item, Checkpoint)
            assert item.stream == "rare"
            # A thousand events would be more.
            assert conn.statistics().bytes_received - before < 10_000


@pytest.mark.slow
async def test_the_first_live_checkpoint_on_an_empty_log_is_reported(conn):
    async with conn.subscribe_all(filter=Filter.by_stream("rare")) as events:
        await take_items_until(events, CaughtUp())
        written = []
        for _ in range(21):
            written.append(await conn.append("other", new_events(500)))
            with trio.move_on_after(5):
                [notice] = await take_items(events, 1)
                break
        else:
            pytest.fail("no Checkpoint came within 10,500 events")
    assert isinstance(notice, Checkpoint)
    assert notice.position > written[0].position
