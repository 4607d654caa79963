"""A user's web services with `aio.lifespan`: they are type-checked, with strict settings, and never run.

Each `type: ignore` is a mistake that must be found: strict settings report an ignore that is not needed.
"""

from collections.abc import AsyncGenerator, AsyncIterator
from typing import TypedDict, assert_type

from fastapi import APIRouter, FastAPI
from starlette.applications import Starlette

from trio_extreme import Event, MemoryCheckpoints, aio

conn = aio.open_connection("esdb://localhost:2113")


async def handle(event: Event) -> None:
    print(event.type)


listener = aio.Listener(conn, "orders", handle, checkpoints=MemoryCheckpoints())


class State(TypedDict):
    running: aio.RunningListeners


@aio.lifespan
async def without_state(app: FastAPI) -> AsyncIterator[None]:  # noqa: ASYNC900 - a context manager
    async with conn, aio.run_listeners(listener, start_timeout=30) as app.state.running:
        yield  # noqa: ASYNC119 - a context manager


@aio.lifespan
async def with_state(_app: Starlette) -> AsyncGenerator[State]:  # noqa: ASYNC900 - a context manager
    async with conn, aio.run_listeners(listener) as running:
        yield {"running": running}  # noqa: ASYNC119 - a context manager


on_fastapi = FastAPI(lifespan=without_state)
on_fastapi_with_state = FastAPI(lifespan=with_state)
on_starlette = Starlette(lifespan=with_state)
router = APIRouter(lifespan=without_state)


async def enter() -> None:
    async with with_state(on_starlette) as state:
        assert_type(state, State)
    without_state(on_starlette)  # type: ignore[arg-type]


async def without_yield(_app: FastAPI) -> None:
    pass


aio.lifespan(without_yield)  # type: ignore[arg-type]
