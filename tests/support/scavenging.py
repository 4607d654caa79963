"""Runs `trio-extreme scavenge` against nodes in memory."""

from contextlib import asynccontextmanager
from random import Random

import trio

from tests.cli.simulated import simulate
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.net.nursery import open_plain_nursery


class Scene:
    """Servers with a deleted stream. `before` runs before the delete, and `during` beside the command."""

    def __init__(self, version, size=3, *, before=None, during=None):
        self.version, self._size, self._before, self._during = version, size, before, during

    @asynccontextmanager
    async def __call__(self):
        options = {"port": None, "version": self.version, "random": Random(1)}
        opening = open_node(**options) if self._size == 1 else open_cluster(self._size, **options)
        async with opening as self.servers, open_plain_nursery() as nursery:
            self.leader = self.servers if self._size == 1 else self.servers.master
            self.nodes = [self.leader] if self._size == 1 else [*self.servers.replicas, self.leader]
            async with open_connection(self.leader.settings, connect=self.servers.connect) as conn:
                await conn.append("person", [NewEvent("Secret"), NewEvent("Secret"), NewEvent("Harmless")])
                if self._before:
                    await self._before(self)
                await conn.delete_stream("person", expected=2)
            if self._during:
                nursery.start_soon(self._during, self)
            yield self.servers.connect
            nursery.cancel_scope.cancel()

    def scavenge(self, user="admin", *, grpc=None, options=""):
        is_grpc = self.version == "26.1" if grpc is None else grpc
        login = f"{user}:changeit@127.0.0.1"
        url = f"esdb://{login}:2113?tls=false{options}" if is_grpc else f"eventstore://{login}:1113?{options}"
        return simulate(self, "scavenge --url", url)

    @property
    def secrets(self):
        """The number of deleted events on each node."""
        return [sum(record.type == "Secret" for record in node.store.records("person")) for node in self.nodes]


def control(node):
    return node._service.scavenging


async def until_it_works(node):
    """Wait until a node's scavenge has its point, and has not finished."""
    while not control(node).is_running:  # noqa: ASYNC110 - as above
        await trio.sleep(0.1)
    await trio.sleep(1)
