"""Leaving a group over gRPC. Cancelling a call discards the acks and the events that are on their way.

The protocol confirms neither, so the consumers of `consuming.py` and the spare joins of `joining.py` stay a little
longer. The server can still send a new event while the cancellation is on its way, so `Returns` also learns where the
stream has ended before that.
"""

from contextlib import suppress
from functools import partial

import trio

from trio_extreme.engine.mailbox import Returns
from trio_extreme.errors import StreamNotFound, TrioExtremeError
from trio_extreme.grpc.calls import ChannelLost
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.events import split_events
from trio_extreme.grpc.exchange import Carrier, Exchange
from trio_extreme.model.values import ALL, Position
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.reading import LAST, LOG_END, ReadAll, ReadStream

PROXY_LAG = 0.05
"""Seconds for the last acks to reach their group. Proxies and servers answer a ping before they pass acks on."""

_BURST = 32 * 1024
"""If this many bytes arrive during one wait, flow control may be holding back more events."""


async def leave(exchange: Exchange, stream: str, call: ClientCall, returns: Returns | None) -> None:
    """Cancel a confirmed call once the server should have read its acks, and `returns` has the call's events."""
    session = exchange.session
    queued = session.acks_queued
    last = None
    try:
        if returns is not None:
            call.on_receive = lambda: give_back(returns, call.take_nowait())
            give_back(returns, call.take_nowait())
        while True:
            received = call.bytes_received
            async with open_plain_nursery() as nursery:
                nursery.start_soon(_until_sent, session)
                if returns is not None:
                    last = await _find_last(exchange, stream)
            await trio.sleep(PROXY_LAG)
            session.acks_arrived = max(session.acks_arrived, queued)
            if returns is None or call.bytes_received - received < _BURST:
                return
    finally:
        call.cancel()
        if returns is not None and last is not None:
            returns.give_back_after(last)


async def _until_sent(session: Carrier) -> None:
    with suppress(ChannelLost):
        await session.channel.flushed()
        await session.channel.ping()


async def _find_last(exchange: Exchange, stream: str) -> int | Position | None:
    """Return the last event of a group's stream, or None if the server does not show it."""
    ask = partial(exchange.session.ask, credentials=exchange.credentials)
    try:
        if stream == ALL:
            end = (await ask(ReadAll(LOG_END, 1, backwards=False, resolve_links=False, require_master=False))).at
            return Position(end.commit, end.prepare)
        read = ReadStream(stream, LAST, 1, backwards=True, resolve_links=False, require_master=False)
        return (await ask(read)).last_number
    except StreamNotFound:
        return -1  # noqa: ASYNC910 - the failed call was a checkpoint
    except RetryLater, TrioExtremeError:
        return None  # noqa: ASYNC910 - likewise


def give_back(returns: Returns, messages: list[bytes]) -> None:
    """Pass on the events among these messages."""
    for item in split_events(messages):
        if isinstance(item, list):
            returns.give_back(item)
