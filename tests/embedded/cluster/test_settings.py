"""`Cluster.settings` connects through the gossip, as a service does to a real cluster."""

import pytest

from tests.embedded.cluster.clustering import small_cluster
from tests.embedded.securing import make_tls_contexts
from trio_extreme import NewEvent, open_admin, open_connection
from trio_extreme.embedded import User, open_cluster

both_protocols = pytest.mark.parametrize(("version", "grpc"), [("4.1.1", False), ("23.10", False), ("26.1", True)])


@both_protocols
@pytest.mark.parametrize("first", range(3))
async def test_a_connection_follows_the_leader_whichever_node_dies(autojump_clock, version, grpc, first):
    async with small_cluster(version=version) as cluster:
        assert cluster.settings.grpc is grpc
        killed = cluster.kill(cluster.nodes[first])
        async with open_connection(cluster.settings, connect=cluster.connect) as conn:
            await conn.append("orders", NewEvent("Placed"))
            cluster.start(killed)
            cluster.kill()
            await conn.append("orders", NewEvent("Paid"), expected=0)
            assert [event.type async for event in conn.read_stream("orders", require_master=True)] == ["Placed", "Paid"]


@both_protocols
async def test_they_work_over_sockets_also_for_admin(version, grpc):
    async with open_cluster(version=version, users={"admin": User("p@ss", groups=("$admins",))}) as cluster:
        assert (cluster.settings.grpc, cluster.settings.password) == (grpc, "p@ss")
        async with open_connection(cluster.settings) as conn, open_admin(cluster.settings) as admin:
            assert (await conn.append("orders", NewEvent("Placed"))).last == 0
            assert "ops" in [user.login for user in await admin.users()]


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_a_client_adds_its_own_tls_context(version):
    tls = make_tls_contexts("127.0.0.1")
    tcp_tls = None if version == "26.1" else tls.server
    async with (
        open_cluster(version=version, tls=tcp_tls, http_tls=tls.server) as cluster,
        open_connection(cluster.settings.replace(tls=tls.client)) as conn,
    ):
        assert (await conn.append("orders", NewEvent("Placed"))).last == 0


async def test_they_allow_the_password_for_a_host_that_is_not_local(autojump_clock):
    async with small_cluster(host="node.example") as cluster:
        # The library cannot know that this function stays in memory.
        async def connect(host, port):
            return await cluster.connect(host, port)

        async with open_connection(cluster.settings, connect=connect) as conn:
            assert (await conn.append("orders", NewEvent("Placed"))).last == 0
