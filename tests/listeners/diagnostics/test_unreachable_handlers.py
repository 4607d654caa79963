"""`run_listeners` warns of a handler whose events none of its listeners can receive."""

from dataclasses import dataclass
from unittest.mock import AsyncMock

import pytest

from tests.support.apis import each_api, handle_until
from trio_extreme import (
    ALL,
    ANY,
    EventTypes,
    FanoutListener,
    Filter,
    GroupListener,
    Handlers,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    run_listeners,
)
from trio_extreme.telemetry import instrument
from trio_extreme.testing.threaded import serve_event_store

ORDERS = Filter.by_type("Order")
DELETED = "$streamDeleted"


@dataclass
class OrderPlaced:
    pass


@pytest.fixture
def version():
    return "26.1"


def handling(*names, types=None, kind=Handlers):
    handlers = kind(types)
    handlers.on(*names)(AsyncMock())
    return handlers


def listener(conn, handlers, selection=ORDERS, **options):
    stream, only = (selection, None) if isinstance(selection, str) else (ALL, selection)
    return Listener(conn, stream, handlers, filter=only, checkpoints=MemoryCheckpoints(), **options)


def warned_of(caplog):
    return [record.args[1] for record in caplog.records if "never delivers" in record.msg]


@pytest.fixture
def reported(caplog):
    async def run(*listeners):
        caplog.clear()
        async with run_listeners(*listeners):
            return warned_of(caplog)

    return run


@each_api
@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@pytest.mark.parametrize("is_traced", [False, True])
def test_the_warning_comes_once_and_a_wider_filter_delivers_the_events(face, version, is_traced, caplog):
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
            for only in ORDERS, Filter.by_stream("orders-"):
                made = face.module.Listener(conn, ALL, handle, filter=only, checkpoints=MemoryCheckpoints())
                await handle_until(face, made, written)
                assert warned_of(caplog) == [f"'Refunded', '{DELETED}'"]

    with serve_event_store(version=version) as serving:
        face.run(main(serving.settings))
    assert seen == ["OrderPlaced", "Refunded", DELETED, "OrderPlaced"]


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


async def test_a_fanout_listener_needs_no_older_names_and_no_rebuild(conn, reported, caplog):
    types = EventTypes()
    types.add(OrderPlaced, older={"Bought": None})
    handlers = handling(OrderPlaced, types=types)
    assert await reported(FanoutListener(conn, ALL, handlers, filter=ORDERS)) == []
    assert await reported(FanoutListener(conn, ALL, handlers, filter=Filter.by_type("Paid"))) == ["'OrderPlaced'"]
    assert "rebuild" not in caplog.text
    both = FanoutListener(conn, ALL, handlers, filter=ORDERS), listener(conn, handlers, name="totals")
    assert await reported(*both) == ["'Bought'"]
    assert "listener 'totals' has" in caplog.text
    assert "rebuild" in caplog.text
