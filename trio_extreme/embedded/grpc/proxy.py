"""A proxy before a node's gRPC port, whose connections outlive the node: `node.faults.proxy()`."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple, Protocol, cast

import trio
from h2.errors import ErrorCodes

from trio_extreme.embedded.grpc.http2 import Http2Connection, Http2Request, RequestReset
from trio_extreme.embedded.grpc.server import GrpcServer
from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.embedded.web.connections import HttpConnections
from trio_extreme.errors import refuse
from trio_extreme.model.cleartext import in_memory


class Backend(NamedTuple):
    """The parts of a node that a proxy uses."""

    server: GrpcServer
    connections: HttpConnections
    injector: FaultInjector
    is_down: Callable[[], bool]


class _Node(Protocol):
    def as_backend(self) -> Backend: ...


class Proxy:
    """A proxy without TLS. It answers pings itself, and passes each call to the node that it leads to at that moment.

    Like Traefik, it reports a broken call whose request is still open only when the client sends more.
    """

    def __init__(self, backend: Backend, status: int, nursery: trio.Nursery) -> None:
        if isinstance(status, bool) or status not in range(400, 600):
            refuse("status", "an HTTP status from 400 to 599", status)
        self._backend = backend
        self._status = status
        self._nursery = nursery

    @in_memory
    async def connect(self, host: str, port: int) -> trio.abc.Stream:  # noqa: ARG002 - it has one port
        """Open an in-memory stream to the proxy. Pass this method as `connect=`, with a gRPC address."""
        await trio.lowlevel.checkpoint()
        ours, theirs = memory_connection()
        self._nursery.start_soon(self._serve, ours)
        return theirs

    def switch(self, node: _Node) -> None:
        """Pass new calls to another node, such as an upgraded or a restored one. Open calls stay where they are."""
        self._backend = node.as_backend()

    async def _serve(self, stream: trio.abc.Stream) -> None:
        async with trio.open_nursery() as calls:
            await Http2Connection(stream, on_request=lambda request: calls.start_soon(self._forward, request)).run()
            calls.cancel_scope.cancel()

    async def _forward(self, request: Http2Request) -> None:
        backend = self._backend
        forwarded = _Forwarded(request, backend.injector)
        with suppress(RequestReset):
            if not backend.is_down():
                with backend.connections.until_cut() as scope:
                    await backend.injector.wait_unpaused()
                    await backend.server.answer(cast("Http2Request", forwarded), scope.cancel)
                    return
                await request.receive()
            if not forwarded.has_answered:
                # A call that has reached the node did not lack a route.
                status = self._status if backend.is_down() and not forwarded.has_arrived else 502
                await request.send_headers({":status": str(status), "content-type": "text/plain"}, end=True)
            request.reset(ErrorCodes.INTERNAL_ERROR if forwarded.has_answered else ErrorCodes.NO_ERROR)


class _Forwarded:
    """A request as the node gets it: nothing passes while the node is paused."""

    def __init__(self, request: Http2Request, injector: FaultInjector) -> None:
        self.headers = request.headers
        self.reset = request.reset
        self.has_arrived = False
        self.has_answered = False
        self.on_error: Callable[[], object] = lambda: None
        request.on_error = lambda: self.on_error()  # noqa: PLW0108 - the node sets it later
        self._request = request
        self._injector = injector

    @property
    def ended(self) -> bool:
        return self._request.ended

    async def receive(self) -> bytes:
        self.has_arrived = True
        data = await self._request.receive()
        await self._injector.wait_unpaused()
        return data

    async def send_headers(self, headers: Mapping[str, str], *, end: bool = False) -> None:
        await self._injector.wait_unpaused()
        self.has_answered = True
        await self._request.send_headers(headers, end=end)

    async def send(self, data: bytes, *, end: bool = False) -> None:
        await self._injector.wait_unpaused()
        await self._request.send(data, end=end)
