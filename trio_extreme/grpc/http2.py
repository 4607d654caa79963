"""HTTP/2 on a Trio stream, for both sides: many requests at a time, each a pair of byte streams with flow control.

Rule 1: only the writer task sends, so no cancelled caller can cut a frame.
Rule 2: each request has a window of its own, which opens as its data is taken. The connection's window always stays
open, so a slow reader stops the sender of its request, and no other.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings
import trio

Headers = list[tuple[bytes, bytes]]

READ_SIZE = 262_144
WINDOW = 4 * 1024 * 1024
"""Unread bytes of one request at which the peer has to wait."""
MAX_UNSENT = 262_144
"""Senders wait while this many bytes are in the outbox."""
MAX_REQUESTS = 100
"""The limit for open requests on one connection. The recorded servers have the same."""


class RequestReset(Exception):
    """The peer ended this request, or the whole connection, before its end. `code` is HTTP/2's, if there was one."""

    def __init__(self, reason: str, code: int | None = None) -> None:
        super().__init__(reason)
        self.code = code


class Http2Request:
    """One request and its answer. One task may send while another receives."""

    __slots__ = (
        "_connection",
        "_data",
        "_wake",
        "ended",
        "error",
        "headers",
        "id",
        "on_error",
        "sent_end",
        "taken",
        "trailers",
    )

    def __init__(self, connection: Http2Connection, id: int) -> None:
        self.id = id
        #: The peer's headers: of the request at a server, of the answer at a client. None until they arrive.
        self.headers: Headers | None = None
        #: The headers that follow the answer's data.
        self.trailers: Headers | None = None
        #: True once the peer has sent everything, and once we have.
        self.ended = self.sent_end = False
        self.error: RequestReset | None = None
        #: Called when the peer has ended the request before its end.
        self.on_error: Callable[[], object] = lambda: None
        #: Bytes that were taken since the window was opened last.
        self.taken = 0
        self._connection = connection
        self._data: deque[bytes] = deque()
        self._wake = trio.lowlevel.ParkingLot()

    async def receive_headers(self) -> Headers:
        """Wait for the peer's headers. Raises `RequestReset`."""
        while self.headers is None:
            await self._wait()
        return self.headers

    async def receive(self) -> bytes:
        """Return the data that has arrived, or b"" once the peer has sent everything. Raises `RequestReset`."""
        while not self._data:
            if self.ended:
                await trio.lowlevel.checkpoint()
                return b""
            await self._wait()
        data = b"".join(self._data)
        self._data.clear()
        self.taken += len(data)
        self._connection.open_window(self)
        return data

    async def send_headers(self, headers: Iterable[tuple[bytes, bytes]], *, end: bool = False) -> None:
        """Send the answer's headers, or its trailers, which end it."""
        self._check()
        self._connection.h2.send_headers(self.id, headers, end_stream=end)
        if end:
            self._connection.end(self)
        self._connection.flush()
        await self._connection.wait_for_room()

    async def send(self, data: bytes, *, end: bool = False) -> None:
        """Send data, as fast as the peer and the network take it. Raises `RequestReset`."""
        try:
            await self._send(memoryview(data), end=end)
        except h2.exceptions.StreamClosedError:
            raise RequestReset("the request has ended") from None

    async def _send(self, rest: memoryview, *, end: bool) -> None:
        connection = self._connection
        while True:
            self._check()
            room = min(connection.h2.local_flow_control_window(self.id), connection.h2.max_outbound_frame_size)
            if not rest or room > 0:
                piece, rest = rest[:room], rest[room:]
                connection.h2.send_data(self.id, bytes(piece), end_stream=end and not rest)
                if not rest:
                    if end:
                        connection.end(self)
                    break
            else:
                connection.flush()
                await connection.window_grew.park()
        connection.flush()
        await connection.wait_for_room()

    def reset(self, code: h2.errors.ErrorCodes = h2.errors.ErrorCodes.CANCEL) -> None:
        """End the request without waiting for the rest. Harmless after its end."""
        self._connection.forget(self, code)

    def add_data(self, data: bytes) -> None:
        """Keep data for the task that receives."""
        self._data.append(data)
        self._wake.unpark_all()

    def wake(self) -> None:
        """Wake the receiving task after a change."""
        self._wake.unpark_all()
        if self.error is not None:
            self.on_error()

    def _check(self) -> None:
        if self.error is not None:
            raise self.error
        if self._connection.error is not None:
            raise self._connection.error

    async def _wait(self) -> None:
        self._check()
        await self._wake.park()


class Http2Connection:
    """One side of an HTTP/2 connection. `run` serves it; `on_request` is called for each request of a client."""

    def __init__(self, stream: trio.abc.Stream, *, on_request: Callable[[Http2Request], None] | None = None) -> None:
        config = h2.config.H2Configuration(client_side=on_request is None, header_encoding=None)
        self.h2 = h2.connection.H2Connection(config)
        #: Tasks whose data does not fit into the peer's window.
        self.window_grew = trio.lowlevel.ParkingLot()
        self.error: RequestReset | None = None
        #: When bytes last came from the peer.
        self.heard_at = trio.current_time()
        #: Tasks that wait until the peer allows another request.
        self._request_ended = trio.lowlevel.ParkingLot()
        self._stream = stream
        self._on_request = on_request
        self._requests: dict[int, Http2Request] = {}
        self._received = 0
        self._outbox = bytearray()
        self._is_closing = False
        self._unsent = trio.lowlevel.ParkingLot()
        self._sent = trio.lowlevel.ParkingLot()
        # Pings that were sent, and answers to them, which come in order.
        self._pings = self._pongs = 0
        self._ponged = trio.lowlevel.ParkingLot()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until the connection ends or this is cancelled. Every open request then raises `RequestReset`."""
        codes = h2.settings.SettingCodes
        self.h2.local_settings = h2.settings.Settings(
            client=self._on_request is None,
            initial_values={codes.INITIAL_WINDOW_SIZE: WINDOW, codes.MAX_CONCURRENT_STREAMS: MAX_REQUESTS},
        )
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(WINDOW)
        self.flush()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, nursery.cancel_scope, name=f"{type(self).__module__}.writer")
                task_status.started()
                await self._read()
                nursery.cancel_scope.cancel()
        finally:
            self._end("the connection has ended")
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(self._stream)

    @property
    def max_requests(self) -> int:
        """The peer's limit for open requests."""
        return self.h2.remote_settings.max_concurrent_streams

    async def wait_for_turn(self) -> None:
        """Wait until the peer allows another request."""
        while len(self._requests) >= self.max_requests and self.error is None:
            await self._request_ended.park()

    def open_request(self, headers: Iterable[tuple[bytes, bytes]], *, end: bool = False) -> Http2Request:
        """Begin a request. Raises `RequestReset` if the connection has ended."""
        if self.error is not None:
            raise self.error
        request = Http2Request(self, self.h2.get_next_available_stream_id())
        self.h2.send_headers(request.id, headers, end_stream=end)
        self._requests[request.id] = request
        request.sent_end = end
        self.flush()
        return request

    async def ping(self) -> None:
        """Wait until the peer answers a ping. Raises `RequestReset` if the connection ends first."""
        if self.error is not None:
            raise self.error
        self.h2.ping(self._pings.to_bytes(8, "big"))
        self._pings += 1
        answered = self._pings
        self.flush()
        while self._pongs < answered:
            if self.error is not None:
                raise self.error
            await self._ponged.park()

    def flush(self) -> None:
        """Queue the frames that `h2` has produced."""
        if data := self.h2.data_to_send():
            self.queue(data)

    def queue(self, data: bytes) -> None:
        """Hand data to the writer."""
        self._outbox += data
        self._unsent.unpark()

    def close_when_sent(self) -> None:
        """Close the connection once the outbox is empty."""
        self._is_closing = True
        self._unsent.unpark()

    def reset_all(self) -> None:
        """End all requests without waiting for the rest."""
        for request in list(self._requests.values()):
            request.reset()

    async def wait_for_room(self) -> None:
        """Wait while the outbox is full. Otherwise no other task runs, so that small messages leave together."""
        while len(self._outbox) > MAX_UNSENT and self.error is None:
            await self._sent.park()

    def open_window(self, request: Http2Request) -> None:
        """Let the peer send as much of this request as was taken, once that is worth a frame."""
        if request.taken >= WINDOW // 2 and not request.ended and request.error is None:
            self.h2.increment_flow_control_window(request.taken, request.id)
            request.taken = 0
            self.flush()

    def end(self, request: Http2Request) -> None:
        """Note that everything of this request was sent."""
        request.sent_end = True
        if request.ended:
            self._remove(request.id)

    def _remove(self, id: int) -> bool:
        """Make room for another request. Return whether this one was still open."""
        was_open = self._requests.pop(id, None) is not None
        if was_open:
            self._request_ended.unpark()
            # Its sender may be among those that wait for a window.
            self.window_grew.unpark_all()
        return was_open

    def forget(self, request: Http2Request, code: h2.errors.ErrorCodes) -> None:
        """Reset a request that has not ended on both sides, and ignore further data for it."""
        if self._remove(request.id) and self.error is None:
            with suppress(h2.exceptions.ProtocolError):
                self.h2.reset_stream(request.id, code)
            self.flush()
            request.error = RequestReset("the request was given up here")
            request.wake()

    async def _read(self) -> None:
        try:
            while data := await self._stream.receive_some(READ_SIZE):
                self.heard_at = trio.current_time()
                for event in self.h2.receive_data(bytes(data)):
                    self._handle(event)
                if self.error is not None:
                    # After a GOAWAY, `h2` takes no more frames.
                    break
                self.flush()
        except (h2.exceptions.ProtocolError, KeyError) as error:
            # `h2` raises `KeyError` for frames that its parser knows and it does not.
            self._end(f"the peer broke the rules of HTTP/2: {error}")
            # The writer tells the peer why, and then cancels this task.
            self.flush()
            self.close_when_sent()
            await trio.sleep(1)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self._end(f"the connection broke: {error.__cause__ or error}")

    async def _write(self, scope: trio.CancelScope) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while self._outbox or not self._is_closing:
                if not self._outbox:
                    await self._unsent.park()
                    continue
                data, self._outbox = self._outbox, bytearray()
                await self._stream.send_all(data)
                self._sent.unpark_all()
            scope.cancel()

    def _handle(self, event: h2.events.Event) -> None:  # noqa: C901 - one case for each event
        match event:
            case h2.events.DataReceived():
                self._received += event.flow_controlled_length
                if self._received >= WINDOW // 2:
                    self.h2.increment_flow_control_window(self._received)
                    self._received = 0
                request = self._requests.get(event.stream_id)
                if request is not None and event.data:
                    request.add_data(event.data)
            case h2.events.RequestReceived():
                request = self._requests[event.stream_id] = Http2Request(self, event.stream_id)
                request.headers = event.headers
                assert self._on_request is not None
                self._on_request(request)
            case h2.events.ResponseReceived():
                self._change(event.stream_id, headers=event.headers)
            case h2.events.TrailersReceived():
                self._change(event.stream_id, trailers=event.headers)
            case h2.events.StreamEnded():
                self._change(event.stream_id, ended=True)
                if event.stream_id in self._requests and self._requests[event.stream_id].sent_end:
                    self._remove(event.stream_id)
            case h2.events.StreamReset():
                error = RequestReset("the peer reset the request", event.error_code)
                self._change(event.stream_id, error=error)
                self._remove(event.stream_id)
            case h2.events.WindowUpdated() | h2.events.RemoteSettingsChanged():
                self.window_grew.unpark_all()
            case h2.events.PingAckReceived():
                self._pongs += 1
                self._ponged.unpark_all()
            case h2.events.ConnectionTerminated():
                self._end("the peer is closing the connection", event.error_code)

    def _change(self, id: int, **changes: object) -> None:
        request = self._requests.get(id)
        if request is not None:
            for name, value in changes.items():
                setattr(request, name, value)
            request.wake()

    def _end(self, reason: str, code: int | None = None) -> None:
        if self.error is None:
            self.error = RequestReset(reason, code)
            for request in self._requests.values():
                if not request.ended:
                    request.error = self.error
                request.wake()
            self._requests.clear()
            self._request_ended.unpark_all()
            self.window_grew.unpark_all()
            self._ponged.unpark_all()
            self._sent.unpark_all()
