"""The server's side of HTTP/2: many requests at a time, each a pair of byte streams with flow control.

Rule 1: only the writer task sends, so no cancelled caller can cut a frame.
Rule 2: each request has a window of its own, which opens as its data is taken. The connection's window always stays
open, so a slow reader stops the sender of its request, and no other.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings
import trio

from trio_extreme.net.nursery import open_plain_nursery

READ_SIZE = 262_144
WINDOW = 4 * 1024 * 1024
"""Unread bytes of one request at which the peer has to wait."""
MAX_UNSENT = 262_144
"""Senders wait while this many bytes are in the outbox."""
MAX_REQUESTS = 100
"""The limit for open requests on one connection. The recorded servers have the same."""


class RequestReset(Exception):
    """The peer ended this request, or the whole connection, before its end."""


class Http2Request:
    """One request and its answer. One task may send while another receives."""

    def __init__(self, connection: Http2Connection, id: int) -> None:
        self.id = id
        #: The peer's headers.
        self.headers: dict[str, str] = {}
        #: True once the peer has sent everything, and once we have.
        self.ended = False
        self._sent_end = False
        self.error: RequestReset | None = None
        #: Called when the peer has ended the request before its end.
        self.on_error: Callable[[], object] = lambda: None
        # Bytes that were received since the last window update.
        self._taken = 0
        self._connection = connection
        self._data: list[bytes] = []
        self._wake = trio.lowlevel.ParkingLot()

    async def receive(self) -> bytes:
        """Return the data that has arrived, or b"" once the peer has sent everything. Raises `RequestReset`."""
        while not self._data:
            if self.ended:
                await trio.lowlevel.checkpoint()
                return b""
            self._check()
            await self._wake.park()
        data = b"".join(self._data)
        self._data.clear()
        self._taken += len(data)
        if self._taken >= WINDOW // 2 and not self.ended and self.error is None:
            self._connection.h2.increment_flow_control_window(self._taken, self.id)
            self._connection.flush()
            self._taken = 0
        return data

    async def send_headers(self, headers: Mapping[str, str], *, end: bool = False) -> None:
        """Send the answer's headers, or its trailers, which end it."""
        self._check()
        self._connection.h2.send_headers(self.id, list(headers.items()), end_stream=end)
        await self._flush(end=end)

    async def send(self, data: bytes, *, end: bool = False) -> None:
        """Send data, as fast as the peer and the network take it. Raises `RequestReset`."""
        connection = self._connection
        rest = memoryview(data)
        self._check()
        try:
            # Proxies take empty frames that end nothing for an attack: Envoy closes the connection at the second.
            while rest or end:
                room = min(connection.h2.local_flow_control_window(self.id), connection.h2.max_outbound_frame_size)
                if not rest or room > 0:
                    piece = rest[:room]
                    rest = rest[room:]
                    connection.h2.send_data(self.id, bytes(piece), end_stream=end and not rest)
                    if not rest:
                        break
                else:
                    connection.flush()
                    await connection.window_grew.park()
                    self._check()
        except h2.exceptions.StreamClosedError:
            raise RequestReset("the request has ended") from None
        await self._flush(end=end)

    async def _flush(self, *, end: bool) -> None:
        self._sent_end = end
        if end and self.ended:
            self._connection.remove(self)
        self._connection.flush()
        await self._connection.wait_for_room()

    def reset(self, code: h2.errors.ErrorCodes = h2.errors.ErrorCodes.CANCEL) -> None:
        """End the request without waiting for the rest. Harmless after its end."""
        if self._connection.remove(self):
            with suppress(h2.exceptions.ProtocolError):
                self._connection.h2.reset_stream(self.id, code)
            self._connection.flush()
            self.fail(RequestReset("the request was given up here"))

    def handle(self, event: h2.events.Event) -> None:
        """Apply an event of this request, and wake the receiving task."""
        match event:
            case h2.events.DataReceived() if event.data:
                self._data.append(event.data)
            case h2.events.RequestReceived():
                self.headers = decode_headers(event.headers)
            case h2.events.StreamEnded():
                self.ended = True
                if self._sent_end:
                    self._connection.remove(self)
            case h2.events.StreamReset():
                self.fail(RequestReset(f"the peer reset the request with error code {event.error_code}"))
                self._connection.remove(self)
        self._wake.unpark_all()

    def fail(self, error: RequestReset) -> None:
        self.error = error
        self._wake.unpark_all()
        self.on_error()

    def _check(self) -> None:
        if error := self.error or self._connection.error:
            raise error


def decode_headers(headers: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in headers}


class Http2Connection:
    """One HTTP/2 connection. `run` serves it; `on_request` is called for each request of the client."""

    _is_client = False

    def __init__(self, stream: trio.abc.Stream, *, on_request: Callable[[Http2Request], None]) -> None:
        config = h2.config.H2Configuration(client_side=self._is_client, header_encoding=None)
        self.h2 = h2.connection.H2Connection(config)
        #: Tasks whose data does not fit into the peer's window.
        self.window_grew = trio.lowlevel.ParkingLot()
        self.error: RequestReset | None = None
        #: When bytes last came from the peer.
        self.heard_at = trio.current_time()
        #: Tasks that wait for the end of a request.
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
        self._pings = 0
        self._pongs = 0
        self._ponged = trio.lowlevel.ParkingLot()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until the connection ends or this is cancelled. Every open request then raises `RequestReset`."""
        codes = h2.settings.SettingCodes
        self.h2.local_settings = h2.settings.Settings(
            client=self._is_client,
            initial_values={codes.INITIAL_WINDOW_SIZE: WINDOW, codes.MAX_CONCURRENT_STREAMS: MAX_REQUESTS},
        )
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(WINDOW)
        self.flush()
        try:
            async with open_plain_nursery() as nursery:
                nursery.start_soon(self._write, nursery.cancel_scope, name=f"{type(self).__module__}.writer")
                task_status.started()
                await self._read()
                nursery.cancel_scope.cancel()
        finally:
            self._end("the connection has ended")
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(self._stream)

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
        self._is_closing = True
        self._unsent.unpark()

    async def wait_for_room(self) -> None:
        """Wait while the outbox is full. Otherwise no other task runs, so that small messages leave together."""
        while len(self._outbox) > MAX_UNSENT and self.error is None:
            await self._sent.park()

    def remove(self, request: Http2Request) -> bool:
        """Make room for another request. Return whether this one was still open."""
        was_open = self._requests.pop(request.id, None) is not None
        if was_open:
            self._request_ended.unpark()
            # Its sender may be among those that wait for a window.
            self.window_grew.unpark_all()
        return was_open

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
                data = self._outbox
                self._outbox = bytearray()
                await self._stream.send_all(data)
                self._sent.unpark_all()
            scope.cancel()

    def _handle(self, event: h2.events.Event) -> None:
        match event:
            case h2.events.DataReceived():
                self._received += event.flow_controlled_length
                if self._received >= WINDOW // 2:
                    self.h2.increment_flow_control_window(self._received)
                    self._received = 0
            case h2.events.RequestReceived():
                self._requests[event.stream_id] = Http2Request(self, event.stream_id)
            case h2.events.WindowUpdated() | h2.events.RemoteSettingsChanged():
                self.window_grew.unpark_all()
            case h2.events.PingAckReceived():
                self._pongs += 1
                self._ponged.unpark_all()
            case h2.events.ConnectionTerminated():
                self._end("the peer is closing the connection")
        if request := self._requests.get(getattr(event, "stream_id", 0)):
            request.handle(event)
            if isinstance(event, h2.events.RequestReceived):
                self._on_request(request)

    def _end(self, reason: str) -> None:
        if self.error is None:
            self.error = RequestReset(reason)
            for request in self._requests.values():
                if not request.ended:
                    request.fail(self.error)
            self._requests.clear()
            for waiting in (self._request_ended, self.window_grew, self._ponged, self._sent):
                waiting.unpark_all()
