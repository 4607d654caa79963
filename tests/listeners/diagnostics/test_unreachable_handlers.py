"""A handler whose events none of its listeners can receive is rejected."""

import re
from dataclasses import dataclass
from functools import partial
from unittest.mock import AsyncMock

import pytest
import trio

from tests.support.apis import each_api, handle_until
from trio_extreme import (
    ALL,
    ANY,
    END,
    EventTypes,
    FanoutListener,
    Filter,
    GroupListener,
    Handlers,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    PostgresCheckpoints,
    run_listeners,
)
from trio_extreme.telemetry import instrument
from trio_extreme.testing.threaded import serve_event_store

pytestmark = pytest.mark.versions("26.1")

ORDERS = Filter.by_type("Order")
DELETED = "$streamDeleted"


@dataclass
class OrderPlaced:
    pass


def handling(*names, types=None, kind=Handlers):
    handlers = kind(types)
    handlers.on(*names)(AsyncMock())
    return handlers


def listener(conn, handlers, selection=ORDERS, **options):
    stream, only = (selection, None) if isinstance(selection, str) else (ALL, selection)
    return Listener(conn, stream, handlers, filter=only, checkpoints=MemoryCheckpoints(), **options)


@pytest.fixture
def reported():
    """A function that starts listeners, and returns the types for which they are rejected. `errors` has the texts."""

    async def run(*listeners):
        try:
            async with run_listeners(*listeners):
                return []
        except InvalidArgument as error:
            run.errors.append(str(error))
            return re.findall(r"has a handler for (.*), but", str(error))

    run.errors = []
    return run


@each_api
@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@pytest.mark.parametrize("is_traced", [False, True])
def test_a_narrow_filter_is_rejected_and_a_wider_one_delivers_the_events(face, version, is_traced):
    seen = []

    async def note(event):
        seen.append(event.type)

    async def main(settings):
        handlers = face.module.Handlers()
        handlers.on("OrderPlaced", "Refunded", DELETED)(face.function(note))
        async with face.block(face.module.open_connection(settings)) as conn:
            await face.do(conn.append("orders-1", NewEvent("Refunded")))
            await face.do(conn.delete_stream("orders-1", expected=ANY, hard=True))
            written = await face.do(conn.append("orders-2", NewEvent("OrderPlaced")))
            handle = face.module.Handlers.all(instrument(conn).traced(handlers)) if is_traced else handlers
            make = partial(face.module.Listener, conn, ALL, handle, checkpoints=MemoryCheckpoints())
            lost = re.escape(f"has a handler for 'Refunded', '{DELETED}', but")
            with pytest.raises(InvalidArgument, match=lost):
                await handle_until(face, make(filter=ORDERS), written)
            with pytest.raises(InvalidArgument, match=lost):
                await face.do(make(filter=ORDERS).run())
            await handle_until(face, make(filter=Filter.by_stream("orders-")), written)

    with serve_event_store(version=version) as serving:
        face.run(main(serving.settings))
    assert seen == ["Refunded", DELETED, "OrderPlaced"]


@pytest.mark.parametrize(
    ("selection", "lost"),
    [
        (Filter.by_type(regex="^(Order|Cart).*ed$"), "Refunded"),
        (Filter.exclude_system(), DELETED),
        (Filter.by_index("$idx-ce-order"), DELETED),
        (Filter.by_stream("$idx-ce-order"), DELETED),
        (Filter.by_index("$idx-et-OrderPlaced"), "OrderPlaced.v2"),
        ("$et-OrderPlaced", "Refunded"),
        ("$ce-order", DELETED),
    ],
    ids=repr,
)
async def test_only_the_type_that_cannot_arrive_is_reported(conn, reported, selection, lost):
    assert await reported(listener(conn, handling("OrderPlaced", lost), selection)) == [repr(lost)]


@pytest.mark.parametrize(
    ("selection", "names"),
    [
        (ALL, [DELETED]),
        (Filter.by_type("Order", DELETED), ["OrderPlaced.v2", DELETED]),
        (Filter.by_type(regex="(?i)^order"), ["Refunded"]),
        (Filter.exclude_system(), ["$>", "$metadata"]),
        (Filter.by_stream(regex="^order"), ["Refunded", DELETED]),
        ("$ce-order", ["$>", DELETED]),
    ],
    ids=repr,
)
async def test_nothing_is_reported_unless_the_loss_is_certain(conn, reported, selection, names):
    assert await reported(listener(conn, handling(*names), selection)) == []


async def test_a_resolved_link_can_have_any_type(conn, reported):
    handlers = handling("Refunded")
    assert await reported(listener(conn, handlers, Filter.by_type("$>"), resolve_links=True)) == []
    assert await reported(listener(conn, handlers, resolve_links=True)) == ["'Refunded'"]


async def test_a_hundred_listeners_share_their_handlers(conn, reported):
    names = [f"Type{number:03}" for number in range(101)]
    handlers = handling(*names)
    listeners = [listener(conn, handlers, Filter.by_type(name), name=name) for name in names[1:]]
    assert await reported(*listeners) == ["'Type000'"]


async def test_the_other_kinds_of_listeners_count(conn, reported):
    handlers = handling("Refunded")
    await conn.create_persistent("refunds", "clerks")
    assert await reported(FanoutListener(conn, ALL, handlers, filter=ORDERS)) == ["'Refunded'"]
    assert await reported(listener(conn, handlers), GroupListener(conn, "refunds", "clerks", handlers)) == []


async def test_a_filter_must_include_the_older_names_of_a_class(conn, reported):
    types = EventTypes()
    types.add(OrderPlaced, older={"Bought": None})
    assert await reported(listener(conn, handling(OrderPlaced, types=types))) == ["'Bought'"]


async def test_the_users_code_may_choose_another_function(conn, reported):
    class Envelopes(EventTypes):
        def decode(self, event):
            return OrderPlaced()

    class Routing(Handlers):
        async def __call__(self, event):
            pass

    routing = handling(OrderPlaced, kind=Routing)
    decoding = handling(OrderPlaced, types=Envelopes(OrderPlaced))
    for handle in decoding, routing, Handlers.all(routing), AsyncMock(Handlers):
        assert await reported(listener(conn, handle, Filter.by_type("Sealed"))) == []


async def test_a_fanout_listener_needs_no_older_names_and_no_rebuild(conn, reported):
    types = EventTypes()
    types.add(OrderPlaced, older={"Bought": None})
    handlers = handling(OrderPlaced, types=types)
    assert await reported(FanoutListener(conn, ALL, handlers, filter=ORDERS)) == []
    assert await reported(FanoutListener(conn, ALL, handlers, filter=Filter.by_type("Paid"))) == ["'OrderPlaced'"]
    assert "rebuild" not in reported.errors[-1]
    both = FanoutListener(conn, ALL, handlers, filter=ORDERS), listener(conn, handlers, name="totals")
    assert await reported(*both) == ["'Bought'"]
    assert "listener 'totals' has" in reported.errors[-1]
    assert "rebuild" in reported.errors[-1]


async def test_a_listener_that_starts_at_the_end_needs_no_older_names_and_no_rebuild(conn, reported):
    types = EventTypes()
    types.add(OrderPlaced, older={"Bought": None})
    handlers = handling(OrderPlaced, types=types)
    assert await reported(listener(conn, handlers, start=END)) == []
    assert await reported(listener(conn, handlers, Filter.by_type("Paid"), start=END)) == ["'OrderPlaced'"]
    assert "rebuild" not in reported.errors[-1]


async def test_listeners_that_share_their_handlers_need_one_block(conn, reported):
    handlers = handling("OrderPlaced", "Refunded")
    orders, refunds = listener(conn, handlers), listener(conn, handlers, Filter.by_type("Refunded"), name="refunds")
    with pytest.raises(InvalidArgument, match=r"run both in one run_listeners\(\) block"), trio.fail_after(30):
        await orders.run()
    await conn.append("orders-1", [NewEvent("OrderPlaced"), NewEvent("Refunded")])
    async with run_listeners(orders, refunds) as running:
        await running.settle()
    assert (orders.status.handled, refunds.status.handled) == (1, 1)
    assert await reported(listener(conn, handling("OrderPlaced"))) == []


@pytest.mark.postgres
async def test_a_listener_with_partitions_is_rejected(conn, dsn):
    options = {"filter": Filter.exclude_system(), "checkpoints": PostgresCheckpoints(dsn), "partitions": 2}
    with pytest.raises(InvalidArgument, match="never delivers"), trio.fail_after(30):
        await Listener(conn, ALL, handling(DELETED), **options).run()
