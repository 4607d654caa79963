"""The node's side of one HTTP/2 connection: the bytes between a client and the calls, where faults act."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio
from h2.errors import ErrorCodes

from trio_extreme.embedded.grpc.http2 import Http2Connection, Http2Request, RequestReset
from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.requests.clients import Client
from trio_extreme.embedded.versions import ServerVersion
from trio_extreme.grpc import frames
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.wire.framing import Frame

_KEEP_ALIVE = 10.0
"""Seconds between pings to a client with open calls, and seconds that it has to answer."""
_LINGER = 1.0
"""Seconds that a client has to close its connection after a GOAWAY and the last call."""


class GrpcConnection(Http2Connection):
    """One client that is connected. `answer` serves each of its calls."""

    is_call = False
    # Calls have their own, because several can be answered at a time.
    asked: Frame | None = None

    def __init__(
        self,
        stream: trio.abc.Stream,
        answer: Callable[[Http2Request, GrpcConnection], Awaitable[None]],
        version: ServerVersion,
        injector: FaultInjector,
    ) -> None:
        super().__init__(stream, on_request=self._start_call)
        self.client = Client(version, self.queue, self.hang_up)
        #: True once the node sends nothing more.
        self.hanging_up = False
        #: The number of chunks that a fault is delaying.
        self.delayed_frames = 0
        self._is_going_away = False
        self._answer = answer
        self._injector = injector
        self._calls: trio.Nursery

    async def serve(self) -> None:
        """Serve the client until either side closes."""
        async with open_plain_nursery() as self._calls:
            self._calls.start_soon(self._keep_alive)
            await self.run()
            self.cut()

    async def _keep_alive(self) -> None:
        """Drop a client that has disappeared, so that its groups give their events to other consumers."""
        with suppress(RequestReset):
            while True:
                await trio.sleep(_KEEP_ALIVE)
                if self._requests and not self._injector.stopped:
                    heard_at = self.heard_at
                    with trio.move_on_after(_KEEP_ALIVE + self._injector.delay) as scope:
                        await self.ping()
                    # On a slow link the answer waits behind an upload, whose bytes count too.
                    is_silent = scope.cancelled_caught and self.heard_at == heard_at
                    if is_silent and not (self._injector.stopped or self.hanging_up):
                        self.cut()

    def _start_call(self, request: Http2Request) -> None:
        if self._is_going_away:
            self.remove(request)
        elif not self.hanging_up:
            self._calls.start_soon(self._answer, request, self)

    def flush(self) -> None:
        """Queue the frames that `h2` has produced, or pass them to an active fault."""
        self._pass_on(self.h2.data_to_send())

    def _pass_on(self, data: bytes) -> None:
        if data and self._injector.busy:
            self._injector.pass_on(self, data)
        elif data and not self.hanging_up:
            self.queue(data)

    def queue(self, data: bytes) -> None:
        """Hand data to the writer. A fault that delays data calls this afterwards."""
        super().queue(data)
        if self.hanging_up:
            self.hang_up()

    # --- for faults

    def cut(self) -> None:
        """Close the connection abruptly."""
        self._calls.cancel_scope.cancel()

    def hang_up(self) -> None:
        """Send nothing new, and close once the outbox is empty."""
        self.hanging_up = True
        if not self.delayed_frames:
            self.close_when_sent()

    def go_half_open(self) -> None:
        """Make the connection half-open: end all calls without notice, and ignore the client."""
        self.hanging_up = True
        for request in list(self._requests.values()):
            request.reset()

    def ask_to_leave(self) -> None:
        """Tell the client that the node is about to stop, as servers do on SIGTERM."""
        self.queue(_goaway(frames.MAX_31_BITS))

    def go_away(self) -> None:
        """Finish the calls that have arrived, ignore later ones, and then close, as a proxy does when it reloads."""
        if not self._is_going_away:
            self._is_going_away = True
            self._pass_on(_goaway(self.h2.highest_inbound_stream_id))
            self._calls.start_soon(self._close_after_last_call)

    async def _close_after_last_call(self) -> None:
        while self._requests:
            await self._request_ended.park()
        await trio.sleep(_LINGER)
        self.hang_up()

    def open_calls(self) -> list[tuple[str, Callable[[], None]]]:
        """Return the method of each open call, such as "Streams/Read", and a function that resets the call."""
        return [
            (request.headers.get(":path", "").rpartition(".")[2], partial(request.reset, ErrorCodes.INTERNAL_ERROR))
            for request in self._requests.values()
        ]


def _goaway(last_stream_id: int) -> bytes:
    """Return the frame that forbids new calls, and lets open ones continue. After its own, `h2` would not."""
    return frames.frame(frames.GOAWAY, 0, 0, frames.GOAWAY_FIELDS.pack(last_stream_id, ErrorCodes.NO_ERROR))
