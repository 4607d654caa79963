"""One gRPC call at the client: messages out, messages in, and how it ended.

Rule 1: a message is made only when the writer can begin to write it, so whatever is cancelled earlier is never sent.
The first message is made with the call's headers, because a peer may open the call's window only after them.
Rule 2: the peer may send one window beyond the message that the owner waits for, and no more until that is taken.
Rule 3: a call ends once: with status OK, `CallNotProcessed`, `CallFailed` or `CallCut`. Earlier messages are kept.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol
from urllib.parse import unquote

import trio
from google.protobuf.message import Message

from trio_extreme.grpc.calls import PREFIX, CallCut, CallFailed, CallNotProcessed, MessageTooLarge, Status, prefixed
from trio_extreme.grpc.frames import DEFAULT_WINDOW, MAX_31_BITS
from trio_extreme.grpc.messages import Method

CallError = CallNotProcessed | CallFailed | CallCut

_STATUS_FOR_HTTP = {
    400: Status.INTERNAL,
    401: Status.UNAUTHENTICATED,
    403: Status.PERMISSION_DENIED,
    404: Status.UNIMPLEMENTED,
    429: Status.UNAVAILABLE,
    502: Status.UNAVAILABLE,
    503: Status.UNAVAILABLE,
    504: Status.UNAVAILABLE,
}
"""gRPC's own table, for answers that have no gRPC status."""
_PREFIX_SIZE = PREFIX.size
_MAX_PIECES = 16_384
"""More pieces of one message are joined early, because each tiny one takes many times its size in memory."""


class Carrier(Protocol):
    """The owner of a call: the channel until the call's first byte is written, and then a connection."""

    def schedule(self, call: ClientCall) -> None:
        """Give the call a turn to write."""

    def release(self, call: ClientCall) -> None:
        """Forget a call that has ended, and reset its stream if that is still open."""

    def grant(self, call: ClientCall, size: int) -> None:
        """Allow the peer to send this many more bytes."""


class _NoCarrier:
    """The owner of a call whose stream has ended, while its error is held."""

    def schedule(self, call: ClientCall) -> None: ...

    def release(self, call: ClientCall) -> None: ...

    def grant(self, call: ClientCall, size: int) -> None: ...


_HELD = _NoCarrier()


class ClientCall:
    """One call. Only `receive` and `begun` wait."""

    def __init__(self, carrier: Carrier, method: Method, header_block: bytes, window: int, max_message: int) -> None:
        self.method = method
        #: The bytes that the peer may send ahead of the owner. A change counts from the next `take_nowait`.
        self.window = window
        #: Called when messages have arrived, when the call has ended, and when it begins to retire. It must not wait.
        self.on_receive: Callable[[], object] | None = None
        #: Called when any bytes have arrived, unless they end the call. It must not wait.
        self.on_progress: Callable[[], object] | None = None
        #: Sees the error before the owner does. If it returns True, the call stays open until it calls `finish`.
        self.screen: Callable[[ClientCall, CallError], bool] | None = None
        #: True once nothing more will arrive. Messages may still wait to be taken.
        self.is_done = False
        #: Why the call failed. None while it runs, and after status OK.
        self.error: CallError | None = None
        #: True once the peer has asked to close this call's connection. A long-lived call should then be replaced.
        self.is_retiring = False
        #: The bytes of all messages that were made, and the bytes that have arrived, also of an unfinished message.
        self.bytes_sent = 0
        self.bytes_received = 0
        #: The answer's headers, and later its trailers too.
        self.headers: dict[str, str] = {}

        # For the carrier.
        self.carrier = carrier
        self.header_block = header_block
        self.stream_id = 0
        self.send_window = 0
        #: Made, but not yet written.
        self.unsent = memoryview(b"")
        self.sent_end = False
        self.received_end = False
        #: True if `notify` has to be called when it gets a stream.
        self.awaits_stream = False

        self._makers: deque[Callable[[], bytes]] = deque()
        self._is_ending = False
        self._messages: list[bytes] = []
        self._max_message = max_message
        # The bytes after the last whole message, and the value of `bytes_received` at which there may be another.
        self._pieces: list[bytes] = []
        self._whole_at = _PREFIX_SIZE
        # The value that `bytes_received` may reach.
        self._allowed = DEFAULT_WINDOW
        self._arrival: trio.Event | None = None

    # --- for the owner

    def send_later(self, make: Callable[[], bytes], *, end: bool = False) -> None:
        """Queue a function that returns prefixed messages, or b"". The writer calls it when it can begin to write them.

        `end` says that nothing follows. A call that ends without any message is not made at all.
        """
        if not self.is_done:
            assert not self._is_ending
            self._makers.append(make)
            self._is_ending = end
            self.carrier.schedule(self)

    def send(self, message: Message, *, end: bool = False) -> None:
        """Queue a message."""
        data = prefixed(message)
        self.send_later(lambda: data, end=end)

    def end(self) -> None:
        """End our side after what is queued. The peer's side stays open."""
        if not (self.is_done or self._is_ending):
            self._is_ending = True
            self.carrier.schedule(self)

    def cancel(self) -> None:
        """Give the call up, with what is queued and what was not taken. Harmless after its end."""
        self.on_receive = None
        self.screen = None
        self._messages = []
        if not self.is_done:
            kind = CallCut if self.stream_id else CallNotProcessed
            self.finish(kind("the call was cancelled"))

    def take_nowait(self) -> list[bytes]:
        """Return the undecoded messages that have arrived, if any, and let the peer send more."""
        messages = self._messages
        self._messages = []
        if self.stream_id and not self.is_done:
            self.open_window()
        return messages

    async def receive(self) -> list[bytes]:
        """Wait for messages and take them. Returns none after status OK, and raises `error` after a failure."""
        if self._messages or self.error is not None:
            await trio.lowlevel.checkpoint()
        elif self.is_done:
            # The status usually arrives with the last messages, and the wait for those has let other tasks run.
            await trio.lowlevel.checkpoint_if_cancelled()
        while not (self._messages or self.is_done):
            self._arrival = trio.Event()
            await self._arrival.wait()
        if self.error is not None and not self._messages:
            raise self.error
        return self.take_nowait()

    @property
    def held_bytes(self) -> int:
        """The bytes of the messages that wait to be taken."""
        return sum(map(len, self._messages))

    async def begun(self) -> None:
        """Wait until the call has a stream, or has ended."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not (self.stream_id or self.is_done):
            self.awaits_stream = True
            self._arrival = trio.Event()
            await self._arrival.wait()

    # --- for the writer

    @property
    def has_data(self) -> bool:
        """True if messages wait to be made or written."""
        return bool(self.unsent or self._makers)

    @property
    def is_at_end(self) -> bool:
        """True if only the end of our side is left to write."""
        return self._is_ending and not (self.unsent or self._makers)

    def make_data(self) -> None:
        """Fill `unsent` from the queued functions, if it is empty. It stays empty if none of them has anything."""
        while self._makers and not self.unsent:
            data = self._makers.popleft()()
            if not self.is_done:
                self.unsent = memoryview(data)
                self.bytes_sent += len(data)

    def open_window(self) -> None:
        """Let the peer finish the next message and send a window more, unless half of that is still allowed."""
        window = max(self.window, DEFAULT_WINDOW)
        if self._allowed - self._whole_at < window // 2 or not self.bytes_received:
            allowed = min(self._whole_at - _PREFIX_SIZE + window, self.bytes_received + MAX_31_BITS)
            if allowed > self._allowed:
                self.carrier.grant(self, allowed - self._allowed)
                self._allowed = allowed

    # --- for the reader

    def add_data(self, data: bytes) -> None:
        self._pieces.append(data)
        self.bytes_received += len(data)

    def add_headers(self, headers: dict[str, str]) -> None:
        """Take the answer's headers or its trailers."""
        status = headers.get(":status", "")
        if self.headers and not self.received_end:
            # No window limits header blocks, so each further one would be kept.
            self.cut_off(CallCut("the peer sent trailers that do not end the call"))
        elif self.headers:
            self.headers |= headers
        elif status == "200" and headers.get("content-type", "").startswith("application/grpc"):
            self.headers = headers
        elif "grpc-status" in headers:
            self.headers = headers
            self._finish_with_status()
        elif not status.startswith("1"):
            # The body is a page for browsers.
            self.finish(_http_failure(headers))

    def deliver(self) -> None:
        """Cut the data that was added into messages, and tell the owner what is new."""
        if self.carrier is _HELD:
            return
        had = len(self._messages)
        error = self._cut_messages()
        if self.on_progress is not None and self.bytes_received and not self.received_end:
            self.on_progress()
        if error is not None:
            self.finish(error)
        elif self.received_end:
            self._finish_with_status()
        elif len(self._messages) > had:
            self.notify()
        elif not had:
            self.open_window()

    def cut_off(self, error: CallError) -> None:
        """End the call with an error, after the whole messages that have arrived."""
        self.finish(self._cut_messages() or error)

    def finish(self, error: CallError | None) -> None:
        if self.is_done:
            return
        screen = self.screen
        self.screen = None
        if error is not None and screen is not None and screen(self, error):
            self.carrier.release(self)
            self.carrier = _HELD
            return
        self.is_done = True
        self.error = error
        self._makers.clear()
        self._pieces.clear()
        self.unsent = memoryview(b"")
        self.carrier.release(self)
        self.notify()
        # It usually refers to the owner, which refers to this call.
        self.on_receive = None
        self.on_progress = None

    def notify(self) -> None:
        if self._arrival is not None:
            self._arrival.set()
        if self.on_receive is not None:
            self.on_receive()

    def _cut_messages(self) -> CallCut | None:
        """Move whole messages from the pieces to the messages. Pieces of a usual size are joined only once."""
        if self.bytes_received < self._whole_at:
            if len(self._pieces) > _MAX_PIECES:
                self._pieces = [b"".join(self._pieces)]
            return None
        if self.bytes_received > self._allowed:
            return CallCut("the peer sent more than the call's window allows")
        data = b"".join(self._pieces)
        add = self._messages.append
        unpack = PREFIX.unpack_from
        limit = self._max_message
        start = 0
        size = len(data)
        while (end := start + _PREFIX_SIZE) <= size:
            is_compressed, length = unpack(data, start)
            if is_compressed:
                return CallCut("the peer sent a compressed message, which was not asked for")
            if length > limit:
                return MessageTooLarge(length, limit)
            end += length
            if end > size:
                break
            add(data[end - length : end])
            start = end
        self._pieces = [data[start:]] if start < size else []
        self._whole_at = self.bytes_received + end - size
        return None

    def _finish_with_status(self) -> None:
        headers = self.headers
        status = _parse_status(headers.get("grpc-status", ""))
        if status is None:
            self.finish(CallCut("the peer ended the call without a gRPC status"))
        elif status != Status.OK:
            details = unquote(headers.get("grpc-message", "")) or f"gRPC status {status}"
            self.finish(CallFailed(status, details, **headers))
        elif any(self._pieces):
            self.finish(CallCut("the peer ended the call inside a message"))
        else:
            self.finish(None)


def _parse_status(text: str) -> int | None:
    return int(text) if text.isdecimal() and len(text) <= len("200") else None


def _http_failure(headers: dict[str, str]) -> CallFailed | CallCut:
    """Return the error for an answer that is not gRPC. It usually comes from a proxy."""
    status = _parse_status(headers.get(":status", ""))
    if status is None:
        return CallCut("the peer answered without an HTTP status")
    sender = f" from {headers['server']!r}" if "server" in headers else ""
    details = f"HTTP status {status}{sender}, without a gRPC status"
    failure = CallFailed(_STATUS_FOR_HTTP.get(status, Status.UNKNOWN), details, **headers)
    failure.http_status = status
    return failure
