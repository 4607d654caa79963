"""Side effects. They happen at least once, so the event's id is their idempotency key."""

import os

import httpx

from trio_extreme import ALL, END, DeadLetter, PostgresCheckpoints, TypedEvent, aio

from .events import ORDERS, OrderPlaced, types
from .settings import database_url

http = httpx.AsyncClient(base_url=os.environ["PARTNER_URL"])
receipts = aio.Handlers(types)
picking = aio.Handlers(types, strict=False)  # it also gets the events of other services


async def send(path: str, event: TypedEvent[OrderPlaced]) -> None:
    response = await http.post(path, json=vars(event.body), headers={"Idempotency-Key": str(event.id)})
    response.raise_for_status()


@receipts.on(OrderPlaced)
async def send_receipt(event: TypedEvent[OrderPlaced], _db: object) -> None:
    await send("/mail", event)


@picking.on(OrderPlaced)
async def pick(event: TypedEvent[OrderPlaced]) -> None:
    if event.stream.startswith("orders-"):
        await send("/warehouse", event)


def make_mailer(conn: aio.Connection) -> aio.Listener:
    return aio.Listener(
        conn,
        ALL,
        receipts,
        filter=ORDERS,
        checkpoints=PostgresCheckpoints(database_url),  # each version would send all mail again
        name="mailer",
        start=END,  # skip the orders from before its first start
        standby=True,
        on_error=DeadLetter(),
    )


def make_warehouse(conn: aio.Connection) -> aio.GroupListener:
    """Consume a persistent subscription. All replicas share its events, in any order."""
    return aio.GroupListener(conn, ALL, "warehouse", picking, concurrency=4)
