"""A small gRPC client for tests, which shows answers as the recordings have them."""

import base64
from contextlib import asynccontextmanager
from uuid import uuid4

import trio
from google.protobuf.json_format import MessageToDict

from trio_extreme.grpc import messages
from trio_extreme.grpc.http2 import Http2Connection, RequestReset

SERVICES = {
    "Streams": messages.streams,
    "PersistentSubscriptions": messages.persistent_subscriptions,
    "Projections": messages.projections,
    "Operations": messages.operations,
    "Monitoring": messages.monitoring,
    "Gossip": messages.gossip,
    "Users": messages.users,
    "ServerFeatures": messages.server_features,
}
STATUSES = ["OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS"]
STATUSES += ["PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE"]
STATUSES += ["UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED"]


def message_kinds(method):
    """Return the classes of a method's request and answer."""
    if method.startswith("/"):
        return messages.shared.Empty, messages.shared.Empty
    service, _, name = method.partition("/")
    module = SERVICES[service]
    empty = messages.shared.Empty
    if service == "Gossip":
        return empty, module.ClusterInfo
    if service == "Monitoring":
        return module.StatsReq, module.StatsResp
    if service == "Operations":
        return getattr(module, f"{name}Req", empty), module.ScavengeResp if "Scavenge" in name else empty
    if service == "ServerFeatures":
        return empty, module.SupportedMethods
    return getattr(module, f"{name}Req", empty), getattr(module, f"{name}Resp", empty)


def shown(message):
    """Return a message as the recordings have it."""
    pool = message.DESCRIPTOR.file.pool
    return _texts(MessageToDict(message, preserving_proto_field_name=True, descriptor_pool=pool), message)


def _texts(value, message):
    """Write bytes as text where they are text."""
    for field, inner in message.ListFields():
        name = field.name
        if field.type == field.TYPE_BYTES:
            text = inner.decode("latin-1")
            value[name] = text if text.isprintable() else f"base64:{base64.b64encode(inner).decode()}"
            try:
                text = inner.decode()
                value[name] = text if all(c.isprintable() or c in "\n\r\t" for c in text) else value[name]
            except UnicodeDecodeError:
                value[name] = f"base64:{base64.b64encode(inner).decode()}"
        elif field.message_type is not None and field.message_type.full_name.startswith("event_store"):
            if field.message_type.GetOptions().map_entry:
                continue
            if hasattr(inner, "ListFields"):
                _texts(value[name], inner)
            else:
                for shown_one, one in zip(value[name], inner, strict=True):
                    _texts(shown_one, one)
    return value


def frame(body):
    return b"\0" + len(body).to_bytes(4, "big") + body


class GrpcClient:
    """A connection to a node. Calls run in the nursery until they end."""

    def __init__(self, connection, nursery, login=None):
        self.connection = connection
        self._nursery = nursery
        self._login = login

    def call(self, method, *, login=None, metadata=None, listen=True):
        """Begin a call, and collect its answers."""
        request = self.connection.open_request(headers(method, login or self._login, metadata or {}))
        call = RunningCall(request, message_kinds(method))
        if listen:
            self._nursery.start_soon(call.listen)
        return call

    async def ask(self, method, *requests, **options):
        """Make a call, and return it when it has ended."""
        call = self.call(method, **options)
        for request in requests:
            await call.send(request)
        await call.request.send(b"", end=True)
        await call.ended.wait()
        return call

    async def append(self, stream, *events):
        """Append messages made by `proposed`. Return the last one's number and position."""
        options = messages.streams.AppendReq.Options(stream_identifier=name(stream), any=messages.shared.Empty())
        requests = [messages.streams.AppendReq(options=options)]
        requests += [messages.streams.AppendReq(proposed_message=event) for event in events]
        call = await self.ask("Streams/Append", *requests)
        success = call.answers[0]["success"]
        return int(success.get("current_revision", 0)), int(success["position"]["commit_position"])


@asynccontextmanager
async def open_client(node, login=None):
    """Connect to a node."""
    async with trio.open_nursery() as nursery:
        connection = Http2Connection(await node.connect("node", node.http_port))
        await nursery.start(connection.run)
        yield GrpcClient(connection, nursery, login)
        nursery.cancel_scope.cancel()


def name(stream):
    return messages.shared.StreamIdentifier(stream_name=stream.encode())


def proposed(data=b"{}", type="tested", content_type="application/json", id=None):
    """Return an event to append."""
    event_id = messages.shared.UUID(string=str(id or uuid4()))
    metadata = {"type": type, "content-type": content_type}
    return messages.streams.AppendReq.ProposedMessage(id=event_id, data=data, metadata=metadata)


class RunningCall:
    """One call, and its answers so far."""

    def __init__(self, request, kinds):
        self.request = request
        self.kinds = kinds
        self.answers = []
        #: The headers and trailers of the whole answer, once it has ended.
        self.status = None
        self.failure = None
        self.ended = trio.Event()
        self._arrived = trio.lowlevel.ParkingLot()

    @property
    def code(self):
        """Return the name of the status."""
        return STATUSES[int(self.status[b"grpc-status"])]

    async def next_answer(self):
        """Return the next answer, or None if none comes within 3 seconds or before the end."""
        with trio.move_on_after(3):  # noqa: ASYNC912 - it waits unless there is an answer
            while not self.answers and not self.ended.is_set():
                await self._arrived.park()
        return self.answers.pop(0) if self.answers else None

    async def send(self, message, *, end=False):
        await self.request.send(frame(message.SerializeToString()), end=end)

    async def listen(self):
        """Collect answers until the call ends."""
        try:
            fields = dict(await self.request.receive_headers())
            buffer = b""
            while data := await self.request.receive():
                buffer += data
                while len(buffer) >= 5 and len(buffer) >= 5 + int.from_bytes(buffer[1:5], "big"):
                    end = 5 + int.from_bytes(buffer[1:5], "big")
                    self.answers.append(shown(self.kinds[1].FromString(buffer[5:end])))
                    buffer = buffer[end:]
                    self._arrived.unpark_all()
            self.status = {**fields, **dict(self.request.trailers or [])}
        except RequestReset as error:
            self.failure = error
        self.ended.set()
        self._arrived.unpark_all()


def headers(method, login, metadata):
    service, _, name = method.partition("/")
    module = {"PersistentSubscriptions": "persistent_subscriptions", "ServerFeatures": "server_features"}
    path = f"/event_store.client.{module.get(service, service.lower())}.{service}/{name}"
    path = method if method.startswith("/") else path
    found = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "node", "te": "trailers"}
    found["content-type"] = "application/grpc"
    found |= metadata
    if login is not None:
        found["authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
    return [(key.encode(), value.encode()) for key, value in found.items()]
