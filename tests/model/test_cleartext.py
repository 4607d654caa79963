"""A password or token leaves the machine unencrypted only if TLS is turned off explicitly.

`FAR` is only a name here. Every connection goes to an embedded node, in memory or on the loopback interface.
"""

from base64 import b64encode
from contextlib import nullcontext
from random import Random

import pytest
import trio

from tests.bridge.conftest import server
from tests.support.apis import each_api
from tests.support.bridge_apis import in_face
from trio_extreme import (
    Credentials,
    InvalidArgument,
    NewEvent,
    PersistentSettings,
    ServerError,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import open_cluster
from trio_extreme.engine.nodes import Discovery

__all__ = ["server"]

FAR = "es.example.com"
ADMIN = Credentials("admin", "changeit")
OPS = Credentials("ops", "changeit")
USER = {"username": "admin", "password": "changeit"}


@pytest.fixture
def version():
    """It has both protocols, and serves anonymous users."""
    return "22.10"


class Network:
    """A function for `connect=` that leads every host to a node, and notes the hosts."""

    def __init__(self, node):
        self.hosts = []
        self._node = node

    async def __call__(self, host, port):
        self.hosts.append(host)
        return await self._node.connect(host, port)


class Tapped(trio.abc.SendStream):
    """Adds a copy of what a stream sends to `sent`."""

    def __init__(self, stream, sent):
        self._stream = stream
        self._sent = sent

    async def send_all(self, data):
        self._sent += data
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self):
        await self._stream.aclose()


async def get_token():
    return Credentials(token="a.b.c")


@each_api
@in_face
async def test_no_api_sends_a_password_until_tls_is_turned_off(face, server):
    async def connect(_, port):
        return await trio.open_tcp_stream("127.0.0.1", port)

    api = face.module
    far = Settings(host=FAR, port=server.settings.port, http_port=server.settings.http_port)
    refused = pytest.raises(InvalidArgument, match=f"sent to {FAR} unencrypted: set tls=True, or tls=False")
    with refused:
        async with face.block(api.open_connection(far.replace(**USER), connect=connect)):
            pass
    async with face.block(api.open_connection(far, connect=connect)) as conn:
        with refused:
            await face.do(conn.append("$s", NewEvent("A"), credentials=ADMIN))
        await face.do(conn.append("s", NewEvent("A")))
    async with face.block(api.open_admin(far, connect=connect)) as admin:
        with refused:
            await face.do(admin.users(credentials=ADMIN))
    async with face.block(api.open_connection(far.replace(tls=False, **USER), connect=connect)) as conn:
        assert (await face.do(conn.append("$s", NewEvent("A")))).last == 0


@pytest.mark.parametrize(
    "settings",
    [
        Settings(host=FAR, **USER),
        Settings(host="192.0.2.1", token="a.b.c"),
        Settings(host=FAR, get_credentials=get_token),
        Settings(host=FAR, port=2113, grpc=True, **USER),
        Settings(host="localhost.example.com", **USER),
        Settings(nodes=["localhost:2113", f"http://{FAR}:2113"], **USER),
        Settings(cluster_dns=FAR, **USER),
        Settings.from_url(f"eventstore://admin:changeit@{FAR}"),
        Settings.from_url(f"ConnectTo=tcp://admin:changeit@{FAR}:1113"),
    ],
)
async def test_the_refusal_comes_before_any_connection(node, settings):
    network = Network(node)
    with pytest.raises(InvalidArgument, match="unencrypted") as caught:
        async with open_connection(settings, connect=network):
            pass
    assert (network.hosts, trio.current_time()) == ([], 0)
    assert "changeit" not in str(caught.value)


@pytest.mark.parametrize(
    "settings",
    [
        f"eventstore://admin:changeit@{FAR}?tls=false",
        f"esdb://admin:changeit@{FAR}:2113?tls=false",
        f"ConnectTo=tcp://admin:changeit@{FAR}:1113;UseSslConnection=false",
        Settings.from_env({"TRIO_EXTREME_URL": f"eventstore://admin:changeit@{FAR}", "TRIO_EXTREME_TLS": "false"}),
        *[f"eventstore://admin:changeit@{host}" for host in ("LocalHost", "127.0.0.2", "[::1]", "[::ffff:127.0.0.1]")],
    ],
)
async def test_tls_that_is_turned_off_and_this_machine_are_allowed(node, settings):
    network = Network(node)
    async with open_connection(settings, connect=network) as conn, open_admin(settings, connect=network) as admin:
        assert (await conn.append("$s", NewEvent("A"))).last == 0
        assert await admin.users()


async def test_a_node_proxy_or_cluster_in_memory_may_have_any_name(node):
    async with open_admin(Settings(host=FAR, **USER), connect=node.connect) as admin:
        assert await admin.users()
    async with open_connection(Settings(host=FAR, grpc=True, **USER), connect=node.faults.proxy().connect) as conn:
        assert (await conn.append("$s", NewEvent("A"))).last == 0
    async with open_cluster(port=None) as cluster:
        settings = Settings(nodes=[f"{FAR}:2113"], endpoint_map=lambda _, port: (FAR, port), **USER)
        async with open_connection(settings, connect=cluster.connect) as conn:
            assert (await conn.append("$s", NewEvent("A"))).last == 0


@pytest.mark.parametrize("mode", ["write", "read"])
async def test_a_node_on_another_machine_that_a_local_seed_names_is_refused_at_once(autojump_clock, mode):
    settings = Settings(nodes=["localhost:2113"], endpoint_map=lambda _, port: (FAR, port), mode=mode)
    async with open_cluster(port=None) as cluster:
        await cluster.wait_for_master()
        network, began = Network(cluster), trio.current_time()
        with pytest.raises(InvalidArgument, match=f"sent to {FAR} unencrypted"):
            async with open_connection(settings.replace(**USER), connect=network):
                pass
        assert (network.hosts, trio.current_time()) == (["localhost"], began)
        async with open_connection(settings, connect=network) as conn:
            with pytest.raises(InvalidArgument, match=f"sent to {FAR} unencrypted"):
                await conn.append("$s", NewEvent("A"), credentials=ADMIN)


async def test_the_password_of_a_call_does_not_follow_a_redirect_to_another_machine(autojump_clock, caplog):
    async with open_cluster(port=None) as cluster:
        leader = await cluster.wait_for_master()
        follower = next(node for node in cluster.nodes if node is not leader)
        network = Network(cluster)
        settings = Settings(port=follower.port, endpoint_map=lambda _, port: (FAR, port))
        async with open_connection(settings, connect=network) as conn:
            assert (await conn.append("$s", NewEvent("A"), credentials=ADMIN)).last == 0
            assert FAR not in network.hosts
    assert f"sent to {FAR} unencrypted" in caplog.text


@pytest.mark.parametrize(("tls", "logs_in"), [(None, False), (False, True)])
async def test_gossip_on_another_machine_is_read_without_credentials(autojump_clock, tls, logs_in):
    """A connection to a node on this machine also asks the other members of its cluster."""

    async def get_credentials():
        calls.append(ADMIN)
        return ADMIN

    calls = []
    settings = Settings(nodes=[f"{FAR}:2113"], grpc=True, tls=tls, get_credentials=get_credentials)
    async with open_cluster(port=None, version="22.10") as cluster:
        await cluster.wait_for_master()
        assert await Discovery(settings, Network(cluster), Random(0), transport_for(settings)).find()
    assert bool(calls) is logs_in


@pytest.mark.parametrize("credentials", [None, OPS], ids=["of the connection", "of the call"])
@pytest.mark.parametrize(("tls", "logs_in"), [(None, False), (False, True)])
async def test_a_groups_page_on_another_machine_is_read_without_credentials(node, tls, logs_in, credentials):
    """Over TCP, a user who is no admin finds a group's settings only on that page."""

    async def connect(host, port):
        stream = await node.connect(host, port)
        return trio.StapledStream(Tapped(stream, sent), stream) if host == FAR else stream

    sent = bytearray()
    user = {} if credentials else {"username": OPS.login, "password": OPS.password}
    settings = Settings(host="localhost", port=node.port, http_host=FAR, http_port=node.http_port, tls=tls, **user)
    async with open_connection(settings, connect=connect) as conn:
        await conn.create_persistent("s", "g", PersistentSettings(max_retry_count=7), credentials=ADMIN)
        with nullcontext() if logs_in else pytest.raises(ServerError, match="nothing was changed"):
            await conn.update_persistent("s", "g", PersistentSettings(message_timeout=60), credentials=credentials)
    assert b"GET /subscriptions/s/g/info" in sent
    assert (b64encode(b"ops:changeit") in sent) is logs_in


@pytest.mark.parametrize(
    "settings", [Settings(http_host=FAR, **USER), Settings(nodes=[f"http://{FAR}:2113"], tls=True, **USER)]
)
async def test_an_admin_needs_tls_turned_off_for_the_web_interface(node, settings):
    network = Network(node)
    async with open_admin(settings, connect=network) as admin:
        with pytest.raises(InvalidArgument, match="unencrypted"):
            await admin.users()
    assert network.hosts == []
    async with open_admin(settings.replace(gossip_tls=False), connect=network) as admin:
        assert await admin.users()


async def test_the_password_of_another_user_is_not_sent_either(node):
    network = Network(node)
    async with open_admin(Settings(host=FAR), connect=network) as admin:
        with pytest.raises(InvalidArgument, match="unencrypted"):
            await admin.create_user("jane", "secret")
    assert network.hosts == []
