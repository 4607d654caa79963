"""A command with a TCP address leaves alone a cluster that has the default web port. All servers are in memory."""

from contextlib import asynccontextmanager

import pytest

from tests.cli.simulated import simulate
from trio_extreme.embedded import open_cluster, open_node


@pytest.mark.slow
@pytest.mark.parametrize("command", ["scavenge", "user list"])
def test_a_cluster_that_does_not_list_the_tcp_port_is_not_used(command):
    @asynccontextmanager
    async def scene():
        async with open_cluster(port=None, version="26.1") as other, open_node(port=None, version="23.10") as ours:
            leader = await other.wait_for_master()

            async def connect(host, port):
                if port == 1113:
                    return await ours.connect(host, ours.port)
                return await other.connect(*((leader.host, leader.http_port) if port == 2113 else (host, port)))

            yield connect

    result = simulate(scene, command, "--url", "eventstore://admin:changeit@db:1113?tls=false")
    result.assert_fails(2, "does not list the TCP port 1113", "set http_port")
