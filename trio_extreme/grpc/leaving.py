"""Leaving a group over gRPC. Cancelling a call discards the acks and the events that are on their way.

The protocol confirms neither, so the consumers of `consuming.py` and the spare joins of `joining.py` stay a little
longer.
"""

from contextlib import suppress

import trio

from trio_extreme.engine.mailbox import Returns
from trio_extreme.grpc.calls import ChannelLost
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.events import split_events
from trio_extreme.grpc.exchange import Carrier

PROXY_LAG = 0.05
"""Seconds for the last acks to reach their group. Proxies and servers answer a ping before they pass acks on."""

_BURST = 32 * 1024
"""If this many bytes arrive during one wait, flow control may be holding back more events."""


async def leave(session: Carrier, call: ClientCall, returns: Returns | None) -> None:
    """Cancel a confirmed call once the server should have read its acks, and `returns` has the call's events."""
    queued = session.acks_queued
    try:
        if returns is not None:
            call.on_receive = lambda: give_back(returns, call.take_nowait())
            give_back(returns, call.take_nowait())
        while True:
            received = call.bytes_received
            with suppress(ChannelLost):
                await session.channel.flushed()
                await session.channel.ping()
            await trio.sleep(PROXY_LAG)
            session.acks_arrived = max(session.acks_arrived, queued)
            if returns is None or call.bytes_received - received < _BURST:
                return
    finally:
        call.cancel()


def give_back(returns: Returns, messages: list[bytes]) -> None:
    """Pass on the events among these messages."""
    for item in split_events(messages):
        if isinstance(item, list):
            returns.give_back(item)
