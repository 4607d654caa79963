"""The server's side of one connection: a reader, a writer, and the heartbeats.

See docs/internals/protocol.md, 1.1 and 1.3.

Rule 1: only the writer sends, so a slow client blocks nothing but its own writer.
Rule 2: queueing never waits. A client that does not read is disconnected at the send limit. Real servers send while
they queue, so the writer gets a turn before the limit applies.
Rule 3: frames that follow a write are held back until that write is on disk. Heartbeats are not.
Rule 4: changes that arrive together are carried out in a random order, unless their user is an admin.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random

import trio

from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.requests.clients import Client, Request
from trio_extreme.embedded.service import CHANGES, Service
from trio_extreme.embedded.storage.committer import Committer
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.web.node_pages import Traffic
from trio_extreme.errors import ProtocolError
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.transport import READ_SIZE
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import (
    HEADER_SIZE,
    LENGTH_SIZE,
    MAX_FRAME_SIZE,
    NO_CORRELATION,
    Frame,
    FrameBuffer,
    encode_frame,
)

_JOIN = 65_536
"""Small frames are joined up to this many bytes."""
_PIECE = 262_144
"""Large frames are sent in pieces of this many bytes."""
_IDLE_TURNS = 10
"""Turns without progress after which the reader stops waiting for the writer."""
_READ_TIMEOUT = 0.05
"""Seconds in which a client above the send limit must have read something."""
_YIELD_AFTER = 32
"""Frames to answer before yielding, so that a busy client cannot starve other tasks."""
_GRACE = 1.0
"""Seconds to send the remaining frames before closing."""
_COMMAND = 4
"""The offset of the command in a frame."""


class Connection:
    """The TCP connection of one client."""

    is_call = False

    def __init__(
        self, service: Service, stream: trio.abc.Stream, random: Random, injector: FaultInjector, committer: Committer
    ) -> None:
        self._unchecked: list[Request] = []
        self.client = Client(service.store.version, self._send, self.hang_up, unchecked=self._unchecked)
        #: The request that is being answered.
        self.asked: Frame | None = None
        #: True once requests are ignored.
        self.hanging_up = False
        #: The number of frames that a fault has delayed.
        self.delayed_frames = 0
        self._service = service
        self._injector = injector
        self._committer = committer
        self._stream = stream
        self._random = random
        self._queue: deque[bytes] = deque()
        self._unsent = 0
        # Frames that wait for the disk, each with the number of changes that must be committed first.
        self._held: deque[tuple[int, bytes]] = deque()
        self._held_size = 0
        self._waits_for_disk = False
        self._idle_writer = trio.lowlevel.ParkingLot()
        self._nursery: trio.Nursery | None = None
        # True while `_enforce_send_limit` runs.
        self._is_above_limit = False
        self._received = self._sent = 0
        self._is_half_open = False
        self._scope = trio.CancelScope()

    @property
    def traffic(self) -> Traffic:
        is_secure = isinstance(self._stream, trio.SSLStream)
        stream = self._stream.transport_stream if isinstance(self._stream, trio.SSLStream) else self._stream
        if isinstance(stream, trio.SocketStream):
            here, peer = _address(stream.socket.getsockname), _address(stream.socket.getpeername)
        else:
            here = peer = "memory"
        return Traffic(peer, here, self.client.name, self._received, self._sent, self._unsent, is_secure)

    async def run(self) -> None:
        """Serve the client until either side closes. Any exception is a bug."""
        try:
            with self._scope:
                async with open_plain_nursery() as nursery:
                    self._nursery = nursery
                    nursery.start_soon(self._read)
                    nursery.start_soon(self._write)
                    nursery.start_soon(self._send_heartbeats)
            if self._is_half_open:
                # Keep the stream open and discard its data, so that the client notices nothing.
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    while await self._stream.receive_some(READ_SIZE):
                        pass
        finally:
            self._service.forget(self.client)
            await trio.aclose_forcefully(self._stream)

    def cut(self) -> None:
        """Close at once, like a network failure."""
        self.hanging_up = True
        self._scope.cancel()

    def go_half_open(self) -> None:
        """Stop serving, but keep the stream open: the connection is half-open."""
        # A connection that was just cut must still be closed.
        self._is_half_open = not self._scope.cancel_called
        self._service.forget(self.client)
        self.cut()

    def shut_down(self) -> None:
        """Drop the client's subscriptions and close, like a stopping server."""
        self._service.drop_all(self.client)
        self.hang_up()

    async def _read(self) -> None:  # noqa: ASYNC910 - it ends with the connection
        buffer = FrameBuffer()
        head = b""
        try:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                while chunk := await self._stream.receive_some(READ_SIZE):
                    self._received += len(chunk)
                    if self._injector.stopped:
                        await self._injector.wait_unpaused()
                    await self._answer(buffer.feed(chunk))
                    buffer.check()
                    if 0 < buffer.buffered < LENGTH_SIZE + HEADER_SIZE:
                        head = (head + chunk)[-buffer.buffered :]
                        _check_length(head)
            await self._injector.wait_unpaused()
            self.cut()
        except ProtocolError as error:
            self._service.hang_up(self.client, f"Invalid TCP frame received. Error: {error}.")
        except StorageError as error:
            self._committer.fail(error)
            self.cut()

    async def _answer(self, frames: Sequence[Frame]) -> None:  # noqa: ASYNC910 - the reader waits for the socket next
        unchecked = self._unchecked
        for index, frame in enumerate(frames, 1):
            if unchecked and frame[0] not in CHANGES:
                self._finish_checks()
            if self.hanging_up:
                return  # noqa: ASYNC910 - as above
            self.asked = frame
            self._service.receive(self.client, frame)
            self.asked = None
            if unchecked and (index == len(frames) or index % _YIELD_AFTER == 0):
                self._finish_checks()
            if self._unsent + self._held_size > _PIECE or self._committer.is_overloaded:
                await self._apply_back_pressure()
            elif index % _YIELD_AFTER == 0:
                await self._injector.wait_unpaused()

    def _finish_checks(self) -> None:
        """Carry out the changes that have waited for the check of their rights."""
        unchecked = self._unchecked
        if self._service.store.version.reorders_streams:
            self._shuffle_streams(unchecked)
        else:
            self._random.shuffle(unchecked)
        while unchecked and not self.hanging_up:
            request = unchecked.pop()
            self.asked = (request.command, 0, request.correlation, b"")
            self._service.receive_checked(request)
        self.asked = None

    def _shuffle_streams(self, requests: list[Request]) -> None:
        """Shuffle the requests, but keep the order of each stream. The request to carry out first is put last."""
        by_stream: dict[str, list[Request]] = {}
        for request in requests:
            by_stream.setdefault(request.message.event_stream_id, []).append(request)
        if len(by_stream) > 1:
            self._random.shuffle(requests)
        requests[:] = [by_stream[request.message.event_stream_id].pop() for request in requests]

    async def _apply_back_pressure(self) -> None:  # noqa: ASYNC910 - only waits if frames are queued
        """Wait for the disk, to bound memory, and then yield to the writer while it makes progress.

        Real servers read and send in parallel, so a client that requests many pages and reads them never hits the send
        limit. A client that does not read is not waited for.
        """
        if self._held_size > _PIECE or self._committer.is_overloaded:
            self._waits_for_disk = True
            await self._committer.wait_for_room()
            self._waits_for_disk = False
        idle_turns = 0
        while self._unsent > _PIECE and idle_turns < _IDLE_TURNS:
            unsent = self._unsent
            await self._injector.wait_unpaused()
            idle_turns = idle_turns + 1 if self._unsent == unsent else 0

    async def _write(self) -> None:  # noqa: ASYNC910 - it ends with the connection
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while self._queue or self._held or self.delayed_frames or not self.hanging_up:
                if self._queue:
                    await self._send_pieces(memoryview(self._pop_frames()))
                else:
                    await self._idle_writer.park()
        self.cut()

    async def _send_pieces(self, data: memoryview) -> None:  # noqa: ASYNC910 - there is at least one piece
        """Send data in pieces, so that the send limit sees the progress."""
        for start in range(0, len(data), _PIECE):
            piece = data[start : start + _PIECE]
            if self._injector.stopped:
                await self._injector.wait_unpaused()
            await self._stream.send_all(piece)
            self._unsent -= len(piece)
            self._sent += len(piece)

    def _pop_frames(self) -> bytes:
        """Take the next frame from the queue, or several small ones joined."""
        parts = [self._queue.popleft()]
        size = len(parts[0])
        while self._queue and size + len(self._queue[0]) <= _JOIN:
            size += len(self._queue[0])
            parts.append(self._queue.popleft())
        return b"".join(parts)

    async def _send_heartbeats(self) -> None:
        """Send a heartbeat after an interval of silence, and cut the connection if nothing comes back.

        Any bytes count as an answer. There is no timeout while the reader waits for the disk.
        """
        version = self._service.store.version
        received = sent = 0
        waited = 0.0
        while True:
            await trio.sleep(version.heartbeat_interval - waited)
            await self._injector.wait_unpaused()
            is_silent, is_idle = self._received == received, self._sent == sent
            received, sent, waited = self._received, self._sent, 0.0
            if is_silent or (is_idle and version.heartbeats_when_idle):
                self.client.reply(Command.HEARTBEAT_REQUEST, self._random.randbytes(16))
            if is_silent:
                await trio.sleep(version.heartbeat_timeout)
                await self._injector.wait_unpaused()
                if self._received == received and not self._waits_for_disk:
                    self.cut()
                if version.heartbeats_when_idle:
                    waited = version.heartbeat_timeout
                else:
                    received = self._received

    def _send(self, frame: bytes) -> None:
        """Queue a frame. As on real servers, the limits apply to the frames queued before it."""
        if self.hanging_up:
            return
        version = self._service.store.version
        if len(self._queue) > version.queue_limit:
            self._overflow(f"Connection queue size is too large: {len(self._queue)}.")
            return
        limit = version.send_limit
        if limit is not None and self._unsent > limit and not self._is_above_limit and self._nursery is not None:
            self._is_above_limit = True
            self._nursery.start_soon(self._enforce_send_limit, limit)
        if self._injector.busy:
            self._injector.take(self, frame)
        else:
            self.queue(frame)

    async def _enforce_send_limit(self, limit: int) -> None:  # noqa: ASYNC910 - a task of its own
        """Close the connection, unless the client reads until less than the limit is waiting."""
        while self._unsent > limit:
            sent = self._sent
            await trio.sleep(_READ_TIMEOUT)
            await self._injector.wait_unpaused()
            if self._sent == sent:
                self._overflow(f"Connection pending send bytes is too large: {self._unsent}.")
                break
        self._is_above_limit = False

    def queue(self, frame: bytes) -> None:
        """Queue a frame that has passed the fault injector."""
        # A fault may have cut the frame before its command.
        command = frame[_COMMAND] if len(frame) > _COMMAND else None
        if self._committer.is_durable or command in self._committer.exempt:
            self._queue.append(frame)
            self._unsent += len(frame)
            self._idle_writer.unpark()
        else:
            self._held.append((self._committer.written, frame))
            self._held_size += len(frame)

    def release(self) -> None:
        """Send the frames that waited for the latest commit."""
        durable = self._committer.durable
        while self._held and self._held[0][0] <= durable:
            frame = self._held.popleft()[1]
            self._held_size -= len(frame)
            self._queue.append(frame)
            self._unsent += len(frame)
        self._idle_writer.unpark()

    def _overflow(self, text: str) -> None:
        """Discard the queue, send the reason and close."""
        self._queue.clear()
        self._held.clear()
        self._injector.pass_on(self, encode_frame(Command.BAD_REQUEST, NO_CORRELATION, text.encode()))
        self.hang_up()

    def hang_up(self) -> None:
        """Stop answering, and close when the queue has been sent or the grace period is over."""
        self.hanging_up = True
        self._idle_writer.unpark()
        self._scope.deadline = min(self._scope.deadline, trio.current_time() + _GRACE + self._injector.delay)


def _check_length(head: bytes) -> None:
    """Refuse an oversized frame as soon as its length arrives, as servers do. `FrameBuffer` waits for the header."""
    length = int.from_bytes(head[:LENGTH_SIZE], "little")
    if length > MAX_FRAME_SIZE:
        raise ProtocolError(f"a frame of {length:,} bytes is above the limit of {MAX_FRAME_SIZE:,}")


def _address(ask: Callable[[], tuple[object, ...]]) -> str:
    """Return "host:port" for one end of a socket, which may be closed."""
    try:
        return ":".join(str(part) for part in ask()[:2])
    except OSError:
        return "gone"
