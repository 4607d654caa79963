"""A raw protocol client for tests of the node, independent of the library's client."""

from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

import trio

from trio_extreme.embedded.requests.acl import DEFAULT_USERS
from trio_extreme.embedded.requests.clients import Client
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import ServerVersion, find_version
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command, decode_payload
from trio_extreme.wire.framing import FrameBuffer, encode_credentials, encode_frame

ADMIN, OPS = Credentials("admin", "changeit"), Credentials("ops", "changeit")
_numbers = count(1)


class Reply(NamedTuple):
    """One frame from the node. `message` is the raw payload if the command has no message."""

    command: int
    correlation: bytes
    message: Any


def new_id():
    return next(_numbers).to_bytes(16, "big")


def new_event(type="happened", data=b"{}", *, id=None, is_json=True, metadata=b""):
    return schema.NewEvent(
        event_id=id or new_id(), event_type=type, data_content_type=int(is_json), data=data, metadata=metadata
    )


def new_events(number):
    return [new_event(data=b"%d" % index) for index in range(number)]


def link(target):
    """An event that leads to `number@stream`."""
    return new_event("$>", target.encode(), is_json=False)


def append(stream, events, expected=-2):
    return schema.WriteEvents(event_stream_id=stream, expected_version=expected, events=events)


def delete(stream, expected=-2, *, hard=False):
    return schema.DeleteStream(event_stream_id=stream, expected_version=expected, hard_delete=hard)


def read_event(stream, number, *, links=False):
    return schema.ReadEvent(event_stream_id=stream, event_number=number, resolve_link_tos=links)


def read_stream(stream, start=0, size=100, *, links=False):
    return schema.ReadStreamEvents(
        event_stream_id=stream, from_event_number=start, max_count=size, resolve_link_tos=links
    )


def read_log(start=(0, 0), size=100, *, links=False):
    commit, prepare = start
    return schema.ReadAllEvents(
        commit_position=commit, prepare_position=prepare, max_count=size, resolve_link_tos=links
    )


def begin(stream, expected=-2):
    return schema.TransactionStart(event_stream_id=stream, expected_version=expected)


def write(transaction, events):
    return schema.TransactionWrite(transaction_id=transaction, events=events)


def commit(transaction):
    return schema.TransactionCommit(transaction_id=transaction)


def choose(*data, by_type=False, regex=False):
    """A filter: by streams or by types, by prefixes or a regular expression."""
    return schema.Filter(context=int(by_type), type=int(not regex), data=data)


def read_filtered(filter, start=(0, 0), size=100, window=None):
    position = {"commit_position": start[0], "prepare_position": start[1]}
    return schema.FilteredReadAllEvents(**position, max_count=size, max_search_window=window, filter=filter)


def subscribe_filtered(filter, interval=-1, stream="", *, links=False):
    return schema.FilteredSubscribeToStream(
        event_stream_id=stream, resolve_link_tos=links, filter=filter, checkpoint_interval=interval
    )


def subscribe(stream, *, links=False):
    return schema.SubscribeToStream(event_stream_id=stream, resolve_link_tos=links)


def pack(command, message=b"", credentials=None, correlation=None):
    """A frame with a new correlation id, if none is given."""
    payload = message if isinstance(message, bytes) else message.SerializePartialToString()
    header = encode_credentials(credentials) if credentials else b""
    return encode_frame(command, correlation or new_id(), payload, header)


def unpack(buffer, data):
    replies = []
    for command, _, correlation, payload in buffer.feed(data):
        message = decode_payload(command, bytes(payload)) if command in MESSAGES else bytes(payload)
        replies.append(Reply(command, bytes(correlation), message))
    return replies


class Clock:
    """A wall clock that tests advance by hand."""

    def __init__(self):
        self.seconds = 1_700_000_000.0

    def __call__(self):
        return self.seconds


@dataclass
class Server:
    """A `Service` without a network, which answers synchronously."""

    version: str | ServerVersion = "4.1.1"
    clock: Clock = field(default_factory=Clock)
    tokens: dict[str, str] = field(default_factory=dict)

    def __post_init__(self):
        if isinstance(self.version, str):
            self.version = find_version(self.version)
        self.store = Store(self.version, now=self.clock)
        self.users = dict(DEFAULT_USERS)
        self.service = Service(self.store, self.users, self.tokens)
        self.caller = self.new_caller()

    def new_caller(self):
        return Caller(self.service.receive, self.store.version)

    def ask_as_new_client(self, command, message=b"", credentials=None):
        """Send a request as a new client, and return the first reply."""
        return self.new_caller().ask(command, message, credentials)

    def ask(self, command, message=b"", credentials=ADMIN):
        """The message of the one reply."""
        return self.caller.ask(command, message, credentials).message

    def write(self, stream, events, expected=-2):
        return self.ask(Command.WRITE_EVENTS, append(stream, events, expected))

    def set_metadata(self, stream, data):
        self.write(f"$${stream}", [new_event("$metadata", data)])

    def delete(self, stream, expected=-2, *, hard=False):
        return self.ask(Command.DELETE_STREAM, delete(stream, expected, hard=hard))

    def begin(self, stream, events, expected=-2):
        """Start a transaction with these events, and return its id."""
        started = self.ask(Command.TRANSACTION_START, begin(stream, expected))
        written = self.ask(Command.TRANSACTION_WRITE, write(started.transaction_id, events))
        assert (started.result, written.result, written.transaction_id) == (0, 0, started.transaction_id)
        return started.transaction_id

    def commit(self, transaction, credentials=ADMIN):
        reply = self.ask(Command.TRANSACTION_COMMIT, commit(transaction), credentials)
        assert reply.transaction_id == transaction
        return reply

    def read(self, stream, start=0, size=100, *, links=False, credentials=ADMIN):
        return self.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(stream, start, size, links=links), credentials)

    def numbers(self, stream):
        return [one.event.event_number for one in self.read(stream).events]

    def read_log(self, start=(0, 0), *, links=False):
        return self.ask(Command.READ_ALL_EVENTS_FORWARD, read_log(start, links=links))

    def subscribe(self, stream, *, links=False, credentials=ADMIN):
        """Return a new client with a confirmed subscription."""
        caller = self.new_caller()
        reply = caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe(stream, links=links), credentials)
        assert reply.command == Command.SUBSCRIPTION_CONFIRMATION
        return caller


class Caller:
    """One client of a `Server`. `replies` are its unread frames."""

    def __init__(self, receive, version):
        self.replies = deque()
        self.hung_up = False
        self.client = Client(version, self._take, self._close)
        self._receive = receive

    def _take(self, frame):
        self.replies.extend(unpack(FrameBuffer(), frame))

    def _close(self):
        self.hung_up = True

    def send(self, data):
        for frame in FrameBuffer().feed(data):
            self._receive(self.client, frame)

    def ask(self, command, message=b"", credentials=None):
        assert not self.replies, "an earlier reply was not looked at"
        self.send(pack(command, message, credentials))
        return self.replies.popleft()

    def pushed(self):
        """Return the events pushed since the last call."""
        assert {reply.command for reply in self.replies} <= {Command.STREAM_EVENT_APPEARED}
        return [self.replies.popleft().message.event for _ in range(len(self.replies))]


class RawClient:
    """One connection over a stream."""

    def __init__(self, stream):
        self.stream = stream
        self._buffer = FrameBuffer()
        self._replies = deque()

    async def send(self, command, message=b"", credentials=None):
        await self.stream.send_all(pack(command, message, credentials))

    async def receive(self):
        """Return the next frame, or None if the node has hung up."""
        while not self._replies:
            chunk = await self.stream.receive_some()
            if not chunk:
                return None
            self._replies.extend(unpack(self._buffer, bytes(chunk)))
        return self._replies.popleft()

    async def ask(self, command, message=b"", credentials=ADMIN):
        await self.send(command, message, credentials)
        return await self.receive()

    async def receive_for(self, seconds):
        """Return the frames that arrive within `seconds`, followed by None if the node hangs up."""
        received = []
        with trio.move_on_after(seconds):
            while True:
                received.append(await self.receive())
                if received[-1] is None:
                    break
        return received


async def connect_raw(node):
    """A connection in memory."""
    return RawClient(await node.connect(node.host, node.port))


async def connect_raw_socket(node):
    return RawClient(await trio.open_tcp_stream(node.host, node.port))


async def is_alive(raw):
    reply = await raw.ask(Command.PING, b"echo")
    return reply is not None and reply.message == b"echo"


async def assert_ended(raw):
    """Assert that the socket was closed or reset."""
    with suppress(trio.BrokenResourceError):
        assert await raw.receive() is None
    await raw.stream.aclose()
