"""Typed events: dataclasses and pydantic models as the bodies of events, and handlers for their classes."""

import sys
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pydantic
import pytest

from tests.support.listening import listen, run_for
from tests.support.server import unique
from trio_extreme import (
    ALL,
    STOP,
    Event,
    Handlers,
    InvalidArgument,
    LogEvent,
    NewEvent,
    Position,
    Skip,
    SqliteCheckpoints,
    TypedEvent,
)
from trio_extreme.testing import recorded


@dataclass(frozen=True)
class Placed:
    order: UUID
    at: datetime
    total: Decimal


class Shipped(pydantic.BaseModel):
    tracking_code: str = pydantic.Field(alias="trackingCode")


@dataclass
class Measured:
    value: float


@dataclass
class Unresolved:
    part: Missing  # noqa: F821 - the test is about this


PLACED = Placed(UUID(int=1), datetime(2024, 5, 6, 7, 8, tzinfo=UTC), Decimal("19.90"))
SHIPPED = Shipped(trackingCode="X1")


@pytest.fixture(params=["4.1.1", "26.1"])
def version(request):
    return request.param


@pytest.mark.server
async def test_an_object_goes_into_an_event_and_comes_out_of_it(conn):
    await conn.append(unique("orders"), [NewEvent.of(PLACED, {"user": "ana"}), NewEvent.of(SHIPPED, type="shipped-v2")])
    placed, shipped = [event async for event in conn.read_stream(unique("orders"))]
    assert (placed.type, placed.is_json, placed.metadata) == ("Placed", True, b'{"user":"ana"}')
    assert placed.json() == {"order": str(PLACED.order), "at": "2024-05-06T07:08:00Z", "total": "19.90"}
    assert (shipped.type, shipped.json()) == ("shipped-v2", {"trackingCode": "X1"})
    assert (placed.parse(Placed), shipped.parse(Shipped)) == (PLACED, SHIPPED)
    with pytest.raises(ValueError, match="3 validation errors for Placed"):
        shipped.parse(Placed)
    with pytest.raises(InvalidArgument, match="cls must be a class, not an instance of Placed"):
        placed.parse(PLACED)


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        ({"a": 1}, "body must be a dataclass or a pydantic model, not dict"),
        (Placed, "body must be an instance, not the class Placed"),
        (Measured("much"), "body cannot be written as a Measured"),
        (Measured(float("nan")), "cannot be written as JSON"),
        (Unresolved(1), "pydantic cannot convert Unresolved"),
    ],
)
def test_a_body_that_could_not_be_read_again_is_refused(body, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        NewEvent.of(body)


@pytest.mark.parametrize(("stream", "kind"), [("orders", Event), (ALL, LogEvent)])
async def test_a_handler_for_a_class_gets_the_event_with_its_body(conn, stream, kind):
    handlers, seen = Handlers(), []

    @handlers.on(Placed)
    @handlers.on(Shipped, type="shipped-v2")
    async def note(event):
        assert isinstance(event, TypedEvent)
        assert isinstance(event, kind)
        seen.append((event.stream, event.number, event.body))

    await conn.append("orders", [NewEvent.of(PLACED), NewEvent.of(SHIPPED), NewEvent.of(SHIPPED, type="shipped-v2")])
    await run_for(listen(conn, handlers, stream))
    assert seen == [("orders", 0, PLACED), ("orders", 2, SHIPPED)]


@pytest.mark.server
async def test_two_handlers_can_see_one_event_as_different_classes(conn):
    await conn.append(unique("orders"), NewEvent.of(PLACED))
    event = await conn.read_event(unique("orders"), 0)
    only_total, seen = make_dataclass("Placed", [("total", Decimal)]), []

    async def note(event):
        seen.append(event)

    for cls in (Placed, only_total):
        handlers = Handlers()
        handlers.on(cls)(note)
        await handlers(event)
    assert [typed.body for typed in seen] == [PLACED, only_total(PLACED.total)]
    assert seen == [event, event]


@pytest.mark.server
async def test_data_that_does_not_fit_is_an_error_of_the_handler(conn, seen):
    handlers = Handlers()
    handlers.on(Placed)(seen)
    await conn.append(unique("people"), [NewEvent.json("Placed", {}), NewEvent("Placed", b"\xff"), NewEvent.of(PLACED)])
    listener = listen(conn, handlers, on_error=Skip())
    await run_for(listener)
    assert seen.checkpoints == [2]
    assert isinstance(listener.status.last_error, pydantic.ValidationError)


async def test_db_stays_the_second_argument(conn, tmp_path, autojump_clock):
    # The database works in a thread.
    autojump_clock.autojump_threshold = float("inf")
    autojump_clock.rate = 1
    handlers, totals = Handlers(), []

    @handlers.on(Placed)
    async def placed(event, db):
        totals.extend(await db.fetchall("SELECT ?", (str(event.body.total),)))
        return STOP

    await conn.append("people", NewEvent.of(PLACED))
    await listen(conn, handlers, checkpoints=SqliteCheckpoints(tmp_path / "model.db")).run()
    assert totals == [("19.90",)]


@pytest.mark.parametrize(
    ("types", "options", "complaint"),
    [
        ([int], {}, "types must be a dataclass or a pydantic model, not int"),
        ([Unresolved], {}, "pydantic cannot convert Unresolved"),
        ([PLACED], {}, "types must be names or classes"),
        ([["A", "B"]], {}, "types must be names or classes"),
        ([print], {}, "in brackets"),
        (["Placed"], {"type": "placed"}, "names the events of one class"),
        ([Placed, Shipped], {"type": "placed"}, "names the events of one class"),
        ([Placed], {"type": ""}, "type must be a non-empty string"),
        ([Placed, make_dataclass("Placed", [])], {}, "two classes are named Placed"),
    ],
)
def test_a_registration_that_could_match_nothing_is_refused(types, options, complaint):
    with pytest.raises(InvalidArgument, match=complaint):
        Handlers().on(*types, **options)


def test_without_pydantic_a_class_is_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(InvalidArgument, match=r"need pydantic: pip install 'trio-extreme\[pydantic\]'"):
        Handlers().on(make_dataclass("New", []))


async def test_a_typed_handler_accepts_a_recorded_object():
    @dataclass
    class Lent:
        member: str

    for options in {}, {"position": Position(1, 1)}, {"retry_count": 0}:
        event = recorded("Lent", Lent("ana"), **options)
        assert (isinstance(event, TypedEvent), event.body, event.json()) == (True, Lent("ana"), {"member": "ana"})
    assert not isinstance(recorded("Lent", {"member": "ana"}), TypedEvent)
