"""A user's unions and aliases of events, with each API: they are type-checked, and never run.

Each `type: ignore` is a mistake that must be found: strict settings report an ignore that is not needed.
"""

import copy
import dataclasses
from dataclasses import dataclass
from typing import Annotated, assert_type

from trio_extreme import Aggregates, Connection, Event, EventTypes, Handlers, StreamMetadata, TypedEvent, aio, blocking
from trio_extreme.telemetry import instrument


@dataclass
class Paid:
    cents: int


@dataclass
class Refunded:
    reason: str


type Payment = Paid | Refunded
type PaidOr[Other] = Paid | Other
type Described = Annotated[Paid | Refunded, "all events of a payment"]
type Only = Paid


def evolve(total: int, event: Payment) -> int:
    return total + event.cents if isinstance(event, Paid) else 0


def forgets_a_type(total: int, event: Paid) -> int:
    return total + event.cents


def infer(event: Event) -> None:
    types = assert_type(EventTypes(Payment), EventTypes[Paid | Refunded])
    assert_type(EventTypes(Paid | Refunded), EventTypes[Paid | Refunded])
    assert_type(EventTypes(PaidOr[Refunded]), EventTypes[Paid | Refunded])
    assert_type(EventTypes(Described), EventTypes[Paid | Refunded])
    assert_type(types.decode(event), Paid | Refunded | None)
    assert_type(event.parse(Only), Paid)
    assert_type(types.names(Payment), tuple[str, ...])
    types.add(Only, name="paid")
    types.add(int)  # type: ignore[arg-type]
    types.encode("text")  # type: ignore[arg-type]


def with_trio(conn: Connection) -> None:
    handlers = Handlers(EventTypes(Payment))

    @handlers.on(Payment, Paid | Refunded, PaidOr[Refunded], Described, "Noted", "order-placed.v2")
    async def handle(event: TypedEvent[Payment]) -> None:
        assert_type(event.body, Paid | Refunded)

    handlers.on(1)  # type: ignore[arg-type]
    instrument(conn).traced(handlers).on(Payment)
    totals = Aggregates(conn, EventTypes(Payment), initial=int, evolve=evolve, metadata=lambda: frozendict(user="ana"))
    assert_type(totals, Aggregates[int, Paid | Refunded])
    Aggregates(conn, EventTypes(Payment), initial=int, evolve=forgets_a_type)  # type: ignore[arg-type]


def with_asyncio(conn: aio.Connection) -> None:
    handlers = aio.Handlers(EventTypes(Payment))

    @handlers.on(Payment, Paid | Refunded, PaidOr[Refunded], Described, "Noted")
    async def handle(event: TypedEvent[Payment]) -> None: ...

    handlers.on(1)  # type: ignore[arg-type]
    totals = aio.Aggregates(conn, EventTypes(Payment), initial=int, evolve=evolve)
    assert_type(totals, aio.Aggregates[int, Paid | Refunded])


def with_threads(conn: blocking.Connection) -> None:
    handlers = blocking.Handlers(EventTypes(Payment))

    @handlers.on(Payment, Paid | Refunded, PaidOr[Refunded], Described, "Noted")
    def handle(event: TypedEvent[Payment]) -> None: ...

    handlers.on(1)  # type: ignore[arg-type]
    totals = blocking.Aggregates(conn, EventTypes(Payment), initial=int, evolve=evolve)
    assert_type(totals, blocking.Aggregates[int, Paid | Refunded])


def replace(metadata: StreamMetadata) -> None:
    assert_type(copy.replace(metadata, max_count=1), StreamMetadata)
    assert_type(dataclasses.replace(metadata, max_count=1), StreamMetadata)
