"""An imitation of nginx's gRPC port with its default limits, in memory. tests/proxies has the real one."""

from collections import Counter
from contextlib import asynccontextmanager, suppress

import trio
from h2.errors import ErrorCodes

from tests.support.http2_client import Http2Client
from trio_extreme.embedded.grpc.http2 import Http2Connection, RequestReset
from trio_extreme.embedded.network.memory import memory_connection
from trio_extreme.grpc import frames
from trio_extreme.net.nursery import open_plain_nursery

SERVER = "nginx/1.22.1"


class Proxy:
    """`connect` is for `open_connection`. Whatever port a client asks for, it gets only HTTP/2."""

    def __init__(self, connect, nursery, *, max_body=1 << 20, max_requests=1000, timeout=60.0):
        self.max_body = max_body
        self.max_requests = max_requests
        #: Seconds for which the server may be silent in a call, and the client in a request that it has not ended.
        self.timeout = timeout
        #: How often each method was called, such as "Streams/Read".
        self.calls = Counter()
        #: How often a call was ended here, by the HTTP status that says why.
        self.refusals = Counter()
        self.frontends = []
        self._connect = connect
        self._nursery = nursery

    async def connect(self, host, port):
        await trio.lowlevel.checkpoint()
        ours, theirs = memory_connection()
        self._nursery.start_soon(self._serve, ours, host, port)
        return theirs

    def reload(self):
        for frontend in self.frontends:
            frontend.go_away()

    async def _serve(self, stream, host, port):
        async with trio.open_nursery() as nursery:
            frontend = Frontend(self, stream, lambda: self._connect(host, port), nursery)
            self.frontends.append(frontend)
            await frontend.run()
            self.frontends.remove(frontend)
            nursery.cancel_scope.cancel()


class Frontend(Http2Connection):
    """One connection of a client."""

    def __init__(self, proxy, stream, connect, nursery):
        super().__init__(stream, on_request=self._accept)
        self._proxy = proxy
        self._connect = connect
        self._nursery = nursery
        self._accepted = 0
        self._last_stream_id = None
        self._backend = None
        self._connecting = trio.Lock()

    def go_away(self):
        if self._last_stream_id is None:
            self._last_stream_id = self.h2.highest_inbound_stream_id
            self.queue(frames.frame(frames.GOAWAY, 0, 0, frames.GOAWAY_FIELDS.pack(self._last_stream_id, 0)))

    def _accept(self, request):
        if self._last_stream_id is not None and request.id > self._last_stream_id:
            self.remove(request)
            return
        self._proxy.calls[request.headers[":path"].rpartition(".")[2]] += 1
        self._nursery.start_soon(self._forward, request)
        self._accepted += 1
        if self._accepted == self._proxy.max_requests:
            self.go_away()

    async def _open_upstream(self, headers):
        async with self._connecting:
            if self._backend is None or self._backend.error is not None:
                backend = Http2Client(await self._connect())
                with trio.CancelScope(shield=True):
                    await self._nursery.start(backend.run)
                self._backend = backend
            await self._backend.wait_for_turn()
            return self._backend.open_request(headers)

    async def _forward(self, request):
        call = ForwardedCall(self._proxy, request)
        with suppress(RequestReset):
            try:
                upstream = await self._open_upstream(request.headers)
            except OSError, RequestReset:
                call.refusal = 502
            else:
                await call.run(upstream)
            if call.refusal is not None and request.error is None:
                self._proxy.refusals[call.refusal] += 1
                await call.refuse()


class ForwardedCall:
    def __init__(self, proxy, request):
        self.refusal = None
        self._proxy = proxy
        self._request = request
        self._has_answered = False

    async def run(self, upstream):
        async with trio.open_nursery() as nursery:
            self._request.on_error = nursery.cancel_scope.cancel
            if self._request.error is None:
                nursery.start_soon(self._upload, upstream, nursery.cancel_scope)
                await self._download(upstream)
            nursery.cancel_scope.cancel()
        upstream.reset()

    async def refuse(self):
        if self._has_answered:
            self._request.reset(ErrorCodes.INTERNAL_ERROR)
        else:
            headers = {":status": str(self.refusal), "server": SERVER, "content-type": "text/html"}
            await self._request.send_headers(headers)
            await self._request.send(b"<html></html>", end=True)
            self._request.reset(ErrorCodes.NO_ERROR)

    async def _upload(self, upstream, scope):
        size = 0
        with suppress(RequestReset):
            while True:
                data = None
                with trio.move_on_after(self._proxy.timeout):
                    data = await self._request.receive()
                if data is None or (size := size + len(data)) > self._proxy.max_body:
                    self.refusal = 408 if data is None else 413
                    scope.cancel()
                    return
                await upstream.send(data, end=not data)
                if not data:
                    return

    async def _download(self, upstream):
        request = self._request
        try:
            while True:
                with trio.fail_after(self._proxy.timeout):
                    data = await upstream.receive()
                if not self._has_answered:
                    self._has_answered = True
                    is_all = not (data or upstream.trailers)
                    await request.send_headers(upstream.headers | {"server": SERVER}, end=is_all)
                if not data:
                    break
                await request.send(data)
            if upstream.trailers:
                await request.send_headers(upstream.trailers, end=True)
            request.reset(ErrorCodes.NO_ERROR)
        except trio.TooSlowError:
            self.refusal = 504
        except RequestReset:
            self.refusal = 502


@asynccontextmanager
async def open_proxy(connect, **limits):
    async with open_plain_nursery() as nursery:
        yield Proxy(connect, nursery, **limits)
        nursery.cancel_scope.cancel()
