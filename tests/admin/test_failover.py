"""Which node of a cluster `Admin` tries next, and how it gets to the leader."""

import ssl
from itertools import cycle

import pytest
import trio
import trustme

from tests.support.administering import http2_only
from tests.support.scripted_nodes import Names
from tests.support.web_server import WebServer, told
from trio_extreme import NotMaster, Settings, open_admin, open_connection
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.net.http import Response

pytestmark = pytest.mark.usefixtures("autojump_clock")

SEEDS = Settings(nodes=["a", "b"], tls=False, username="admin", password="changeit")


async def test_a_silent_node_gets_no_change_while_another_answers(nursery):
    redirect = Response(307, (("location", "http://c:2113/"),))
    server = WebServer(nursery, *[None, told({"state": "follower"}), redirect] * 3)
    async with open_admin(SEEDS.replace(operation_timeout=4.01), connect=server.connect) as admin:
        with pytest.raises(NotMaster):
            await admin.reset_projection("p")
    assert [host for host, _ in server.addresses][:3] == ["a", "b", "b"]


async def test_a_node_that_is_not_ready_is_asked_if_there_is_no_other(nursery):
    server = WebServer(nursery, told({"state": "catchingup"}), told({"state": "unknown"}), told([]))
    async with open_admin(SEEDS, connect=server.connect) as admin:
        assert await admin.groups() == []


async def test_the_addresses_of_a_dns_name_have_certificates_for_that_name():
    authority, ours, theirs = trustme.CA(), ssl.create_default_context(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.configure_trust(ours)
    authority.issue_cert("es.example").configure_cert(theirs)
    trio.socket.set_custom_hostname_resolver(Names(["10.0.0.1"]))
    async with open_node(port=None, http_tls=theirs) as node:

        async def connect(host, _):
            if host != "10.0.0.1":
                raise ConnectionRefusedError
            return await node.connect(host, node.http_port)

        async with open_admin(Settings(cluster_dns="es.example", tls=ours), connect=connect) as admin:
            assert await admin.groups() == []


@pytest.fixture
async def cluster():
    async with open_cluster(port=None, version="26.1") as cluster:
        await cluster.wait_for_master()
        async with open_connection(cluster.master.settings, connect=cluster.connect) as conn:
            await conn.create_persistent("jobs", "work")
        yield cluster


async def test_a_leader_that_could_not_be_reached_is_tried_again_later(cluster):
    follower, refused = cluster.replicas[0], {cluster.master.http_port}

    async def connect(host, port):
        ports.add(port)
        if port in refused:
            raise ConnectionRefusedError
        return await cluster.connect(host, port)

    ports = set()
    async with open_admin(follower.connection_string, connect=connect) as admin:
        await admin.users()
        refused.clear()
        for seconds, is_tried in ((1, False), (60, True)):
            await trio.sleep(seconds)
            ports.clear()
            await admin.users()
            assert (cluster.master.http_port in ports) is is_tried


async def test_a_balancer_is_asked_again_after_each_follower(cluster):
    nodes = cycle([*cluster.replicas * 3, cluster.master])

    async def connect(host, _):
        if host != "balancer":
            raise ConnectionRefusedError
        node = next(nodes)
        return await node.connect(host, node.http_port)

    async with open_admin("esdb://admin:changeit@balancer:443?tls=false", connect=http2_only(connect)) as admin:
        began = trio.current_time()
        assert len(await admin.groups()) == 1
        assert trio.current_time() == began
