"""Opening a connection to a cluster, and being moved to its master, cancelled at each step: nothing is left."""

from functools import partial

import pytest
import trio
import trio.testing

from tests.sessions.steps import cancelled_at
from tests.support.helpers import assert_nothing_left
from tests.support.scripted_nodes import settings_of
from tests.support.service_user import open_service_cluster
from tests.support.tls import client, server
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_cluster

MOST = 2000


class Counted:
    """A `connect` that knows which of its streams are still open."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._streams = []

    async def connect(self, host, port):
        stream = await self._cluster.connect(host, port)
        self._streams.append(stream)
        return stream

    async def assert_all_closed(self):
        for stream in self._streams:
            try:
                await stream.send_all(b"x")
            except trio.ClosedResourceError:
                continue
            raise AssertionError(stream)
        self._streams.clear()


async def at_each_step(counted, body, stride=1):
    """Cancel it at its first, second, … step, until it gets through."""
    for step in range(1, MOST, stride):
        with cancelled_at(step, of_all=True) as instrument:
            await body()
        await trio.testing.wait_all_tasks_blocked()
        await counted.assert_all_closed()
        if not instrument.reached:
            assert step > 20
            return
    raise AssertionError(MOST)


async def write(settings, counted):
    async with open_connection(settings, connect=counted.connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"))
        assert_nothing_left(conn)


@pytest.mark.slow
async def test_cancelled_discovery_closes_all_streams(autojump_clock):
    async with open_cluster(3, port=None, tls=server(), http_tls=server()) as cluster:
        await cluster.wait_for_master()
        settings = settings_of(cluster, username="admin", tls=client(), tls_server_name="localhost")
        counted = Counted(cluster)
        # TLS handshakes are slow, so only each fifth step is tried.
        await at_each_step(counted, partial(write, settings, counted), stride=5)


@pytest.mark.slow
async def test_a_cancelled_redirect_closes_all_streams(autojump_clock):
    async with open_service_cluster(3, port=None) as cluster:
        master = await cluster.wait_for_master()
        slave = cluster.replicas[0]
        # Only the first address is mapped to a slave, so the redirect leads to the master.
        first_address = [(slave.host, slave.port)]

        def first_the_slave(host, port):
            return first_address.pop() if first_address else (host, port)

        counted = Counted(cluster)

        async def moved():
            first_address[:] = [(slave.host, slave.port)]
            await write(settings_of(cluster, endpoint_map=first_the_slave), counted)

        await at_each_step(counted, moved)
        assert cluster.master is master
