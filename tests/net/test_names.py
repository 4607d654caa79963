"""DNS lookups have their own time limit, their own errors and their own threads."""

import socket
from math import inf

import pytest
import trio

from trio_extreme import ConnectFailed, Credentials, NewEvent, Settings, blocking, open_connection
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.net.transport import connect_tcp
from trio_extreme.testing import serve_event_store

both_protocols = pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"])


def found(port, *hosts):
    return [
        (socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in hosts
    ]


class SlowNames(trio.abc.HostnameResolver):
    """A name such as `1.2.test` takes that many seconds, and `inf.test` for ever."""

    async def getaddrinfo(self, host, port, *_):
        await trio.sleep(float(host.removesuffix(b".test")) if host.endswith(b".test") else 0)
        return found(port, "127.0.0.1")

    async def getnameinfo(self, *_):
        raise AssertionError


@pytest.fixture
async def cluster(monkeypatch, autojump_clock):
    async with open_cluster(port=None, version="23.10") as opened:
        trio.socket.set_custom_hostname_resolver(SlowNames())
        monkeypatch.setattr(trio, "open_tcp_stream", opened.connect)
        yield opened


def seeds(cluster, *seconds):
    return [(f"{each}.test", node.http_port) for each, node in zip(seconds, cluster.nodes, strict=True)]


@both_protocols
@pytest.mark.parametrize("seconds", [1.2, 5])
async def test_slow_lookups_are_waited_for(cluster, grpc, seconds):
    host = f"{seconds}.test"
    for address in (
        {"nodes": seeds(cluster, *[seconds] * 3), "endpoint_map": lambda _, port: (host, port)},
        {"cluster_dns": host},
        {"host": host, "port": 2113 if grpc else 1113},
    ):
        async with open_connection(Settings(grpc=grpc, first_attempts=1, **address)) as conn:
            await conn.ping()


@both_protocols
async def test_a_seed_whose_lookup_hangs_delays_no_more_than_a_dead_one(cluster, grpc):
    for _ in range(8):
        with trio.fail_after(1.1):
            async with open_connection(Settings(nodes=seeds(cluster, inf, 0, 0), grpc=grpc)):
                pass


@both_protocols
async def test_a_dead_leader_whose_lookup_hangs_does_not_prolong_the_election(cluster, grpc):
    for _ in range(5):
        dead = cluster.kill()
        nodes = seeds(cluster, *[inf if node is dead else 0 for node in cluster.nodes])
        with trio.fail_after(2.5):
            async with open_connection(Settings(nodes=nodes, grpc=grpc)):
                pass
        cluster.start(dead)
        await trio.sleep(5)


@both_protocols
async def test_the_error_blames_the_lookup(cluster, grpc):
    for address in {"nodes": seeds(cluster, inf, inf, inf)}, {"host": "inf.test"}:
        with pytest.raises(ConnectFailed, match=r"'inf\.test' was not looked up within 10 s: check the DNS") as failed:
            async with open_connection(Settings(grpc=grpc, first_attempts=1, **address)):
                pass
        assert "port" not in str(failed.value)


async def test_the_other_family_is_tried_second_while_the_first_hangs(monkeypatch, autojump_clock):
    async def open_tcp_stream(host, port):
        tried.append(host)
        await trio.sleep(inf if ":" in host else 0)
        return host

    tried = []
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found(1, "::2", "::3", "127.0.0.1"))
    monkeypatch.setattr(trio, "open_tcp_stream", open_tcp_stream)
    with trio.fail_after(0.3):
        assert await connect_tcp("es.test", 1) == "127.0.0.1"
    assert tried == ["::2", "127.0.0.1"]


@both_protocols
async def test_reconnecting_needs_no_thread_of_the_default_limiter(grpc):
    async with open_node(version="23.10") as node:
        limiter = trio.to_thread.current_default_thread_limiter()
        limiter.total_tokens = 1
        port = node.http_port if grpc else node.port
        by_name = node.settings.replace(host="localhost", port=port, grpc=grpc, reconnect_delay=0)
        async with limiter, open_connection(by_name) as conn:
            node.faults.kill_connections()
            with trio.fail_after(10):
                await conn.append("people", NewEvent("Born"), expected=-1)


def test_blocking_credentials_need_no_thread_of_the_default_limiter(monkeypatch):
    def exhausted():
        raise AssertionError("the default limiter was used")

    with serve_event_store(port=0) as server:
        monkeypatch.setattr("trio._threads.current_default_thread_limiter", exhausted)
        settings = server.settings.replace(get_credentials=lambda: Credentials("admin", "changeit"))
        with blocking.open_connection(settings) as conn:
            assert conn.ping() > 0


@pytest.mark.parametrize("service", ["", "DB_", "HTTP_"])
def test_the_variables_of_a_kubernetes_service_are_ignored(service):
    links = {
        "SERVICE_HOST": "192.0.2.7",
        "SERVICE_PORT": "2113",
        "SERVICE_PORT_GRPC": "2113",
        "PORT": "tcp://192.0.2.7:2113",
        "PORT_2113_TCP": "tcp://192.0.2.7:2113",
        "PORT_2113_TCP_PROTO": "tcp",
        "PORT_2113_TCP_PORT": "2113",
        "PORT_2113_TCP_ADDR": "192.0.2.7",
    }
    own = {"TRIO_EXTREME_URL": "kurrentdb://trio-extreme:2114?tls=false"}
    variables = {f"TRIO_EXTREME_{service}{name}": text for name, text in links.items()}
    assert Settings.from_env(own | variables) == Settings.from_env(own)
    assert Settings.from_env(own | variables | {"TRIO_EXTREME_PORT": "7"}).port == 7
