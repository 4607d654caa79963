"""A small gRPC client for tests, which shows answers as the recordings have them."""

import base64
from contextlib import asynccontextmanager, suppress
from uuid import uuid4

import trio
from google.protobuf.json_format import MessageToDict

from tests.support.http2_client import Http2Client
from trio_extreme.embedded.grpc.http2 import RequestReset
from trio_extreme.grpc.messages import METHODS, Method, error_details, shared

# Written out, so that the recordings also check the numbers in the package.
STATUSES = ["OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS"]
STATUSES += ["PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE"]
STATUSES += ["UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED"]


def as_recorded(message):
    """Return a message as the recordings have it."""
    pool = message.DESCRIPTOR.file.pool
    return _bytes_as_text(MessageToDict(message, preserving_proto_field_name=True, descriptor_pool=pool), message)


def _bytes_as_text(value, message):
    for field, inner in message.ListFields():
        name = field.name
        if field.type == field.TYPE_BYTES:
            value[name] = f"base64:{value[name]}"
            with suppress(UnicodeDecodeError):
                if inner.decode().translate(dict.fromkeys(b"\n\r\t")).isprintable():
                    value[name] = inner.decode()
        elif field.message_type is not None and field.message_type.full_name.startswith("event_store"):
            if field.message_type.GetOptions().map_entry:
                continue
            if hasattr(inner, "ListFields"):
                _bytes_as_text(value[name], inner)
            else:
                for item, one in zip(value[name], inner, strict=True):
                    _bytes_as_text(item, one)
    return value


def frame(body):
    return b"\0" + len(body).to_bytes(4, "big") + body


class GrpcClient:
    """A connection to a node. Calls run in the nursery until they end."""

    def __init__(self, connection, nursery, login=None):
        self.connection = connection
        self._nursery = nursery
        self._login = login

    def call(self, name, *, login=None, metadata=None, listen=True):
        """Begin a call of a method, or of any path, and collect its answers."""
        method = Method(name, shared.Empty, shared.Empty) if name.startswith("/") else METHODS[name]
        headers = {":method": "POST", ":scheme": "http", ":path": method.path, ":authority": "node", "te": "trailers"}
        headers |= {"content-type": "application/grpc", **(metadata or {})}
        if login := login or self._login:
            headers["authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        call = RunningCall(self.connection.open_request(headers), method)
        if listen:
            self._nursery.start_soon(call.listen)
        return call

    async def ask(self, name, /, *more, **options):
        """Make a call whose first request has these options, and return it when it has ended."""
        call = self.call(name)
        await call.send({"options": options} if options else {}, *more, end=True)
        await call.ended.wait()
        return call

    async def append(self, stream, *events):
        """Append events made by `proposed`, and return the position of the last."""
        requests = [{"proposed_message": event} for event in events]
        call = await self.ask("Streams/Append", *requests, **named(stream), any={})
        return call.answers[0]["success"]["position"]["commit_position"]


@asynccontextmanager
async def open_client(node, login=None):
    """Connect to a node."""
    async with trio.open_nursery() as nursery:
        connection = Http2Client(await node.connect("node", node.http_port))
        await nursery.start(connection.run)
        yield GrpcClient(connection, nursery, login)
        nursery.cancel_scope.cancel()


def named(stream):
    return {"stream_identifier": {"stream_name": stream.encode()}}


def read_options(stream, **options):
    """Return the options to read a stream from its start."""
    usual = {"count": 10, "no_filter": {}, "uuid_option": {"string": {}}}
    return {"stream": named(stream) | {"start": {}}, **usual, **options}


def proposed(data=b"{}", type="tested", content_type="application/json", id=None):
    """Return an event to append."""
    metadata = {"type": type, "content-type": content_type}
    return {"id": {"string": str(id or uuid4())}, "data": data, "metadata": metadata}


class RunningCall:
    """One call, and its answers so far."""

    def __init__(self, request, method):
        self.request = request
        self.method = method
        self.answers = []
        #: The headers and trailers of the whole answer, once it has ended.
        self.status = None
        self.failure = None
        self.ended = trio.Event()
        self._arrived = trio.lowlevel.ParkingLot()

    @property
    def code(self):
        """Return the name of the status."""
        return STATUSES[int(self.status["grpc-status"])]

    @property
    def details(self):
        """Return the details in the binary trailer of protocol v2."""
        trailer = base64.b64decode(self.status.get("grpc-status-details-bin", ""))
        return as_recorded(error_details.DetailedStatus.FromString(trailer)).get("details", [])

    async def next_answer(self):
        """Return the next answer, or None if none comes within 3 seconds or before the end."""
        with trio.move_on_after(3):  # noqa: ASYNC912 - it waits unless there is an answer
            while not self.answers and not self.ended.is_set():
                await self._arrived.park()
        return self.answers.pop(0) if self.answers else None

    async def send(self, *requests, end=False):
        bodies = [self.method.request(**fields).SerializeToString() for fields in requests]
        await self.request.send(b"".join(map(frame, bodies)), end=end)

    async def listen(self):
        """Collect answers until the call ends."""
        try:
            buffer = b""
            while data := await self.request.receive():
                buffer += data
                while len(buffer) >= (end := 5 + int.from_bytes(buffer[1:5], "big")):
                    self.answers.append(as_recorded(self.method.response.FromString(buffer[5:end])))
                    buffer = buffer[end:]
                    self._arrived.unpark_all()
            self.status = self.request.headers | self.request.trailers
        except RequestReset as error:
            self.failure = error
        self.ended.set()
        self._arrived.unpark_all()
