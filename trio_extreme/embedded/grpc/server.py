"""The gRPC side of a node: connections over HTTP/2, and which service answers a call."""

from __future__ import annotations

import trio

from trio_extreme.embedded.grpc.calls import Methods, serve_call
from trio_extreme.embedded.grpc.connection import GrpcConnection
from trio_extreme.embedded.grpc.core import Core
from trio_extreme.embedded.grpc.information import Gossip, Monitoring, ServerFeatures
from trio_extreme.embedded.grpc.operations import Operations
from trio_extreme.embedded.grpc.persistent import PersistentSubscriptions
from trio_extreme.embedded.grpc.projections import Projections
from trio_extreme.embedded.grpc.streams import Streams
from trio_extreme.embedded.grpc.users import Users
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.grpc.http2 import Http2Request


class GrpcServer:
    """Serves the gRPC calls of one node."""

    def __init__(self, core: Core) -> None:
        self._core = core
        names = "event_store.client"
        self._services: dict[str, Methods] = {
            f"{names}.persistent_subscriptions.PersistentSubscriptions": PersistentSubscriptions(core).methods,
            f"{names}.users.Users": Users(core).methods,
            f"{names}.streams.Streams": Streams(core).methods,
            f"{names}.operations.Operations": Operations(core).methods,
            f"{names}.gossip.Gossip": Gossip(core).methods,
            f"{names}.monitoring.Monitoring": Monitoring(core).methods,
        }
        if core.service.projections is not None:
            running = core.service.projections
            self._services[f"{names}.projections.Projections"] = Projections(core, running).methods
        features = f"{names}.server_features.ServerFeatures"
        self._services[features] = ServerFeatures(core, self._services).methods

    async def serve(self, stream: trio.abc.Stream, connections: dict[GrpcConnection, None]) -> None:
        """Serve one HTTP/2 connection until either side ends it. Until then it is one of `connections`."""
        connection = GrpcConnection(stream, self._answer, self._core.store.version, self._core.line)
        connections[connection] = None
        try:
            await connection.serve()
        finally:
            # A half-open connection was removed already.
            connections.pop(connection, None)
            self._core.line.forget(connection)

    async def _answer(self, request: Http2Request, connection: GrpcConnection) -> None:
        core = self._core
        try:
            await serve_call(request, self._services, core.store.version, core.identify, connection.cut)
        except StorageError as error:
            core.fail(error)
