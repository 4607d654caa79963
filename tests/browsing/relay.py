"""A relay with latency on a loopback port, for a command in another process."""

from concurrent.futures import Future
from contextlib import contextmanager, suppress
from threading import Thread

import trio

from tests.cli.shell import TIMEOUT
from tests.support.link import open_link


async def _copy(source, target):
    async with target:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                await target.send_all(data)


@contextmanager
def relaying(port, *, round_trip):
    """Yield a port that leads to `port`, with these seconds for the way there and back."""
    scope, started = trio.CancelScope(), Future()

    async def run():
        async def relay(client):
            server = await link.connect("127.0.0.1", port)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_copy, client, server)
                nursery.start_soon(_copy, server, client)

        with scope:
            async with open_link(trio.open_tcp_stream, round_trip=round_trip) as link:
                listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
                started.set_result((listeners[0].socket.getsockname()[1], trio.lowlevel.current_trio_token()))
                await trio.serve_listeners(relay, listeners)

    thread = Thread(target=trio.run, args=[run])
    thread.start()
    relayed, token = started.result(TIMEOUT)
    try:
        yield relayed
    finally:
        token.run_sync_soon(scope.cancel)
        thread.join(TIMEOUT)
