"""A cluster whose nodes a test isolates, and a connection to it."""

from contextlib import asynccontextmanager

import pytest

from tests.support.service_user import SERVICE, open_service_cluster
from trio_extreme import NewEvent, Settings, open_connection

both_protocols = pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"])


class Scene:
    """A cluster, and a network that records connections and can refuse ports."""

    def __init__(self, cluster, grpc):
        self.cluster, self._grpc = cluster, grpc
        self.opened, self.refused = [], set()

    async def connect(self, host, port):
        self.opened.append(port)
        if port in self.refused:
            raise ConnectionRefusedError
        return await self.cluster.connect(host, port)

    def open(self, seeds=None, *, single=None, **options):
        if single is not None:
            options |= {"host": single.host, "port": single.http_port if self._grpc else single.port}
        else:
            options["nodes"] = [(node.host, node.http_port) for node in seeds or self.cluster.nodes]
        settings = Settings(grpc=self._grpc, **{"username": SERVICE.login, "password": "changeit"} | options)
        return open_connection(settings, connect=self.connect)

    async def node_of(self, conn):
        port = (await anext(conn.changes())).port
        return next(node for node in self.cluster.nodes if port in (node.port, node.http_port))

    async def append(self):
        leader = await self.cluster.wait_for_master()
        async with open_connection(leader.settings, connect=self.cluster.connect) as conn:
            await conn.append("people", NewEvent("Born"))


@asynccontextmanager
async def open_scene(grpc, version="23.10", **options):
    # In the recordings, a leader needs five seconds to notice a partition.
    async with open_service_cluster(port=None, version=version, **{"failover_time": 5} | options) as cluster:
        yield Scene(cluster, grpc)
