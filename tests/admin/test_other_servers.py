"""A change reaches the server that the settings name, although another one listens on the default port."""

from unittest.mock import AsyncMock

import pytest
import trio.testing

from tests.support.administering import http2_only
from trio_extreme import ConnectFailed, InvalidArgument, NewEvent, NotMaster, Settings, open_admin, open_connection
from trio_extreme.embedded import open_cluster, open_node

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions("26.1")]

URL = "esdb://admin:changeit@db:24401?tls=false"
NAMED = Settings(host="db", port=24401, grpc=True, tls=False, username="admin", password="changeit")
QUERY = "fromAll().when({})"


@pytest.fixture
async def node(version):
    async with open_node(port=None, version=version, projections=True) as opened:
        yield opened


@pytest.fixture
async def other(version):
    async with open_node(port=None, version=version, projections=True) as opened:
        yield opened


def web_of(node):
    return lambda host, _: node.connect(host, node.http_port)


async def hang_up(host, port):
    """Behave like a forwarded port whose target is down."""
    ours, theirs = trio.testing.memory_stream_pair()
    await theirs.aclose()
    return ours


def network(ports):
    async def connect(host, port):
        if port not in ports:
            raise ConnectionRefusedError
        return await ports[port](host, port)

    return connect


def admin_at(node):
    return open_admin(node.settings, connect=node.connect)


async def has_user(node):
    async with admin_at(node) as admin:
        return "billing" in [user.login for user in await admin.users()]


async def has_projection(node):
    async with admin_at(node) as admin:
        return "p" in [projection.name for projection in await admin.projections()]


@pytest.mark.parametrize(
    "settings",
    [
        Settings.from_env({"TRIO_EXTREME_URL": URL, "TRIO_EXTREME_PORT": "24402"}),
        Settings.from_env({"TRIO_EXTREME_URL": URL, "TRIO_EXTREME_PORT": "24403"}, port=24402),
        Settings.from_url(URL, port="24402"),
        Settings.from_url(URL).replace(port=24402),
    ],
)
async def test_an_admin_follows_an_overridden_port(node, other, settings):
    connect = network({24401: web_of(other), 24402: web_of(node), 2113: web_of(other)})
    async with open_connection(settings, connect=connect) as conn, open_admin(settings, connect=connect) as admin:
        await conn.append("orders", NewEvent("Placed"))
        await admin.create_user("billing", "a-password")
    assert (await has_user(node), await has_user(other)) == (True, False)


@pytest.mark.parametrize(
    ("settings", "changes", "http_port"),
    [
        (NAMED.replace(port=2113), {}, 2113),
        (NAMED.replace(http_port=81), {}, 81),
        (NAMED.replace(http_port=24401, grpc=False), {"grpc": True}, 24401),
        (Settings.from_url(URL), {"http_port": 81}, 81),
        (Settings.from_url(URL), {"grpc": False}, 24401),
        (Settings.from_url(URL), {"http_host": "web"}, 24401),
        (Settings.from_url(URL, http_host="web"), {}, 24401),
    ],
)
async def test_a_web_port_of_its_own_stays_when_the_port_is_overridden(settings, changes, http_port):
    assert settings.replace(port=443, **changes).http_port == http_port


@pytest.mark.parametrize("forwarded", [{}, {24401: hang_up}], ids=["refused", "hung_up"])
async def test_nothing_is_changed_while_the_grpc_port_is_down(other, forwarded):
    async with admin_at(other) as admin:
        await admin.create_user("billing", "a-password")
        await admin.ensure_projection("p", QUERY)
    async with open_admin(NAMED, connect=network({2113: web_of(other)} | forwarded)) as admin:
        with pytest.raises(ConnectFailed, match="if db:2113 is the web interface of this server, set http_host"):
            await admin.delete_user("billing")
        # The other server has it already, which must not count as success.
        with pytest.raises(ConnectFailed):
            await admin.ensure_projection("p", QUERY)
    assert await has_user(other)


async def test_a_change_uses_the_default_port_once_http_host_names_it(node):
    async with open_admin(NAMED.replace(http_host="db"), connect=network({2113: web_of(node)})) as admin:
        await admin.create_user("billing", "a-password")
    assert await has_user(node)


async def test_what_grpc_cannot_do_is_not_done_at_another_server(node, other):
    connect = network({24401: http2_only(web_of(node)), 2113: web_of(other)})
    async with open_admin(NAMED, connect=connect) as admin:
        with pytest.raises(InvalidArgument, match="enabled"):
            await admin.create_projection("p", QUERY, enabled=False)
    assert not await has_projection(other)


async def test_what_grpc_cannot_do_is_done_at_the_default_port_of_the_same_server(node):
    connect = network({24401: http2_only(web_of(node)), 2113: web_of(node)})
    async with open_admin(NAMED, connect=connect) as admin:
        await admin.create_projection("p", QUERY, enabled=False)
    assert await has_projection(node)


async def test_a_server_before_21_10_stops_its_own_projection(node, other, monkeypatch):
    # The node lists its methods in every version, and `Admin` prefers the web interface only if it does not.
    monkeypatch.setattr("trio_extreme.admin.grpc.Grpc.lists_its_methods", AsyncMock(return_value=False))
    for each in (node, other):
        async with admin_at(each) as admin:
            await admin.create_projection("p", QUERY)
    async with open_admin(NAMED, connect=network({24401: web_of(node), 2113: web_of(other)})) as admin:
        await admin.disable_projection("p")
    for each in (node, other):
        async with admin_at(each) as admin:
            assert (await admin.projection("p")).is_running is (each is other)


@pytest.mark.slow
async def test_a_leader_that_cannot_be_reached_is_not_replaced_by_another_server(other):
    async with open_cluster(port=None, version="26.1") as cluster:
        await cluster.wait_for_master()
        connect = network({24401: web_of(cluster.replicas[0]), 2113: web_of(other)})
        async with open_admin(NAMED.replace(operation_timeout=0.04), connect=connect) as admin:
            with pytest.raises(NotMaster):
                await admin.create_user("billing", "a-password")
    assert not await has_user(other)


async def test_the_named_port_is_used_without_the_extra_grpc(node, other, monkeypatch):
    monkeypatch.setattr("trio_extreme.admin.nodes.find_spec", lambda _: None)
    async with open_admin(NAMED, connect=network({24401: web_of(node), 2113: web_of(other)})) as admin:
        await admin.create_user("billing", "a-password")
    assert (await has_user(node), await has_user(other)) == (True, False)


@pytest.mark.parametrize(
    ("settings", "http_port"),
    [
        (Settings.from_url(URL).replace(port=1113), 24401),
        (Settings.from_url(URL).replace(port=1114).replace(port=1113), 24401),
        (Settings.from_url(URL, port=1113), 24401),
        (Settings.from_env({"TRIO_EXTREME_URL": URL, "TRIO_EXTREME_PORT": "1113"}), 24401),
        (Settings.from_url(URL, port=24402).replace(http_port=24403, port=24403).replace(port=1113), 24403),
    ],
)
def test_a_change_to_tcp_in_two_steps_keeps_the_web_port(settings, http_port):
    tcp = settings.replace(grpc=False)
    assert (tcp.port, tcp.http_port) == (1113, http_port)


# --- a TCP address


def tcp_url(port, options=""):
    return f"eventstore://admin:changeit@db:{port}?tls=false{options}"


@pytest.mark.parametrize(("version", "port"), [("4.1.1", 1114), ("23.10", 1114), ("26.1", 1114), ("26.1", 1113)])
async def test_a_tcp_address_does_not_reach_another_server_at_the_default_web_port(other, port):
    async with open_admin(tcp_url(port), connect=network({2113: web_of(other)})) as admin:
        for call in (admin.users, lambda: admin.create_user("billing", "a-password")):
            with pytest.raises(InvalidArgument, match=rf"does not list the TCP port {port}.*set http_host=db"):
                await call()
    assert not await has_user(other)


@pytest.mark.parametrize("version", ["4.1.1", "23.10"])
@pytest.mark.parametrize("url", [tcp_url(1113), tcp_url(1114, "&http_host=db")])
async def test_a_tcp_address_reaches_its_own_server_without_a_delay(node, url):
    async with open_admin(url, connect=network({2113: web_of(node)})) as admin:
        with trio.fail_after(0.5):
            await admin.create_user("billing", "a-password")
    assert await has_user(node)


async def test_the_gossip_proves_another_tcp_port():
    async with open_cluster(port=None, version="23.10") as cluster:
        leader = await cluster.wait_for_master()
        port = max(node.port for node in cluster.nodes)
        assert port != Settings.port
        connect = network({2113: lambda *_: cluster.connect(leader.host, leader.http_port)})
        async with open_admin(tcp_url(port), connect=connect) as admin:
            assert "admin" in [user.login for user in await admin.users()]
