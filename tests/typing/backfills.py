"""A user's backfills with each API: they are type-checked, with strict settings, and never run.

Each `type: ignore` is a mistake that must be found: strict settings report an ignore that is not needed.
"""

from typing import assert_type

from trio_extreme import Event, Listener, Position, PostgresTransaction, aio, blocking

FILL = "UPDATE orders SET type = %s WHERE number = %s"


async def with_trio(listener: Listener) -> None:
    async def fill(event: Event, db: PostgresTransaction) -> None:
        db.defer(FILL, [event.type, event.number])

    assert_type(await listener.patch(fill, atomic=True), int | Position | None)


async def with_asyncio(listener: aio.Listener) -> None:
    async def fill(event: Event, db: aio.PostgresTransaction) -> None:
        await db.execute(FILL, [event.type, event.number])

    assert_type(await listener.patch(fill, first=5, atomic=True), int | Position | None)
    await listener.patch(fill, atomic="yes")  # type: ignore[arg-type]


def with_threads(listener: blocking.Listener) -> None:
    def fill(event: Event, db: blocking.PostgresTransaction) -> None:
        db.execute(FILL, [event.type, event.number])

    assert_type(listener.patch(fill, atomic=True), int | Position | None)
