"""The gRPC side of a node: connections over HTTP/2, and which service answers a call."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from math import inf

import trio
from h2.errors import ErrorCodes

from trio_extreme.embedded.grpc import information, operations, persistent, projections, reading, users, writing
from trio_extreme.embedded.grpc.calls import Call, shorten
from trio_extreme.embedded.grpc.connection import GrpcConnection
from trio_extreme.embedded.grpc.core import Core
from trio_extreme.embedded.grpc.errors import handler_failed
from trio_extreme.embedded.grpc.http2 import Http2Request, RequestReset
from trio_extreme.embedded.grpc.stopping import until_signal
from trio_extreme.embedded.grpc.v2 import appends
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.messages import METHODS

logger = logging.getLogger("trio_extreme.embedded")

_TIMEOUT_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class GrpcServer:
    """Serves the gRPC calls of one node."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._version = core.store.version
        self._scheme = core.node.web_address.partition(":")[0]
        handlers = persistent.HANDLERS | users.HANDLERS | reading.HANDLERS | writing.HANDLERS
        handlers |= operations.HANDLERS | information.HANDLERS
        if self._version.appends_to_several:
            handlers |= appends.HANDLERS
        if not self._version.restarts_groups_over_grpc:
            del handlers["PersistentSubscriptions/RestartSubsystem"]
        if self._version.truncates_parked:
            handlers["PersistentSubscriptions/TruncateParked"] = persistent.truncate_parked
        if core.service.projections is not None:
            handlers |= projections.ProjectionService(core.service.projections).handlers
        handlers["ServerFeatures/GetSupportedMethods"] = partial(information.list_methods, handlers)
        self._handlers = {name: partial(handler, core) for name, handler in handlers.items()}
        self._names = {METHODS[name].path: name for name in handlers}
        self._services = {path.split("/")[1] for path in self._names}

    async def serve(self, stream: trio.abc.Stream, connections: dict[GrpcConnection, None]) -> None:
        """Serve one HTTP/2 connection until either side ends it. Until then it is one of `connections`."""
        connection = GrpcConnection(stream, self._answer_client, self._version, self._core.injector)
        connections[connection] = None
        try:
            await connection.serve()
        finally:
            # A half-open connection was removed already.
            connections.pop(connection, None)
            self._core.injector.forget(connection)

    async def _answer_client(self, request: Http2Request, connection: GrpcConnection) -> None:  # noqa: ASYNC910 - a reset needs no wait
        """Serve a call, unless its scheme is not that of the port, as from a proxy that only ends TLS."""
        if request.headers.get(":scheme") == self._scheme:
            await self.answer(request, connection.cut)
        else:
            request.reset(ErrorCodes.PROTOCOL_ERROR)

    async def answer(self, request: Http2Request, cut_connection: Callable[[], None]) -> None:
        """Serve one call."""
        call = Call(request, cut_connection, compresses=self._version.compresses_answers)
        # A handler may wait for something other than its request, and would not notice that the client has left.
        with suppress(RequestReset), trio.CancelScope() as scope:  # noqa: ASYNC912 - it is only for handlers that wait
            request.on_error = scope.cancel
            try:
                if refusal := self._http_refusal(request.headers):
                    await request.send_headers(refusal, end=True)
                else:
                    await call.end(await self._run(call))
            except StorageError as error:
                self._core.committer.fail(error)

    def _http_refusal(self, headers: dict[str, str]) -> dict[str, str] | None:
        """Return the response headers for a request that is not a gRPC call."""
        kind = headers.get("content-type", "")
        service, _, method = headers.get(":path", "").removeprefix("/").partition("/")
        is_missing = service not in self._services and (self._version.hides_missing_services or not method)
        common = {"content-type": "application/grpc"} if kind.startswith("application/grpc") else {}
        common["content-length"] = "0"
        if headers.get(":method") != "POST" or is_missing:
            return {":status": "404", **common}
        if kind.partition(";")[0] not in ("application/grpc", "application/grpc+proto"):
            text = f"'{shorten(kind)}' is not supported" if "content-type" in headers else "is missing from the request"
            failure = {"grpc-status": str(Status.INTERNAL), "grpc-message": f"Content-Type {text}."}
            return {":status": "415", **common, **failure}
        return None

    async def _run(self, call: Call) -> CallFailed | None:
        """Run the call's handler, and return its failure. Raises `RequestReset` and `StorageError`."""
        path = call.headers[":path"]
        if path not in self._names:
            what = "Method" if path.removeprefix("/").partition("/")[0] in self._services else "Service"
            return CallFailed(Status.UNIMPLEMENTED, f"{what} is unimplemented.")
        name = self._names[path]
        call.method = METHODS[name]
        encoding = call.headers.get("grpc-encoding", "identity")
        encodings = ("identity", "gzip") if self._version.compresses_answers else ("identity", "gzip", "deflate")
        if encoding not in encodings:
            text = f"Unsupported grpc-encoding value '{encoding}'. Supported encodings: {', '.join(encodings)}"
            return CallFailed(Status.UNIMPLEMENTED, text, grpc_accept_encoding=",".join(encodings))
        with trio.move_on_after(_parse_timeout(call.headers.get("grpc-timeout", ""))):  # noqa: ASYNC912 - handlers wait
            try:
                call.identity = await self._core.identify(call.headers)
                call.delayed_nacks = self._core.delayed_nacks
                with until_signal(self._core, name) if call.method.is_streaming else nullcontext(), _only_first_error():
                    await self._handlers[name](call)
            except CallFailed as failure:
                return failure
            except RequestReset, StorageError:
                raise
            except Exception:
                # A bug in one handler must not end the node and its other calls.
                logger.exception("the embedded node failed to answer %s", path)
                return handler_failed()
            return None
        return CallFailed(Status.DEADLINE_EXCEEDED, "Deadline Exceeded")


@contextmanager
def _only_first_error() -> Iterator[None]:
    """If several tasks of a handler end the call at once, raise the error of the first one."""
    try:
        yield
    except BaseExceptionGroup as group:
        ends, others = group.split((CallFailed, RequestReset, StorageError))
        if ends is None or (others is not None and others.split(trio.Cancelled)[1] is not None):
            raise
        raise ends.exceptions[0] from None  # noqa: ASYNC123 - it becomes the status of the call


def _parse_timeout(text: str) -> float:
    """Return the seconds of a `grpc-timeout` header. Servers ignore one that they cannot read."""
    number, unit = text[:-1], text[-1:]
    return int(number) * _TIMEOUT_UNITS[unit] if number.isdecimal() and unit in _TIMEOUT_UNITS else inf
