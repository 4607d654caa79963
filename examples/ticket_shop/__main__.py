"""The routes. After a 503, or without an answer, a client sends the same request again."""

import asyncio
import os
import time
from functools import partial
from typing import Annotated

import uvicorn
from fastapi import Body, FastAPI, Response

from trio_extreme import StreamDeleted, TemporaryError

from . import customers, domain
from .orders import query, run, seats

HOLD = float(os.environ.get("HOLD_SECONDS", "600"))

app = FastAPI()
app.add_exception_handler(domain.Refused, lambda _, error: Response(str(error), 409))
app.add_exception_handler(StreamDeleted, lambda *_: Response("the customer was erased", 410))
app.add_exception_handler(TemporaryError, lambda *_: Response(status_code=503))


@app.put("/seats/{seat}/orders/{order}", status_code=202)
async def reserve(seat: str, order: str) -> None:
    new = domain.Reserved(seat, order, time.time() + HOLD)
    await seats.decide(f"seat-{seat}", partial(domain.reserve, new), id=order)


@app.get("/seats/{seat}/orders")
def orders_of(seat: str) -> dict[str, str]:
    return dict(query("SELECT id, status FROM orders WHERE seat = ?", seat))


@app.put("/customers/{name}")
async def register(name: str, email: Annotated[str, Body()], request: Annotated[str, Body()]) -> None:
    await customers.register(name, email, request)


@app.get("/customers/{name}")
async def show(name: str) -> str | None:
    return await customers.email_of(name)


@app.delete("/customers/{name}", status_code=202)
async def erase(name: str) -> None:
    await customers.people.decide(f"customer-{name}", domain.erase)


if __name__ == "__main__":
    asyncio.run(run(uvicorn.Server(uvicorn.Config(app, port=int(os.environ.get("PORT", "8000")))).serve))
