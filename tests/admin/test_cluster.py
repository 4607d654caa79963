"""With the address of a cluster, `Admin` works as long as a node does, and sends no change twice."""

import pytest
import trio

from tests.admin.clusters import ADDRESSES, READY, REDIRECT, SEEDS
from tests.support.scripted_nodes import Names
from tests.support.web_server import WebServer, told
from trio_extreme import ConnectFailed, NotAuthenticated, NotMaster, NotReady, OutcomeUnknown, Settings, open_admin
from trio_extreme.embedded import open_cluster
from trio_extreme.net.http import Response

pytestmark = pytest.mark.usefixtures("autojump_clock")

FAULTS = {
    "killed": lambda cluster, node: cluster.kill(node),
    "paused": lambda cluster, node: node.faults.pause(),
    "not ready": lambda cluster, node: node.faults.not_ready(),
    "isolated": lambda cluster, node: cluster.isolate(node),
}


@pytest.mark.parametrize("version", ADDRESSES)
@pytest.mark.parametrize("fault", FAULTS)
async def test_another_node_is_asked_if_the_first_does_not_work(version, fault):
    async with open_cluster(port=None, version=version) as cluster:
        FAULTS[fault](cluster, cluster.nodes[0])
        await trio.sleep(30)
        async with open_admin(ADDRESSES[version], connect=cluster.connect) as admin:
            await admin.create_user("jane", "secret")
            began = trio.current_time()
            assert await admin.groups() == []
            assert (await admin.user("jane")).login == "jane"
            assert trio.current_time() - began < 1


@pytest.mark.parametrize("version", ADDRESSES)
async def test_the_error_names_every_node_if_all_are_down(version):
    async with open_cluster(port=None, version=version) as cluster:
        for node in cluster.nodes:
            cluster.kill(node)
        async with open_admin(ADDRESSES[version], connect=cluster.connect) as admin:
            with pytest.raises(ConnectFailed, match=r"listing users: no node of .*:2113: .*:2114: .*:2115: ") as failed:
                await admin.users()
    assert len(failed.value.attempts) == 3


@pytest.mark.parametrize("version", ADDRESSES)
async def test_a_wrong_password_is_not_blamed_on_the_nodes(version):
    async with (
        open_cluster(port=None, version=version) as cluster,
        open_admin(ADDRESSES[version].replace("changeit", "wrong"), connect=cluster.connect) as admin,
    ):
        with pytest.raises(NotAuthenticated):
            await admin.users()


async def test_the_addresses_of_a_dns_name_are_asked_if_the_name_leads_to_a_silent_node(nursery):
    server = WebServer(nursery, None, None, READY, Response(200))
    trio.socket.set_custom_hostname_resolver(Names(["10.0.0.1", "10.0.0.2"]))
    async with open_admin(Settings(cluster_dns="es"), connect=server.connect) as admin:
        await admin.enable_projection("p")
    assert [host for host, _ in server.addresses] == ["es", "10.0.0.1", "10.0.0.2", "10.0.0.2"]


@pytest.mark.parametrize(
    ("answer", "error"), [(b"", OutcomeUnknown), (None, OutcomeUnknown), (Response(503), NotReady)]
)
async def test_a_change_that_may_have_arrived_goes_to_no_other_node(nursery, answer, error):
    server = WebServer(nursery, READY, answer, READY, Response(200))
    async with open_admin(SEEDS, connect=server.connect) as admin:
        with pytest.raises(error):
            await admin.enable_projection("p")
    assert server.addresses == [("a", 2113)] * 2


@pytest.mark.parametrize("answer", [b"", Response(503), REDIRECT])
async def test_a_read_that_fails_goes_to_the_next_node(nursery, answer):
    server = WebServer(nursery, READY, answer, READY, told([]))
    async with open_admin(SEEDS, connect=server.connect) as admin:
        assert await admin.groups() == []


async def test_a_redirected_change_goes_to_the_next_node_but_not_to_a_stranger(nursery):
    server = WebServer(nursery, READY, REDIRECT, READY, REDIRECT)
    async with open_admin(SEEDS, connect=server.connect) as admin:
        with pytest.raises(NotMaster, match="c:2113"):
            await admin.enable_projection("p")
    assert [host for host, _ in server.addresses] == ["a", "a", "b", "b"]


async def test_a_cluster_whose_nodes_are_all_slow_is_still_asked(nursery):
    server = WebServer(nursery, None, None, told([]))
    async with open_admin(SEEDS, connect=server.connect) as admin:
        assert await admin.groups() == []


async def test_http_host_names_the_only_node_to_ask(nursery):
    server = WebServer(nursery, told([]))
    async with open_admin(SEEDS.replace(http_host="web", http_port=80), connect=server.connect) as admin:
        assert await admin.groups() == []
    assert server.addresses == [("web", 80)]
