"""The application: what a worker opens and runs, its commands and its query."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from decimal import Decimal
from uuid import UUID

from fastapi import FastAPI, HTTPException
from sqlalchemy import exc, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from examples.service.accounts import PREFIX, TYPES, Deposited, Overdrawn, Withdrawn, book, evolve
from examples.service.web import COMMAND_TIME, READ_MODEL_TIME, Account, Payment, try_again
from trio_extreme import SubscriptionDropped, TemporaryError, aio

from .balances import balance_of, make_listener

logging.basicConfig(level=logging.INFO, format="%(levelname)s [%(process)d] %(name)s: %(message)s")

# Nothing connects before the lifespan begins.
conn = aio.open_connection(os.environ["TRIO_EXTREME_URL"])
engine = create_async_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg"))
accounts = aio.Aggregates(conn, TYPES, initial=Decimal, evolve=evolve, cache_size=100_000)
listener = make_listener(conn, engine)


@aio.lifespan
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:  # noqa: ASYNC900 - a context manager
    """Keep the connection and the listener until the last request is answered."""
    try:
        async with conn, aio.run_listeners(listener, start_timeout=30):
            yield  # noqa: ASYNC119 - a context manager
    finally:
        await engine.dispose()


app = FastAPI(lifespan=lifespan)
for temporary in (TemporaryError, TimeoutError, exc.OperationalError, exc.TimeoutError):
    app.add_exception_handler(temporary, try_again)


async def command(account: str, change: Deposited | Withdrawn, id: UUID) -> dict[str, UUID]:
    """Book a change once, and wait briefly until queries show it."""
    try:
        async with asyncio.timeout(COMMAND_TIME):
            written = await accounts.decide(PREFIX + account, lambda balance: book(change, balance), id=id)
    except Overdrawn as error:
        raise HTTPException(409, str(error)) from None
    # The command has succeeded, even if the listener is late or has failed.
    with suppress(TimeoutError, SubscriptionDropped):
        async with asyncio.timeout(READ_MODEL_TIME):
            await listener.reached(written)
    return {"id": id}


@app.post("/accounts/{account}/deposits")
async def deposit(account: Account, payment: Payment) -> dict[str, UUID]:
    return await command(account, Deposited(payment.amount), payment.id)


@app.post("/accounts/{account}/withdrawals")
async def withdraw(account: Account, payment: Payment) -> dict[str, UUID]:
    return await command(account, Withdrawn(payment.amount), payment.id)


@app.get("/accounts/{account}")
async def show(account: Account) -> dict[str, Decimal]:
    balance = await balance_of(engine, account)
    if balance is None:
        raise HTTPException(404, f"there is no account {account}")
    return {"balance": balance}
