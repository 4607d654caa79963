"""The nursery in which the sessions with gRPC servers run."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from trio_extreme.engine.engine import Translate
from trio_extreme.gateway.exchange import Exchange
from trio_extreme.gateway.session import GrpcSession
from trio_extreme.gateway.unanswered import UnansweredAppends
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.transport import Address


@asynccontextmanager
async def open_gateway(*, secure: bool, deadline: float = 30.0) -> AsyncIterator[Translate]:
    """Yield the function that turns a stream to a gRPC server into one that has the engine's frames.

    A call is cancelled if its request has no answer after `deadline` seconds.
    """
    session: GrpcSession | None = None
    unanswered = UnansweredAppends(deadline)
    async with open_plain_nursery() as nursery:

        async def translate(stream: trio.abc.Stream, address: Address) -> trio.abc.Stream:
            nonlocal session
            if session is not None:
                session.close()
            session = GrpcSession(Exchange(stream, str(address), secure=secure), unanswered, deadline)
            # This takes no time, and only a session that runs closes its stream.
            with trio.CancelScope(shield=True):
                await nursery.start(session.run)
            return session

        try:
            yield translate
        finally:
            if session is not None:
                session.close()
