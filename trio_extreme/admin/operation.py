"""The operations of an `Admin`: each has a form for HTTP and one for gRPC."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import trio

from trio_extreme.admin.grpc import Grpc
from trio_extreme.admin.http import Web
from trio_extreme.admin.requests import AdminRequest
from trio_extreme.net.nursery import open_plain_nursery

_SILENCE = 1.0
"""Seconds without an answer after which a read checks whether it will ever get one."""


@dataclass(frozen=True, repr=False)
class Operation[T]:
    """One read or one change. Both functions have the same result and the same errors."""

    request: AdminRequest
    over_http: Callable[[Web], Awaitable[T]]
    over_grpc: Callable[[Grpc], Awaitable[T]]
    #: True if the web interface cannot do it. `over_http` then only explains that to a user without gRPC.
    needs_grpc: bool = False
    #: True if it concerns the node that is asked, and so must not go to the leader.
    is_for_node: bool = False


def change(request: AdminRequest, method: str, /, **options: Any) -> Operation[None]:
    """Return the operation that sends a request over HTTP, or calls a gRPC method with these options."""

    async def over_grpc(grpc: Grpc) -> None:
        await grpc.send(request, method, **options)

    return Operation(request, lambda web: web.send(request), over_grpc)


@asynccontextmanager
async def watching_silence(check: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Run `check` each second while a block waits. Servers never answer some reads, and `check` raises the reason."""

    async def watch() -> None:
        while True:
            await trio.sleep(_SILENCE)
            await check()

    async with open_plain_nursery() as nursery:
        nursery.start_soon(watch)
        yield
        nursery.cancel_scope.cancel()
