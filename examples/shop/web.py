"""One replica: its routes and its listeners."""

import logging
from collections.abc import AsyncIterator
from typing import Annotated
from uuid import UUID

import psycopg
from fastapi import FastAPI, HTTPException, Query, Request, Response
from fastapi.responses import JSONResponse

from trio_extreme import ConnectionClosed, TemporaryError, aio

from . import partners, reports
from .events import OrderPlaced, types
from .settings import conn, database_url

MAX_ORDERS = 100
logger = logging.getLogger(__name__)

# The state of a customer's stream is the number of its orders.
orders = aio.Aggregates(conn, types, initial=lambda: 0, evolve=lambda placed, _event: placed + 1)
listener = reports.make_listener(conn)
mailer = partners.make_mailer(conn)
warehouse = partners.make_warehouse(conn)


@aio.lifespan
async def lifespan(app: FastAPI) -> AsyncIterator[None]:  # noqa: ASYNC900
    async with conn, aio.run_listeners(listener, mailer, warehouse, start_timeout=30) as app.state.running:
        await listener.catch_up()  # never serve a half-built read model
        yield  # noqa: ASYNC119


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{customer}")
async def order(customer: UUID, id: UUID, item: Annotated[str, Query(pattern=r"^[\w -]{1,100}$")]) -> int:
    def place(placed: int) -> list[OrderPlaced]:
        if placed >= MAX_ORDERS:
            raise HTTPException(409, "too many orders")
        return [OrderPlaced(item)]

    result = await orders.decide(f"orders-{customer}", place, id=id)
    await listener.has_reached(result, within=2)  # the order is stored in any case
    return result.state


@app.get("/sales")
def sales() -> dict[str, int]:
    with psycopg.connect(database_url(), autocommit=True, connect_timeout=3) as db:
        return dict(db.execute(t"SELECT item, many FROM {reports.VERSION.schema:i}.sales").fetchall())


@app.get("/ready")
async def ready() -> Response:
    return JSONResponse(app.state.running.status, 200 if app.state.running.is_ready else 503)


@app.exception_handler(TemporaryError)
@app.exception_handler(ConnectionClosed)
@app.exception_handler(psycopg.OperationalError)
async def try_again(_request: Request, error: Exception) -> Response:
    logger.warning("status 503: %s", error)
    return Response(status_code=503)
