"""The recorded conversations over HTTP, sent again to an embedded node, and compared by the rules of the README."""

import json
import re
from ast import literal_eval
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import quote

import h11
import trio

from tests.conformance.compare import unequal_parts
from tests.conformance.recorded import FOLDER, VERSIONS
from tests.conformance.replay import ADMIN, open_recorded_node
from trio_extreme import NewEvent, PersistentSettings, open_connection
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command, decode_payload
from trio_extreme.wire.framing import FrameBuffer, encode_frame

_STREAM = "rec-000000-orders"
_FROM_START = PersistentSettings(start_from=0, resolve_link_tos=False, checkpoint_min_count=10)
_CORRELATION = b"the one consumer"
_COMPARED_HEADERS = ("content-type", "location", "www-authenticate")
_LENGTH_REQUIRED = 411
_MEASURED = frozenset(
    (
        "averageItemsPerSecond",
        "coreProcessingTime",
        "lastCommitPosition",
        "writerCheckpoint",
        "chaserCheckpoint",
        "epochPosition",
        "eventsProcessedAfterRestart",
        "progress",
    )
)
"""Fields that depend on the time or on the rest of the log."""
_NAMESPACE = re.compile(r' xmlns:\w+="[^"]*"')
_ORIGIN = re.compile(r"https?://[^/]+")
_POLL_INTERVAL = 0.05
_TIMEOUT = 12.0


class Page(NamedTuple):
    """A response. `status` is None if the request was never answered."""

    status: int | None
    headers: Mapping[str, str]
    body: bytes


@dataclass(frozen=True)
class PageRecording:
    """One recorded conversation over HTTP: notes, and requests with their answers."""

    version: str
    scenario: str

    def __str__(self):
        return f"{self.version}-http_{self.scenario}"

    @property
    def lines(self):
        """All notes and requests, in their order."""
        text = (FOLDER / self.version / f"http_{self.scenario}.jsonl").read_text(encoding="utf-8")
        return [json.loads(line) for line in text.splitlines()[1:]]


def page_recordings():
    return [
        PageRecording(version, path.stem.removeprefix("http_"))
        for version in VERSIONS
        for path in sorted((FOLDER / version).glob("http_*.jsonl"))
    ]


async def replay_pages(recording):
    """Return how the answers of the embedded node of this version differ from the recorded ones."""
    found = []
    options = {"projections": True, "gossip_on_single_node": recording.scenario == "gossip_alone"}
    async with (
        open_recorded_node(recording.version, replica=recording.scenario == "slave", **options) as (node, master),
        open_connection(master.settings, connect=master.connect) as conn,
        trio.open_nursery() as nursery,
    ):
        if node is not master:
            await conn.create_persistent("s", "g", _FROM_START)
        client = _WebClient(node)
        notes = _Notes(node, conn, client, nursery)
        last = 0.0
        for line in recording.lines:
            if "note" in line:
                found += await notes.follow(line["note"])
                continue
            await trio.sleep(line["t"] - last)
            last = line["t"]
            asked = f"{line['method']} {line['path']} as {line['login']}"
            page = await client.ask_until(line)
            found += [f"{asked}: {difference}" for difference in page_differences(line, page)]
        nursery.cancel_scope.cancel()
    return found


class _WebClient:
    """Sends recorded requests, on one connection for as long as the node keeps it open."""

    def __init__(self, node):
        self._node = node
        self._stream = self._http = None

    async def ask_until(self, line):
        """Ask once, or until the status is the one that the recorded client waited for."""
        start = trio.current_time()
        while True:
            page = await self.ask(line)
            waited = trio.current_time() - start
            if page.status == line.get("until", page.status) or waited >= _TIMEOUT:
                return page
            await trio.sleep(min(max(_POLL_INTERVAL, waited), _TIMEOUT - waited + _POLL_INTERVAL))

    async def ask(self, line):
        headers = [("host", "127.0.0.1:2113"), *line["headers"].items()]
        if line["login"] is not None:
            login = b64encode(line["login"].encode(line.get("login_coding", "utf-8"))).decode()
            headers.append(("authorization", f"Basic {login}"))
        body = line["body"] if isinstance(line["body"], str) else json.dumps(line["body"])
        data = b"" if line["body"] is None else body.encode()
        if line["status"] != _LENGTH_REQUIRED:
            headers.append(("content-length", str(len(data))))
        if self._http and self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
        else:
            self._stream = await self._node.connect(self._node.host, self._node.http_port)
            self._http = h11.Connection(h11.CLIENT)
        request = h11.Request(method=line["method"], target=line["path"], headers=headers)
        await self._stream.send_all(b"".join(map(self._http.send, (request, h11.Data(data), h11.EndOfMessage()))))
        status, answered, content = None, {}, b""
        with trio.move_on_after(_TIMEOUT):  # noqa: ASYNC912 - it only limits the loop
            while not isinstance(event := self._http.next_event(), h11.EndOfMessage | h11.ConnectionClosed):
                if event is h11.NEED_DATA:
                    self._http.receive_data(await self._stream.receive_some())
                elif isinstance(event, h11.Response):
                    status = event.status_code
                    answered = {name.decode(): value.decode() for name, value in event.headers}
                elif isinstance(event, h11.Data):
                    content += event.data
        # A node without sockets has a host that does not exist.
        return Page(status, answered, content.replace(self._node.host.encode(), b"127.0.0.1"))


def page_differences(line, page):
    """Describe each forbidden difference from the recorded response."""
    if line["status"] != page.status:
        yield f"status: recorded {line['status']}, here {page.status} {page.body[:100]!r}"
        return
    if line["status"] is None:
        return
    for name in _COMPARED_HEADERS:
        theirs, ours = (_ORIGIN.sub("", headers.get(name, "")) for headers in (line["answer_headers"], page.headers))
        if theirs != ours:
            yield f"{name}: recorded {theirs!r}, here {ours!r}"
    theirs, ours = line["answer"], _read_body(page.body)
    shown = line.get("shown")
    if shown == "kinds":
        ours = _kinds(ours)
    elif shown is not None:
        ours = _only(ours, shown)
    if isinstance(theirs, str) and isinstance(ours, str) and page.status >= 400:
        theirs, ours = bool(theirs), bool(ours)
    for where, one, other in unequal_parts(_plain(theirs), _plain(ours)):
        if not _may_differ(where, one, other):
            yield f"answer{where}: recorded {one!r}, here {other!r}"


def _read_body(body):
    try:
        return json.loads(body)
    except ValueError:
        return body.decode()


def _kinds(value):
    """Replace values with the names of their types, keeping only the first item of lists."""
    if isinstance(value, dict):
        return {key: _kinds(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_kinds(inner) for inner in value[:1]]
    if isinstance(value, bool):
        return "bool"
    return {type(None): "null", str: "text"}.get(type(value), "number")


def _only(value, keys):
    if isinstance(value, list):
        return [_only(inner, keys) for inner in value]
    return {key: inner for key, inner in value.items() if key in keys} if isinstance(value, dict) else value


def _plain(value):
    """Return a document without the scheme, host and port of its links."""
    if isinstance(value, dict):
        if "members" in value:
            # Each node lists them in a different order.
            value = value | {"members": sorted(value["members"], key=lambda member: str(member["state"]))}
        return {key: _plain(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_plain(inner) for inner in value]
    # The order of the attributes of XML means nothing.
    return _NAMESPACE.sub("", _ORIGIN.sub("", value)) if isinstance(value, str) else value


def _may_differ(where, theirs, ours):
    """Return True for error texts, and for values that differed between the recorded runs."""
    if theirs == "~text" or where.endswith((".reason", ".dateLastUpdated", ".timeStamp", "Id")):
        return isinstance(ours, str) and theirs is not None
    name = where.rpartition(".")[2]
    return (theirs == "~number" or name in _MEASURED or name.endswith("Port")) and isinstance(ours, int | float)


class _Notes:
    """Repeats the requests that the notes of a recording describe."""

    def __init__(self, node, conn, client, nursery):
        self._node = node
        self._conn = conn
        self._client = client
        self._nursery = nursery
        self._group = "billing"
        self._consumer = None

    async def follow(self, note):
        """Carry out a note, and return the differences from its result."""
        do = {
            "a group of a stream that is not there yet": self._create,
            "6 events, no consumer": lambda: self._conn.append(_STREAM, [NewEvent("tested", b"{}") for _ in range(6)]),
            "a consumer has all 6": self._consume,
            "it left without a word": lambda: self._consumer.stream.aclose(),  # noqa: PLW0108 - it is set later
            "the group was deleted": lambda: self._conn.delete_persistent(_STREAM, self._group),
            "replay: nothing was ever parked": lambda: self._create("early"),
            "all are deleted, by either form": self._delete_users,
        }
        if note in do:
            await do[note]()
        elif created := re.fullmatch(r"group ('.*') of stream ('.*'), created over TCP: done", note):
            group, stream = map(literal_eval, created.groups())
            await self._conn.create_persistent(stream, group, _FROM_START)
        elif parked := re.fullmatch(r"a consumer parks (\[.*\]), acks (\[.*\])", note):
            consumer = await self._consume()
            await trio.sleep(_POLL_INTERVAL)
            await consumer.answer(parked=json.loads(parked[1]), acked=json.loads(parked[2]))
        elif received := re.fullmatch(r"a consumer is handed (\[.*\])", note):
            await trio.sleep(_POLL_INTERVAL)
            # The recorded client looked at one event, and left others for later.
            here = list(self._consumer.received)[:1]
            await self._consumer.answer(parked=[], acked=here)
            return [] if here == json.loads(received[1]) else [f"{note}, here {here}"]
        return []

    async def _create(self, group=None):
        self._group = group or self._group
        await self._conn.create_persistent(_STREAM, self._group, _FROM_START)

    async def _delete_users(self):
        admin = {"login": "admin:changeit", "headers": {}, "body": None, "status": 200}
        users = json.loads((await self._client.ask(admin | {"method": "GET", "path": "/users/"})).body)["data"]
        for login in (user["loginName"] for user in users if user["loginName"].startswith("rec-")):
            path = f"/users/{quote(quote(login, safe=''), safe='')}"
            await self._client.ask(admin | {"method": "DELETE", "path": path})

    async def _consume(self):
        stream = await self._node.connect(self._node.host, self._node.port)
        self._consumer = _Consumer(stream)
        self._nursery.start_soon(self._consumer.run, self._group)
        return self._consumer


class _Consumer:
    """A consumer of a group that acks and parks events only when `answer` is called."""

    def __init__(self, stream):
        self.stream = stream
        #: Numbers of the events that it has not answered, with the ids to answer with.
        self.received = {}
        self._subscription = ""

    async def run(self, group):
        request = schema.ConnectToPersistentSubscription(
            subscription_id=group, event_stream_id=_STREAM, allowed_in_flight_messages=10
        )
        await self._send(Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, request)
        buffer = FrameBuffer()
        with suppress(trio.ClosedResourceError):
            while chunk := await self.stream.receive_some():
                for command, _, correlation, payload in buffer.feed(chunk):
                    if command == Command.HEARTBEAT_REQUEST:
                        await self.stream.send_all(encode_frame(Command.HEARTBEAT_RESPONSE, correlation))
                    elif command in MESSAGES:
                        message = decode_payload(command, payload)
                        if command == Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION:
                            self._subscription = message.subscription_id
                        elif command == Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED:
                            event, link = message.event.event, message.event.link
                            # A replayed event is acked with the id of its link.
                            self.received[event.event_number] = link.event_id or event.event_id

    async def answer(self, *, parked, acked):
        for number in parked:
            nak = schema.PersistentSubscriptionNakEvents(
                subscription_id=self._subscription, processed_event_ids=[self.received.pop(number)], action="Park"
            )
            await self._send(Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS, nak)
        ack = schema.PersistentSubscriptionAckEvents(
            subscription_id=self._subscription, processed_event_ids=[self.received.pop(number) for number in acked]
        )
        if acked:
            await self._send(Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, ack)

    async def _send(self, command, message):
        await self.stream.send_all(encode_frame(command, _CORRELATION, message.SerializeToString(), ADMIN))
