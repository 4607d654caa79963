"""A connection that moves from the leader of a cluster to a follower."""

from contextlib import asynccontextmanager

import trio

from tests.support.service_user import open_service_cluster
from trio_extreme import open_connection


class LoadBalancer:
    """One address, behind which the leader is replaced by a follower."""

    def __init__(self, cluster, leader):
        self._cluster = cluster
        self._leader = leader
        self._follower = cluster.replicas[0]
        self._target = leader

    async def connect(self, host, _port):
        return await self._target.connect(host, self._target.settings.port)

    def switch(self):
        self._target = self._follower
        self._leader.faults.kill_connections()

    async def lag(self, seconds):
        await trio.sleep(2)
        self._cluster.lag(self._follower, seconds)


@asynccontextmanager
async def behind_load_balancer(version):
    async with open_service_cluster(3, port=None, version=version) as cluster:
        leader = await cluster.wait_for_master()
        balancer = LoadBalancer(cluster, leader)
        async with open_connection(leader.settings, connect=balancer.connect) as conn:
            yield conn, balancer
