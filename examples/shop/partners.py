"""Side effects. They happen at least once, so each has an idempotency key."""

import os

import httpx

from trio_extreme import ALL, TypedEvent, aio, idempotency_key

from .events import ORDERS, OrderPlaced, types

http = httpx.AsyncClient(base_url=os.environ["PARTNER_URL"])
receipts = aio.Handlers(types)
picking = aio.Handlers(types, strict=False)  # it also gets the events of other services


async def send(path: str, event: TypedEvent[OrderPlaced]) -> None:
    response = await http.post(path, json=vars(event.body), headers={"Idempotency-Key": idempotency_key(event, path)})
    response.raise_for_status()


@receipts.on(OrderPlaced)
async def send_receipt(event: TypedEvent[OrderPlaced]) -> None:
    await send("/mail", event)


@picking.on(OrderPlaced)
async def pick(event: TypedEvent[OrderPlaced]) -> None:
    if event.stream.startswith("orders-"):
        await send("/warehouse", event)


def make_mailer(conn: aio.Connection) -> aio.Outbox:
    return aio.Outbox(conn, "mailer", receipts, filter=ORDERS)


def make_warehouse(conn: aio.Connection) -> aio.GroupListener:
    """Consume a persistent subscription. All replicas share its events, in any order."""
    return aio.GroupListener(conn, ALL, "warehouse", picking, concurrency=4)
