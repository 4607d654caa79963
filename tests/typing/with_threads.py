"""A user's blocking program: it is type-checked, with strict settings, and never run.

Each `type: ignore` is a mistake that must be found: strict settings report an ignore that is not needed.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import assert_type

from trio_extreme import (
    Event,
    EventTypes,
    LogEvent,
    MemoryCheckpoints,
    NewEvent,
    PersistentEvent,
    UserDetails,
    WriteResult,
    aio,
    blocking,
)

handlers = blocking.Handlers()


@dataclass
class Deposited:
    amount: int


def evolve(total: int, event: Deposited) -> int:
    return total + event.amount


class Store(blocking.TransactionalCheckpoints[list[str]]):
    def load(self, name: str) -> str | None:
        return name

    @contextmanager
    def begin(self, name: str) -> Iterator[list[str]]:
        yield [name]

    def replace(self, db: list[str], name: str, checkpoint: str) -> str | None:
        db.append(checkpoint)
        return name


@handlers.on("Placed")
def handle(event: Event, db: blocking.SqliteTransaction) -> None:
    assert_type(db.execute("insert into seen values (?)", [event.number]), int)


def main(url: str) -> None:
    with blocking.open_connection(url) as conn, blocking.open_admin(url) as admin:
        assert_type(conn, blocking.Connection)
        assert_type(conn.append("orders", NewEvent("Placed")), WriteResult)
        assert_type(admin.users(), list[UserDetails])
        for page in conn.read_all().pages():
            assert_type(page, Sequence[LogEvent])
        with blocking.fail_after(1) as scope, conn.subscribe("orders") as events:
            assert_type(next(events), Event)
            assert_type(scope, blocking.CancelScope)
        with blocking.move_on_after(1), conn.subscribe_persistent("orders", "billing") as group:
            for event in group:
                group.ack(assert_type(event, PersistentEvent))
        with conn.transaction("orders", expected=0) as transaction:
            transaction.write([NewEvent("Placed")])

        types: EventTypes[Deposited] = EventTypes(Deposited)
        accounts = blocking.Aggregates(conn, types, initial=int, evolve=evolve)
        assert_type(accounts.decide("a", lambda total: [Deposited(total)]).state, int)
        blocking.Listener(conn, "orders", handle, checkpoints=Store()).run()
        blocking.Listener(conn, "orders", handlers, checkpoints=MemoryCheckpoints()).run()
    blocking.open_connection(url).close()


async def mistakes(conn: blocking.Connection, other: aio.Connection) -> None:
    await conn.ping()  # type: ignore[misc]
    conn.append("orders", "Placed")  # type: ignore[arg-type]
    conn.delete_stream("orders")  # type: ignore[call-arg]
    aiter(conn.read_stream("orders"))  # type: ignore[arg-type]
    blocking.Listener(other, "orders", handle, checkpoints=Store())  # type: ignore[arg-type]
    aio.Listener(other, "orders", handlers, checkpoints=MemoryCheckpoints())  # type: ignore[arg-type]
    aio.Listener(other, "orders", aio.Handlers(), checkpoints=Store())  # type: ignore[arg-type]
