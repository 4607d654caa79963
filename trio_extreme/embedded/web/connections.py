"""The connections to a node's web interface."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

import trio

from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.requests.clients import NeverAnswered
from trio_extreme.embedded.storage.committer import Committer
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.web.http import Web
from trio_extreme.net.http import PATIENCE, Request, Response, serve
lazy from trio_extreme.embedded.grpc.connection import GrpcConnection

_GIVE_UP = 10.0
"""Seconds after which servers up to 5.0 answer 408 to a request that failed internally."""
_FOREVER = 60.0
"""Later servers never answer. This is longer than clients wait."""
_HTTP_2 = b"PRI * HTTP/2.0"


class HttpStream(trio.abc.Stream):
    """A stream that can peek at its first bytes, and blocks while the node is paused."""

    def __init__(self, stream: trio.abc.Stream, injector: FaultInjector) -> None:
        self._stream = stream
        self._injector = injector
        self._first = b""

    async def peek(self, size: int) -> bytes:
        """Return the first bytes, at least this many unless the stream ends before. Raises as `receive_some` does."""
        while len(self._first) < size and (data := await self._stream.receive_some()):
            self._first += data
        return self._first  # noqa: ASYNC910 - the first call always receives

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if not self._first:
            data = await self._stream.receive_some(max_bytes)
            if self._injector.stopped:
                await self._injector.wait_unpaused()
            return data
        await self._injector.wait_unpaused()
        first, self._first = self._first[:max_bytes], b"" if max_bytes is None else self._first[max_bytes:]
        return first

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        if self._injector.stopped:
            await self._injector.wait_unpaused()
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()


class HttpConnections:
    """All open connections to the web interface. `serve_grpc` serves those that speak HTTP/2."""

    def __init__(
        self,
        web: Web,
        injector: FaultInjector,
        committer: Committer,
        serve_grpc: Callable[[trio.abc.Stream], Awaitable[None]],
    ) -> None:
        self._web = web
        self._serve_grpc = serve_grpc
        self._injector = injector
        self._committer = committer
        self._open: dict[trio.CancelScope, None] = {}
        self.grpc: dict[GrpcConnection, None] = {}

    async def serve(self, stream: trio.abc.Stream) -> None:
        """Answer requests until either side closes the stream. Any exception is a bug."""
        with self.until_cut():
            peeked = HttpStream(stream, self._injector)
            try:
                first = b""
                with suppress(trio.BrokenResourceError), trio.move_on_after(PATIENCE):
                    first = await peeked.peek(len(_HTTP_2))
                await (self._serve_grpc(peeked) if first.startswith(_HTTP_2) else serve(peeked, self._answer))
            finally:
                await trio.aclose_forcefully(stream)

    @contextmanager
    def until_cut(self) -> Iterator[trio.CancelScope]:
        """Cancel the block when `cut` is called."""
        with trio.CancelScope() as scope:
            self._open[scope] = None
            try:
                yield scope
            finally:
                del self._open[scope]

    def cut(self) -> None:
        """Close all connections at once."""
        for scope in self._open:
            scope.cancel()

    async def _answer(self, request: Request) -> Response:
        """Answer a request. Like a frame, the answer waits for the disk and for any injected delay."""
        await trio.lowlevel.checkpoint()
        if refusal := self._web.guard(request):
            return refusal
        try:
            if self._web.page is not None and request.target.startswith("/web/"):
                return self._web.guard_page(request) or await self._web.page(request)
            response = await self._web.wait_for_answer(request)
        except StorageError as error:
            self._committer.fail(error)
            return Response(500)
        except NeverAnswered:
            await trio.sleep(_GIVE_UP if self._web.rules.times_out else _FOREVER)
            return self._web.empty(408)
        if self._web.reads_log(request):
            await self._committer.wait_durable()
        await trio.sleep(self._injector.delay)
        return response
