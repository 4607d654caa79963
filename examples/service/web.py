"""The HTTP interface: commands, a query, and the health check."""

from decimal import Decimal
from typing import Annotated
from uuid import UUID, uuid4

import trio
from fastapi import FastAPI, HTTPException, Path, Request
from fastapi.responses import JSONResponse
from pydantic import UUID4, BaseModel, Field

from trio_extreme import Aggregates, Connection, RunningListeners, TemporaryError

from .accounts import PREFIX, TYPES, Deposited, Overdrawn, Withdrawn, book, evolve
from .balances import Balances, Unavailable

COMMAND_TIME = 5.0
"""Seconds for a command. It must be less than the time that requests get to finish after SIGTERM."""

READ_MODEL_TIME = 2.0
"""Seconds for which the answer to a command waits until the read model shows it."""

Account = Annotated[str, Path(pattern="^[a-z0-9]{1,40}$")]


class Payment(BaseModel):
    """A request to move money. One that is repeated with the same `id`, account and operation is applied once.

    A client that may retry must send an `id`, because a request without one is always a new payment.
    """

    amount: Decimal = Field(gt=0, max_digits=12, decimal_places=2)
    id: UUID4 = Field(default_factory=uuid4)


def make_app(conn: Connection, balances: Balances, running: RunningListeners) -> FastAPI:
    """Return the application. All requests share one connection."""
    app = FastAPI()
    accounts = Aggregates(conn, TYPES, initial=Decimal, evolve=evolve, cache_size=100_000)
    for error in (TemporaryError, trio.TooSlowError, Unavailable):
        app.add_exception_handler(error, try_again)

    async def command(account: str, change: Deposited | Withdrawn, key: UUID, operation: str) -> dict[str, UUID]:
        # An id names one command, and a client may use the key of a withdrawal for the deposit that refunds it.
        name = f"{key}/{operation}"
        try:
            with trio.fail_after(COMMAND_TIME):
                written = await accounts.decide(PREFIX + account, lambda balance: book(change, balance), id=name)
        except Overdrawn as error:
            raise HTTPException(409, str(error)) from None
        await balances.listener.has_reached(written, within=READ_MODEL_TIME)
        return {"id": key}

    @app.post("/accounts/{account}/deposits")
    async def deposit(account: Account, payment: Payment) -> dict[str, UUID]:
        return await command(account, Deposited(payment.amount), payment.id, "deposit")

    @app.post("/accounts/{account}/withdrawals")
    async def withdraw(account: Account, payment: Payment) -> dict[str, UUID]:
        return await command(account, Withdrawn(payment.amount), payment.id, "withdrawal")

    @app.get("/accounts/{account}")
    async def show(account: Account) -> dict[str, Decimal]:
        balance = await balances.of(account)
        if balance is None:
            raise HTTPException(404, f"there is no account {account}")
        return {"balance": balance}

    @app.get("/health")
    async def health() -> JSONResponse:
        # The database comes first, because the server may be lost while the query runs.
        is_ready = await balances.is_reachable() and running.is_ready
        return JSONResponse(running.status, 200 if is_ready else 503)

    return app


def try_again(_request: Request, _error: Exception) -> JSONResponse:
    """Answer a request that failed because a server is away. A command may or may not have been carried out."""
    return JSONResponse({"detail": "try again, a command with the same id"}, 503, {"Retry-After": "1"})
