"""A recorded client's requests, sent again to an embedded node, at the times at which they were sent."""

import re
from bisect import bisect_left
from contextlib import asynccontextmanager, suppress
from functools import lru_cache
from uuid import uuid4

import trio
import trio.testing

from tests.conformance.compare import LEFT_OUT, Answer, Conversation, name_event, read_answer
from tests.conformance.recorded import Note
from trio_extreme import Credentials
from trio_extreme.embedded import open_cluster, open_node, run_inline
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, decode_payload
from trio_extreme.wire.framing import AUTHENTICATED, FrameBuffer, decode_credentials, encode_credentials, encode_frame

CLUSTERED = ("cluster_slave", "cluster_follower")
"""Recordings of a replica. Embedded clusters have no files."""
PROJECTING = ("category_projection",)
"""Recordings that need projections."""
FED = ("large",)
"""Recordings in which another connection appends to the stream that is subscribed to."""

BUSY = ("filtered",)
"""Recordings in which other clients appended to the log before it was read."""

ADMIN = encode_credentials(Credentials("admin", "changeit"))

_COMMAND = 4
_ABOUT_TRANSACTIONS = frozenset((Command.TRANSACTION_WRITE, Command.TRANSACTION_COMMIT))
_ABOUT_POSITIONS = frozenset(
    (
        Command.READ_ALL_EVENTS_FORWARD,
        Command.READ_ALL_EVENTS_BACKWARD,
        Command.FILTERED_READ_ALL_EVENTS_FORWARD,
        Command.FILTERED_READ_ALL_EVENTS_BACKWARD,
    )
)
_BACKWARDS = (Command.READ_ALL_EVENTS_BACKWARD, Command.FILTERED_READ_ALL_EVENTS_BACKWARD)
_AFTERWARDS = 0.5
_START = 1_700_000_000.0
_PREFIXES = {
    "length prefix 64 MiB + 1": 64 * 1024 * 1024 + 1,
    "length prefix 0x7fffffff": 0x7FFFFFFF,
    "length prefix 3": 3,
}
_UNITS = {"bytes": 1, "KiB": 1024, "MiB": 1024 * 1024}
_LARGE = re.compile(r"(?:.*: )?(one|\d+) events? of (\d+) (MiB|KiB|bytes)(?:;.*)?")
_ELSEWHERE = "appended to it on another connection: "
_NEW_CONNECTION = "from here on, a new connection"


@lru_cache(maxsize=1)
def recorded_conversation(recording):
    ids = {frame.label: frame.correlation for frame in recording.frames if frame.raw is not None}
    answers = [
        Answer(Command(frame.code).name, ids[frame.label], LEFT_OUT) if frame.raw is None else read_answer(frame.frame)
        for frame in recording.answers
    ]
    return Conversation(answers, recording.closed)


def own_streams(recording):
    """Return the streams that the conversation writes or deletes, including their category streams."""
    writing = ("WriteEvents", "DeleteStream", "TransactionStart")
    messages = [frame.message for frame in recording.frames if frame.command in writing]
    streams = {message["event_stream_id"] for message in messages if message is not None}
    if recording.scenario in FED:
        streams.add(subscribed_stream(recording))
    if recording.scenario in PROJECTING:
        streams |= {f"$ce-{stream.partition('-')[0]}" for stream in streams}
    return streams


def count_earlier_events(recording):
    """Return how many events the recorded server had before those of this conversation: 1, if it does not show them."""
    streams = own_streams(recording)
    for answer in recorded_conversation(recording).answers:
        if answer.command == "READ_ALL_EVENTS_FORWARD_COMPLETED" and isinstance(answer.content, dict):
            names = [name_event(event)[0] for event in answer.content.get("events", ())]
            if int(answer.content.get("commit_position", 0)) == 0 and streams.intersection(names):
                return next(index for index, name in enumerate(names) if name in streams)
    # No server has an empty log.
    return 1


def own_ids(recording):
    """Return the ids of the events that the conversation writes, as JSON has them."""
    writing = ("WriteEvents", "TransactionWrite")
    messages = [frame.message for frame in recording.frames if frame.command in writing and frame.message]
    return {event["event_id"] for message in messages for event in message.get("events", ())}


async def replay(recording, path=None, *, phase=0.39, lateness=0.0, projections=False):
    """Replay a recording against the node of its version, and return the answers.

    The conversation starts `phase` seconds after a full second of the node's uptime. `lateness` delays the timers of
    the connection.
    """
    started = trio.current_time()
    replica, projections = recording.scenario in CLUSTERED, projections or recording.scenario in PROJECTING
    opened = open_recorded_node(recording.version, replica=replica, path=path, projections=projections)
    async with opened as (node, _), trio.open_nursery() as nursery:
        if not replica:
            await _append(node, "earlier", count_earlier_events(recording))
        await trio.sleep((started + phase - trio.current_time()) % 1)
        start = trio.current_time() - lateness
        client = _Client(recording, node, nursery)
        await client.connect()
        for entry in recording.entries:
            if isinstance(entry, Note) or entry.from_client:
                await trio.sleep_until(start + entry.t)
                await client.follow(entry)
        await trio.sleep_until(start + max(entry.t for entry in recording.entries))
        await trio.sleep(_AFTERWARDS)
        conversation = Conversation(tuple(client.answers), client.was_closed)
        nursery.cancel_scope.cancel()
    return conversation


class _Client:
    """Sends the recorded requests and collects the node's answers."""

    def __init__(self, recording, node, nursery):
        self._recording = recording
        self._node = node
        self._nursery = nursery
        self.answers = []
        self.was_closed = False
        self._stream: trio.abc.Stream
        self._translator = _Translator(recording, self.answers, node)
        self._note = ""
        self._is_busy = False

    async def connect(self):
        self._stream = await self._node.connect(self._node.host, self._node.port)
        self._nursery.start_soon(self._collect, self._stream)

    async def _collect(self, stream):
        buffer = FrameBuffer()
        while chunk := await stream.receive_some():
            self.answers.extend(map(read_answer, buffer.feed(chunk)))
        self.was_closed = True

    async def follow(self, entry):
        """Send a recorded request, or carry out a note."""
        if isinstance(entry, Note):
            self._note = entry.text
            if entry.text in _PREFIXES:
                await self._stream.send_all(_PREFIXES[entry.text].to_bytes(4, "little") + bytes(18))
            elif entry.text == _NEW_CONNECTION:
                await self.connect()
            elif entry.text.startswith(_ELSEWHERE):
                await _append(self._node, subscribed_stream(self._recording), *_count_and_size(entry.text))
        else:
            data = _large_append(self._recording, entry, self._note) if entry.raw is None else entry.raw
            if data[_COMMAND] in _ABOUT_POSITIONS and self._recording.scenario in BUSY and not self._is_busy:
                self._is_busy = True
                await _append(self._node, "later", 20)
            if data[_COMMAND] in _ABOUT_POSITIONS | _ABOUT_TRANSACTIONS:
                # The recorded client had the answers that the positions in this request are from.
                await trio.testing.wait_all_tasks_blocked()
                data = await self._translator.translate(data)
            with suppress(trio.BrokenResourceError):
                await self._stream.send_all(data)


def subscribed_stream(recording):
    """Return the one stream to which a conversation subscribes."""
    (message,) = (frame.message for frame in recording.frames if frame.command == "SubscribeToStream")
    return message["event_stream_id"]


def _now():
    return _START + trio.current_time()


@asynccontextmanager
async def open_recorded_node(version, *, replica, **options):
    """Open a node, or a cluster for the recording of a replica. Yield the node that is talked to, and its master."""
    if replica:
        async with open_cluster(3, port=None, version=version, now=_now) as cluster:
            yield cluster.replicas[0], cluster.master
    else:
        async with open_node(port=None, version=version, now=_now, run_sync=run_inline, **options) as node:
            yield node, node


async def _ask(stream, command, message):
    """Make one request as an administrator. Opening a `Connection` for it would slow down every replay."""
    await stream.send_all(encode_frame(command, b"some correlation", message.SerializeToString(), ADMIN))
    buffer = FrameBuffer()
    async for chunk in stream:
        for answer, _, _, payload in buffer.feed(chunk):
            return decode_payload(answer, payload)
    raise AssertionError("the node closed the connection")


async def _append(node, stream, count, size=0):
    """Append on a connection of its own."""
    async with await node.connect(node.host, node.port) as connection:
        answer = await _ask(connection, Command.WRITE_EVENTS, _make_append(stream, count, size))
    assert answer.result == schema.OperationResult.Success


def _make_append(stream, count, size):
    message = schema.WriteEvents(event_stream_id=stream, expected_version=-2, require_master=False)
    for _ in range(count):
        message.events.add(event_id=uuid4().bytes, event_type="tested", data=bytes(size))
    return message


class _Translator:
    """Puts the node's transaction ids and positions in requests, in place of those of the recorded server.

    The logs of the two hold the same events of this conversation, but other events between them.
    """

    def __init__(self, recording, ours, node):
        self._theirs = recorded_conversation(recording).answers
        self._ours = ours
        self._listed = {}
        self._node = node
        streams = own_streams(recording)
        # The recorded positions of this conversation's events.
        self._recorded = sorted(
            (_read_position(event), name_event(event))
            for answer in self._theirs
            if isinstance(answer.content, dict)
            for event in answer.content.get("events", ())
            if "commit_position" in event and name_event(event)[0] in streams
        )

    async def translate(self, data):
        """Translate the ids and positions that came from recorded answers, and leave others alone."""
        (frame,) = FrameBuffer().feed(data)
        command, flags, correlation, payload = frame
        credentials = b""
        if flags & AUTHENTICATED:
            given, payload = decode_credentials(bytes(payload))
            credentials = encode_credentials(given)
        message = decode_payload(command, payload)
        answered = dict(self._answered())
        if command in _ABOUT_TRANSACTIONS:
            message.transaction_id = answered.get(message.transaction_id, message.transaction_id)
        elif (position := (message.commit_position, message.prepare_position)) in answered and position > (0, 0):
            found = await self._find(position, backwards=command in _BACKWARDS)
            message.commit_position, message.prepare_position = found or answered[position]
            if not position[1]:
                message.prepare_position = 0
        return encode_frame(command, correlation, message.SerializeToString(), credentials)

    async def _find(self, position, *, backwards):
        """Return where the node's log has the same point: before an event of this conversation."""
        # Backwards from the middle of a transaction, the first number is the end of its commit, and the second exact.
        same = [name for (_, prepare), name in self._recorded if backwards and prepare == position[1]]
        later = [name for _, name in self._recorded[bisect_left(self._recorded, (position, ("", 0))) :]]
        key = self._node.store.log.end, backwards
        if key not in self._listed:
            self._listed[key] = await self._list_positions(backwards=backwards)
        here = self._listed[key]
        return next((here[name] for name in same + later if name in here), None)

    async def _list_positions(self, *, backwards):
        """Return for each event of the node's log the position just before it, as pages of that direction have it."""
        command = Command.READ_ALL_EVENTS_BACKWARD if backwards else Command.READ_ALL_EVENTS_FORWARD
        start = (-1, -1) if backwards else (0, 0)
        positions = {}
        async with await self._node.connect(self._node.host, self._node.port) as connection:
            while True:
                request = schema.ReadAllEvents(commit_position=start[0], prepare_position=start[1], max_count=1)
                page = await _ask(connection, command, request)
                if not page.events:
                    return positions
                (event,) = page.events
                start = page.next_commit_position, page.next_prepare_position
                position = start if backwards else (event.commit_position, event.prepare_position)
                positions[event.event.event_stream_id, event.event.event_number] = position

    def _answered(self):
        """Yield each position and transaction id that the recorded server answered, and the one that the node did."""
        ours = {}
        for answer in self._ours:
            ours.setdefault(answer.correlation, []).append(answer)
        for answer in self._theirs:
            same = ours.get(answer.correlation)
            if not same:
                continue
            their, our = answer.content, same.pop(0).content
            if isinstance(their, dict) and isinstance(our, dict):
                for prefix in ("", "next_"):
                    yield _read_position(their, prefix), _read_position(our, prefix)
                if "transaction_id" in their and "transaction_id" in our:
                    yield int(their["transaction_id"]), int(our["transaction_id"])


def _read_position(content, prefix=""):
    return int(content.get(f"{prefix}commit_position", 0)), int(content.get(f"{prefix}prepare_position", 0))


def _large_append(recording, request, note):
    """Return a request that was too long to record, made from its note."""
    (answer,) = (frame for frame in recording.answers if frame.label == request.label)
    message = _make_append("large", *_count_and_size(note))
    return encode_frame(Command.WRITE_EVENTS, answer.correlation, message.SerializeToString())


def _count_and_size(note):
    match = _LARGE.fullmatch(note)
    assert match is not None, f"{note!r} does not say what was appended"
    return 1 if match[1] == "one" else int(match[1]), int(match[2]) * _UNITS[match[3]]
