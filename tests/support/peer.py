"""The server's end of connections in memory, without a task of its own.

A request is answered when it is sent, or kept until the test answers it. So a test reads like the conversation, and the
clock stands still until every task waits.
"""

from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import NamedTuple

import trio
import trio.testing

from tests.support.helpers import assert_nothing_left
from trio_extreme import Credentials, Settings, open_connection
from trio_extreme.operations.checks import NO_GROUP
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, decode_payload
from trio_extreme.wire.framing import AUTHENTICATED, FrameBuffer, decode_credentials, encode_frame

ANONYMOUS = Settings()
"""Without credentials a connection is open once it has identified itself."""

ADMIN = Settings(username="admin", password="changeit")

ANSWERS = {
    Command.IDENTIFY_CLIENT: Command.CLIENT_IDENTIFIED,
    Command.PING: Command.PONG,
    Command.HEARTBEAT_REQUEST: Command.HEARTBEAT_RESPONSE,
}
"""The default answers of a peer, which are those of any server."""

_FILTERED = Command.FILTERED_READ_ALL_EVENTS_FORWARD


class Request(NamedTuple):
    """One frame from the client."""

    command: int
    correlation: bytes
    payload: bytes
    credentials: Credentials | None

    @property
    def message(self):
        return decode_payload(self.command, self.payload)

    @property
    def asks_for_filters(self):
        """True for the probe that detects filter support."""
        return self.command == _FILTERED and self.message.filter.data == ["$"]


class Peer:
    """One connection: give `connect` to `open_connection`, or the peer to a `Network`."""

    def __init__(self, *, mute=()):
        self.stream, _ = trio.testing.memory_stream_pair()
        self._from_client = self.stream.send_stream
        self._to_client = self.stream.receive_stream
        self._from_client.send_all_hook = self._arrived
        self._from_client.close_hook = self._on_close
        self._to_client.receive_some_hook = self._reading
        self._buffer = FrameBuffer()
        self._put, self._queue = trio.open_memory_channel[Request](inf)
        self._gate = trio.Event()
        self._gate.set()
        self._sending_broken = None
        self._reading_broken = None
        #: Answers by command. Other requests wait for `receive`.
        self.handlers = {asked: answering(answer)(self) for asked, answer in ANSWERS.items() if asked not in mute}
        if _FILTERED not in mute:
            self.handlers[_FILTERED] = self._take_filtered
        #: All received frames, in order.
        self.log = []
        #: The number of bytes in each `send_all`.
        self.sends = []
        self.closed = self._has_hung_up = self._is_checking_user = False
        # The streams whose subscription may still ask for their last event.
        self._just_subscribed = set()

    async def connect(self, host, port):
        _refuse_web_port(port)
        await trio.lowlevel.checkpoint()
        return self.stream

    # --- requests

    async def receive(self, command=None):
        """Return the next request that was not answered automatically."""
        request = await self._queue.receive()
        assert command is None or request.command == command
        return request

    def unanswered(self):
        """Return the requests that wait for `receive`."""
        return [self._queue.receive_nowait() for _ in range(self._queue.statistics().current_buffer_used)]

    def requests(self, command):
        return [request for request in self.log if request.command == command]

    def unsubscribed(self):
        return [request.correlation for request in self.requests(Command.UNSUBSCRIBE_FROM_STREAM)]

    def commands(self):
        """Return all received commands, without heartbeats, the handshake and the question for filters."""
        return [r.command for r in self.log if r.command not in ANSWERS and not r.asks_for_filters]

    async def _arrived(self):
        await self._gate.wait()
        if self._sending_broken is not None:
            raise self._sending_broken
        try:
            data = self._from_client.get_data_nowait()
        except trio.WouldBlock:
            # The caller of everything queued had left, so nothing was sent.
            return
        self.sends.append(len(data))
        for command, flags, correlation, body in self._buffer.feed(data):
            credentials, payload = decode_credentials(body, tokens=True) if flags & AUTHENTICATED else (None, body)
            self._take(Request(command, correlation, payload, credentials))

    def _take(self, request):
        if answer := self._answer_check(request) or self._answer_last_event(request):
            if not (self.closed or self._has_hung_up):
                self.send(answer[0], request.correlation, answer[1])
            return
        self.log.append(request)
        handler = self.handlers.get(request.command, self._put.send_nowait)
        if not self.closed:
            handler(request)

    def _answer_check(self, request):
        """Return what a leader answers an admin, if this is one of the client's checks before it trusts a server."""
        command = request.command
        stream = request.message.event_stream_id if command == Command.READ_EVENT else ""
        if stream.startswith("$user-") or (stream == "$settings" and self._is_checking_user):
            self._is_checking_user = stream != "$settings"
            return Command.READ_EVENT_COMPLETED, schema.ReadEventCompleted(result="NoStream")
        if command == Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION and request.message.subscription_id == NO_GROUP:
            return Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped(reason="NotFound")
        is_empty_append = command == Command.WRITE_EVENTS and not request.message.events
        if is_empty_append and self.requests(Command.READ_STREAM_EVENTS_BACKWARD):
            return Command.WRITE_EVENTS_COMPLETED, schema.WriteEventsCompleted(last_event_number=-1)
        return None

    def _answer_last_event(self, request):
        """Return an empty page for the read by which a new live subscription looks for an event to recognise."""
        command = request.command
        if command == Command.SUBSCRIBE_TO_STREAM:
            self._just_subscribed.add(request.message.event_stream_id)
        if command == Command.READ_STREAM_EVENTS_BACKWARD and request.message.from_event_number >= 0:
            stream, answer = request.message.event_stream_id, schema.ReadStreamEventsCompleted(is_end_of_stream=True)
        elif command == Command.READ_ALL_EVENTS_FORWARD:
            stream, answer = "", schema.ReadAllEventsCompleted()
        else:
            return None
        if (
            stream not in self._just_subscribed
            or request.message.max_count != 1
            or not request.message.resolve_link_tos
        ):
            return None
        self._just_subscribed.remove(stream)
        return answer_to(command), answer

    def _take_filtered(self, request):
        """Answer the question for filters like an old server. A real filtered read waits for `receive`."""
        if request.asks_for_filters:
            self.send(Command.BAD_REQUEST, request.correlation)
        else:
            self._put.send_nowait(request)

    # --- answers

    def send(self, command, correlation, message=b""):
        self.send_bytes(encode(command, correlation, message))

    def reply(self, request, message=b""):
        """Answer with the command that completes this request."""
        self.send(answer_to(request.command), request.correlation, message)

    def always(self, command, answer, message=b""):
        """From now on, give this answer to every request with this command."""
        self.handlers[command] = answering(answer, message)(self)

    def send_bytes(self, data):
        """Frames that are sent without a pause arrive in one chunk."""
        self._to_client.put_data(data)

    # --- faults

    def hang_up(self):
        """Close the connection: the client reads all sent data, then the end. It can still write."""
        self._to_client.put_eof()
        self._has_hung_up = True
        self.handlers = dict.fromkeys(ANSWERS, ignore)

    async def disconnect(self):
        """Hang up, and give the client time to reconnect."""
        self.hang_up()
        await trio.sleep(1)

    def hold(self):
        """From now on the client's `send_all` does not return."""
        self._gate = trio.Event()

    def release(self):
        self._gate.set()

    def break_sending(self, error=None):
        """From now on everything the client sends fails, while it can still receive."""
        self._sending_broken = error or trio.BrokenResourceError("the network is gone")
        self._gate.set()

    def break_reading(self, error):
        """Break the connection after the client has read one more chunk."""
        self._reading_broken = error
        self.send(Command.HEARTBEAT_RESPONSE, bytes(range(16)))

    async def _reading(self):
        if self._reading_broken is not None:
            raise self._reading_broken

    def _on_close(self):
        self.closed = True


class Network:
    """Each `connect` has the next outcome: a peer, an error, or None to hang. The last one repeats."""

    def __init__(self, *outcomes):
        self._outcomes = list(outcomes)
        #: The time of each attempt.
        self.times = []

    async def connect(self, host, port):
        _refuse_web_port(port)
        self.times.append(trio.current_time())
        outcome = self._outcomes.pop(0) if len(self._outcomes) > 1 else self._outcomes[0]
        if outcome is None:
            await trio.sleep_forever()
        await trio.lowlevel.checkpoint()
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome.stream


class Call:
    """A call that runs in the background."""

    def __init__(self, nursery, function, *args, **options):
        self._function = partial(function, *args, **options)
        self._value = None
        self._error = None
        self._done = trio.Event()
        self.scope = trio.CancelScope()
        nursery.start_soon(self._run)

    async def _run(self):
        with self.scope:
            try:
                self._value = await self._function()
            except Exception as error:  # noqa: BLE001 - whatever it is, the test wants it
                self._error = error
        self._done.set()

    @property
    def done(self):
        return self._done.is_set()

    async def value(self):
        await self._done.wait()
        if self._error is not None:
            raise self._error
        return self._value

    async def error(self):
        """The error it ended with."""
        await self._done.wait()
        assert self._error is not None, f"it returned {self._value!r}"
        return self._error


@asynccontextmanager
async def open_to(peer, settings=ANONYMOUS):
    """A connection to this peer, of which nothing may be left."""
    async with open_connection(settings, connect=peer.connect) as conn:
        yield conn
        await trio.testing.wait_all_tasks_blocked()
        assert_nothing_left(conn)
    assert peer.closed


def _refuse_web_port(port):
    if port == Settings.http_port:
        raise ConnectionRefusedError


def ignore(request):
    """A handler that does not answer."""


def answer_to(command):
    return command + (2 if command == Command.FILTERED_READ_ALL_EVENTS_BACKWARD else 1)


def encode(command, correlation, message=b""):
    """Encode one frame. A message is sent as it is, without the fields that a real server fills in."""
    payload = message if isinstance(message, bytes) else message.SerializePartialToString()
    return encode_frame(command, correlation, payload)


def answering(command, payload=b""):
    """Makes handlers that answer every request with this."""
    return lambda peer: lambda request: peer.send(command, request.correlation, payload)
