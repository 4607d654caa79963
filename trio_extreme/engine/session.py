"""One TCP connection (`Session`), and the one that is in use at the moment (`CurrentSession`).

A session has a reader, a writer, and a watch for silence. When one of them ends, all do.

Rule 1: the reader waits for the socket and nothing else. It cuts frames and hands them to the requests that wait for
them; the callers' tasks decide what they mean.
Rule 2: only the writer calls `send_all`, so that no cancelled caller can cut a frame. If a request is the only one, its
caller writes what the socket takes at once, which saves two switches of tasks; the writer sends the rest.
Rule 3: errors that are to be expected are not raised here: the session ends, and `cause` says why.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Any, TypeVar, TypeVarTuple

import trio

from trio_extreme.engine.failures import Moved, copy_error
from trio_extreme.engine.nodes import NodeSelector
from trio_extreme.engine.outbox import BATCH_SIZE, Outbox
from trio_extreme.engine.pending import DONE, PendingRequest, SessionRequest, State
from trio_extreme.engine.pending_subscription import PendingSubscription
from trio_extreme.errors import ConnectionLost, NotMaster, ProtocolError, TrioExtremeError
from trio_extreme.model.notices import Counters
from trio_extreme.model.settings import Settings
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.transport import READ_SIZE, write_at_once
from trio_extreme.operations.base import Operation
from trio_extreme.wire.commands import Command, decode_text
from trio_extreme.wire.framing import NO_CORRELATION, FrameBatch, FrameBuffer, encode_frame, encode_head

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

CHECKS_PER_INTERVAL = 4

STALL = 0.5
"""Seconds by which the watch has to be late before an error says that the program blocked."""

LAST_READ = 0.2
"""Seconds to read what the peer sent before it closed, when writing has failed already."""

LAST_ANSWERS = 1.0
"""Seconds in which a session that is left for another node may still get answers."""

_SIGN_OF_LIFE = 1024
"""Bytes of an unfinished frame that count as a sign of life. Answers to heartbeats alone bring fewer."""

_POLL = 0.005
"""Seconds between two checks whether everything was answered."""

_SIGNATURE_SIZE = 5
"""How many of a peer's first bytes show which protocol it speaks."""

_TLS_ALERT, _TLS_HANDSHAKE = b"\x15\x03", b"\x16\x03"


class Session:
    """The tasks of one connection, and the requests that wait on it. `run` returns when the connection has ended."""

    def __init__(self, stream: trio.abc.Stream, settings: Settings, counters: Counters, rng: Random) -> None:
        self._stream = stream
        self._write_at_once = write_at_once(stream)
        self._settings = settings
        self._counters = counters
        self.outbox = Outbox(settings.attempt_timeout)
        self._buffer = FrameBuffer(settings.max_frame_size, self._check_oversize)
        self.requests: dict[bytes, PendingRequest[Any]] = {}
        # An id only has to be sixteen bytes, not all zero, and unique on its connection. A random prefix and a counter,
        # joined by C functions alone, cost a tenth of a UUID.
        self._prefix = rng.randbytes(8)
        numbers = map(partial(int.to_bytes, length=8, byteorder="little"), count(1))
        self._next_correlation = map(self._prefix.__add__, numbers).__next__
        self._scope = trio.CancelScope()
        self._last_received = trio.current_time()
        # Bytes of an unfinished frame since the last sign of life.
        self._partial_bytes = 0
        # When the watch wants to wake next; how long the program last kept it from doing so, and until when.
        self._wake_at = inf
        self._stalled = 0.0
        self._stalled_until = -inf
        self._first_bytes = b""
        self.ended = trio.Event()
        self.cause: TrioExtremeError | None = None
        #: The reason that the server gave for closing the connection.
        self.server_message = ""

    def submit(self, request: PendingRequest[Any]) -> None:
        """Register a request under a new id and send it. The session must not have ended."""
        correlation = self._next_correlation()
        request.queue(correlation)
        self.requests[correlation] = request
        is_alone = request.limiter.in_flight == 1
        if self._write_at_once is None or not self.outbox.is_idle or not is_alone or request.size > BATCH_SIZE:
            self.outbox.put(request)
            return
        frame = request.send(trio.current_time(), self._settings.attempt_timeout) + request.payload
        try:
            written = self._write_at_once(frame)
        except OSError:
            # The writer will wait for room in the socket, or meet the same error.
            written = 0
        self._counters.bytes_sent += written
        self._counters.frames_sent += 1
        if written < len(frame):
            self.outbox.put_rest(frame[written:])

    def repeat(self, request: PendingRequest[Any]) -> None:
        """Send a request again under the same id. If the server was only slow, the first answer counts."""
        request.queue(request.correlation)
        self.outbox.put(request)

    def nudge(self, request: PendingRequest[Any]) -> None:
        """Write something else after an append that got no answer.

        A new master may have the events and not have committed them. Servers up to 5.0 ignore retries until they have,
        which takes another write.
        """
        operation = request.operation
        payload = operation.nudge()
        if payload is not None:
            frame = encode_head(operation.command, self._next_correlation(), len(payload), request.credentials)
            self.outbox.put_urgent(frame + payload)

    def forget(self, request: PendingRequest[Any]) -> None:
        """Ignore the answer to this request. If the server holds a subscription for it, unsubscribe."""
        known = self.requests.pop(request.correlation, None)
        if isinstance(known, PendingSubscription) and known.state in (State.SENT, State.OPEN):
            # Without credentials, which are not checked here: servers up to 5.0 cannot read an empty password before an
            # empty payload, and close the connection (docs/protocol.md, 1.2).
            self.outbox.put_urgent(encode_frame(Command.UNSUBSCRIBE_FROM_STREAM, request.correlation))

    async def ask(self, operation: Operation[T], credentials: bytes) -> T:
        """Return the answer to a request of the engine's own. Raises its error, also if the session ends."""
        if self.cause is not None:
            raise copy_error(self.cause)
        request = SessionRequest(operation, credentials)
        self.submit(request)
        try:
            await request.event.wait()
            if request.answer is None:
                raise request.failure()
            return operation.decide(*request.answer)
        finally:
            self.forget(request)
            request.abandon()

    def end(self, cause: TrioExtremeError) -> None:
        """End the session. The first cause stays, and each request learns of it at once."""
        if self.cause is None:
            self.cause = cause
            self._scope.cancel()
            self.ended.set()
            self.outbox.close()
            requests, self.requests = self.requests, {}
            for request in requests.values():
                request.lose(cause)

    async def leave(self) -> None:
        """End the session for a move to the master, once every request has its answer or `LAST_ANSWERS` is over."""
        with trio.move_on_after(LAST_ANSWERS):  # noqa: ASYNC912 - there may be nothing to wait for
            # Not an event, because the reader would have to check for each answer whether it is the last.
            while any(each.state in (State.QUEUED, State.SENT) for each in self.requests.values()):  # noqa: ASYNC110
                await trio.sleep(_POLL)
        await trio.lowlevel.checkpoint()
        self.end(Moved("the connection was moved to the master before there was an answer"))

    def owns(self, correlation: bytes) -> bool:
        """Return whether this session made the correlation id."""
        return correlation.startswith(self._prefix)

    async def run(self) -> None:
        """Serve until the connection ends or this is cancelled. Closes the stream and leaves no task."""
        try:
            with self._scope:
                async with open_plain_nursery() as nursery:
                    nursery.start_soon(self._read)
                    nursery.start_soon(self._write)
                    nursery.start_soon(self._watch)
        finally:
            self.end(ConnectionLost("the session was cancelled"))
            # Shielded, because the engine cancels this task when the session ends, which would hide an error.
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(self._stream)

    # --- reading

    async def _read(self) -> None:  # noqa: ASYNC910 - it ends with the connection
        try:
            while chunk := await self._stream.receive_some(READ_SIZE):
                self._received(bytes(chunk))
            self.end(self._lost("the server closed it"))
        except ProtocolError as error:
            guess = ProtocolError(f"{error}{self._protocol_hint()}")
            guess.__cause__ = error
            self.end(guess)
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as error:
            self.end(self._lost(f"it broke ({_reason(error)})", error))

    def _received(self, chunk: bytes) -> None:
        if len(self._first_bytes) < _SIGNATURE_SIZE:
            self._first_bytes += chunk[:_SIGNATURE_SIZE]
        self._counters.bytes_received += len(chunk)
        batches = self._buffer.feed_batches(chunk)
        # Any byte is a sign of life, but not for ever. If a length arrives damaged, everything that follows is taken
        # for the rest of that frame, answers to heartbeats too: the connection would live for days without an answer.
        begins = not self._partial_bytes
        self._partial_bytes += len(chunk)
        if batches or begins or self._partial_bytes >= _SIGN_OF_LIFE:
            self._last_received = trio.current_time()
        if batches or self._partial_bytes >= _SIGN_OF_LIFE:
            self._partial_bytes = 0
        for batch in batches:
            self._counters.frames_received += len(batch[3])
            request = self.requests.get(batch[2])
            if request is None:
                self._handle_unsolicited(batch)
            else:
                request.deliver(batch)
                if request.state is DONE:
                    self.requests.pop(batch[2], None)
        self._buffer.check()

    def _handle_unsolicited(self, batch: FrameBatch) -> None:
        command, _, correlation, bodies = batch
        if command == Command.HEARTBEAT_REQUEST:
            for _ in bodies:
                # A peer that keeps asking and never reads the answers must not fill our memory with them.
                if not self.outbox.crowded:
                    self.outbox.put_urgent(encode_frame(Command.HEARTBEAT_RESPONSE, correlation))
        elif command == Command.BAD_REQUEST and correlation == NO_CORRELATION:
            self.server_message = decode_text(bodies[0])
            self.end(self._lost(f"the server says: {self.server_message}"))
        elif command != Command.HEARTBEAT_RESPONSE:
            # Mostly answers whose caller has gone, and events after an unsubscribe (pitfall 11).
            self._counters.stray_frames += len(bodies)

    def _check_oversize(self, correlation: bytes, length: int) -> None:
        """Skip a frame above the limit if it answers a request of ours, even an abandoned one; else raise."""
        if not self.owns(correlation):
            limit = self._settings.max_frame_size
            msg = f"the peer sent a frame of {length:,} bytes, unasked; the limit is {limit:,} (max_frame_size)"
            raise ProtocolError(msg)

    # --- writing

    async def _write(self) -> None:
        try:
            while True:
                data, frames = await self.outbox.take()
                await self._stream.send_all(data)
                self._counters.bytes_sent += len(data)
                self._counters.frames_sent += frames
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as error:
            # The reader may learn a better reason from what the peer sent before it closed.
            await trio.sleep(LAST_READ)
            self.end(self._lost(f"it broke while sending ({_reason(error)})", error))

    # --- heartbeats

    async def _watch(self) -> None:
        """Ask for a sign of life after a silence, and end the session if none comes.

        A blocked program cannot read, so that time does not count as the peer's silence. Only time that was meant
        to be slept counts: a program that blocks again and again notices a dead peer later, but it does.
        """
        interval, timeout = self._settings.heartbeat_interval, self._settings.heartbeat_timeout
        heard, silence, limit = self._last_received, 0.0, interval
        while True:
            seconds = max(0.0, min(limit - silence, interval / CHECKS_PER_INTERVAL))
            await self._sleep_noting_stalls(seconds)
            silence += seconds
            if self._last_received != heard:
                heard, limit = self._last_received, interval
                silence = trio.current_time() - heard
            elif silence >= limit > interval:
                if self._partial_bytes:
                    sign = f"sent only {self._partial_bytes:,} bytes of an unfinished frame in {interval + timeout:g} s"
                else:
                    sign = f"was silent for {interval + timeout:g} s and did not answer a heartbeat"
                self.end(self._lost(f"the server {sign}"))
            elif silence >= limit:
                self.outbox.put_urgent(encode_frame(Command.HEARTBEAT_REQUEST, self._next_correlation()))
                limit = silence + timeout

    async def _sleep_noting_stalls(self, seconds: float) -> None:
        self._wake_at = trio.current_time() + seconds
        await trio.sleep_until(self._wake_at)
        now = trio.current_time()
        if now - self._wake_at >= STALL:
            self._stalled, self._stalled_until = now - self._wake_at, now
            # The peer's latest bytes are still in the socket, so let the reader run first. Two checkpoints, because
            # the order of tasks within a turn is random.
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()

    # --- why it ended

    def _lost(self, why: str, cause: BaseException | None = None) -> ConnectionLost:
        # Servers take a blocked program for a dead one. The watch may not have run yet after it.
        now = trio.current_time()
        recent = now - self._stalled_until < self._settings.heartbeat_interval + self._settings.heartbeat_timeout
        seconds = max(now - self._wake_at, self._stalled if recent else 0.0)
        if seconds >= STALL:
            why += (
                f"; this program blocked all tasks for {seconds:.1f} s, and servers disconnect silent clients: "
                "await something in long work, or move it to a thread"
            )
        error = ConnectionLost(f"the connection is lost: {why}{self._protocol_hint()}")
        error.__cause__ = cause
        return error

    def _protocol_hint(self) -> str:
        """Guess the peer's protocol from its first bytes."""
        if self._first_bytes.startswith(b"HTTP/"):
            return (
                "; it speaks HTTP, so this is the port of the web interface; the TCP port is another, 1113 by default"
            )
        if self._first_bytes.startswith((_TLS_ALERT, _TLS_HANDSHAKE)):
            return "; it speaks TLS, but the connection was opened without TLS: set tls"
        if not self._first_bytes:
            return " before it sent anything: a TLS port, a load balancer without a server, or not an Event Store"
        return ""


class CurrentSession:
    """The session that is in use, if there is one. Requests, subscriptions and searches go through it.

    Tasks that are started here end with their session.
    """

    def __init__(self, nodes: NodeSelector) -> None:
        self._nodes = nodes
        self.is_grpc = nodes.is_grpc
        self._session: Session | None = None
        self._nursery: trio.Nursery | None = None
        #: True from a redirect to another node until the next session begins.
        self.is_left = False
        #: True if the node passes writes on, because the master that it names cannot be reached.
        self.forwards = False
        #: The number of sessions so far.
        self.sessions = 0

    def connect(self, session: Session, nursery: trio.Nursery) -> None:
        """Use this session. Its tasks run in this nursery."""
        self._session = session
        self._nursery = nursery
        self.is_left = self.forwards = False
        self.sessions += 1

    def disconnect(self) -> None:
        """Keep nothing of a session that has ended."""
        self._session = self._nursery = None

    @property
    def session(self) -> Session | None:
        """The session for new requests: it has not ended, and is not being left."""
        return None if self.is_left else self.alive

    @property
    def alive(self) -> Session | None:
        """The session, if it has not ended. While it is being left it still gets answers."""
        session = self._session
        return session if session is not None and session.cause is None else None

    @property
    def may_elect(self) -> bool:
        """True if the server may be electing a leader: it is a cluster, or something has happened to it before."""
        return self._nodes.is_cluster or self.sessions > 1

    def begin(self, function: Callable[[*Ts], Awaitable[Any]], *args: *Ts) -> None:
        """Start a task that ends with the session. There must be one."""
        # The nursery of an ended session may be closed already.
        assert self.session is not None
        assert self._nursery is not None
        self._nursery.start_soon(function, *args)

    def send(self, request: PendingRequest[Any]) -> bool:
        """Send a request now, and return True. Without a session it keeps waiting, and the next one sends it."""
        session = self._session
        # The same as `session`, in fewer steps.
        if session is None or session.cause is not None or self.is_left:
            return False
        if self.forwards and request.operation.require_master is None:
            request.forward()
        session.submit(request)
        if request.was_swallowed:
            session.nudge(request)
        return True

    def forget(self, request: PendingRequest[Any]) -> None:
        if self._session is not None:
            self._session.forget(request)

    def give_up(self, error: ProtocolError, correlation: bytes | None = None) -> None:
        """End the session, because the peer's bytes make no sense.

        If they belong to the request with this id, only the session that sent it ends: a consumer may look at them so
        late that the present one has nothing to do with them.
        """
        session = self._session
        if session is not None and (correlation is None or session.owns(correlation)):
            session.end(error)

    def follow_master(self, refusal: NotMaster, operation: Operation[Any], correlation: bytes | None = None) -> bool:
        """Find a way to the master after this refusal of a request; return whether to send the request again.

        Nothing is left if an earlier session sent the request, which has this id. Requests that are under way still get
        their answers for `LAST_ANSWERS` seconds. The others are sent again as after a lost connection.
        """
        nodes, session = self._nodes, self.session
        # With a single address, a caller who insists on the master wants to know whether this node is it.
        if not nodes.follows or not (nodes.is_cluster or operation.require_master is None):
            return False
        if session is None or not (correlation is None or session.owns(correlation)):
            return True
        if nodes.leave_for_master(refusal):
            self.begin(session.leave)
            self.is_left = True
            return True
        self.forwards = True
        return operation.can_be_forwarded


def _reason(error: BaseException) -> str:
    """Return the system's error text, which Trio keeps as the cause."""
    return str(error.__cause__ or error) or type(error).__name__
