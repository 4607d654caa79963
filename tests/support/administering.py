"""An `Admin` over each protocol. Over gRPC it gets no HTTP/1.1, as at a proxy's port."""

from contextlib import asynccontextmanager

import trio

from trio_extreme import open_admin

PROTOCOLS = ("http", "grpc")

URL = "esdb://admin:hidden-word@db:2113?tls=false"
LIST, REPLAY = "PersistentSubscriptions/List", "PersistentSubscriptions/ReplayParked"


class Http2Only(trio.abc.Stream):
    """A stream whose peer hangs up on anything but HTTP/2."""

    def __init__(self, stream):
        self._stream = stream
        self._has_begun = self._has_hung_up = False

    async def send_all(self, data):
        if not self._has_begun and not bytes(data).startswith(b"PRI * HTTP/2.0"):
            self._has_hung_up = True
            raise trio.BrokenResourceError
        self._has_begun = True
        await self._stream.send_all(data)

    async def receive_some(self, max_bytes=None):
        if not self._has_hung_up:
            return await self._stream.receive_some(max_bytes)
        await trio.lowlevel.checkpoint()
        return b""

    async def wait_send_all_might_not_block(self):
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self):
        await self._stream.aclose()


def http2_only(connect):
    async def connect_to_proxy(host, port):
        return Http2Only(await connect(host, port))

    return connect_to_proxy


@asynccontextmanager
async def admin_of(node, protocol, **changes):
    settings = node.settings.replace(port=node.http_port, grpc=protocol == "grpc", **changes)
    async with open_admin(settings, connect=http2_only(node.connect) if settings.grpc else node.connect) as admin:
        yield admin
