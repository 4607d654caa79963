"""TLS: accepted certificates, and the errors for refused ones."""

from datetime import UTC, datetime, timedelta

import pytest
import trio
import trio.testing

from tests.engine.scripting import fail_to_open
from tests.support.scripted_nodes import Names
from tests.support.tls import CA, STRANGER, client, listening, server
from trio_extreme import (
    CertificateRefused,
    Connected,
    ConnectionLost,
    InvalidArgument,
    NewEvent,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.engine.connecting import open_stream
from trio_extreme.model.settings import seeds_of
from trio_extreme.net.transport import default_context

YESTERDAY = datetime.now(UTC) - timedelta(days=1)


TRUSTING = Settings(tls=client(), first_attempts=2)


async def test_trusted_certificate_is_accepted(autojump_clock):
    async with (
        open_node(port=None, tls=server()) as node,
        open_connection(node.settings.replace(host="localhost", tls=client()), connect=node.connect) as conn,
    ):
        await conn.append("orders", [NewEvent("OrderPlaced", bytes(100_000))] * 3)
        assert await conn.last_number("orders") == 2


@pytest.mark.parametrize(
    ("certificate", "changes", "words"),
    [
        (CA.issue_cert("x"), {}, "not for 'localhost'; connect to a name in the certificate, or set tls_server_name"),
        (CA.issue_cert("localhost"), {"host": "127.0.0.1"}, "it is not for '127.0.0.1'"),
        (STRANGER.issue_cert("localhost"), {}, "name the authority's file with tls_ca_file= in a URL"),
        (CA.issue_cert("localhost", not_after=YESTERDAY), {}, "the clock of this machine is wrong"),
        (CA.issue_cert("localhost"), {"tls": True}, "no trusted authority has signed it"),
    ],
    ids=["other name", "other address", "stranger", "expired", "not a system's"],
)
async def test_bad_certificate_is_refused_at_once_with_advice(autojump_clock, nursery, certificate, changes, words):
    connect = listening(server(certificate), nursery)
    words = "the server's certificate is refused"
    error = await fail_to_open(TRUSTING.replace(**changes), connect, CertificateRefused, match=words)
    assert words in str(error)
    assert trio.current_time() == 0


async def test_tls_server_name_replaces_the_host(autojump_clock, nursery):
    connect = listening(server(CA.issue_cert("node1")), nursery)
    stream = await open_stream(TRUSTING.replace(tls_server_name="node1"), connect)
    await trio.aclose_forcefully(stream)
    with pytest.raises(InvalidArgument, match=r"^tls_server_name must be .* not '\.example'"):
        await open_stream(TRUSTING.replace(tls_server_name=".example"), connect)


async def test_a_plain_client_at_a_tls_port(autojump_clock):
    async with open_node(port=None, tls=server()) as node:
        await fail_to_open(node.settings.replace(first_attempts=1), node.connect, match="TLS")


async def test_a_tls_client_at_a_plain_port(autojump_clock):
    async with open_node(port=None) as node:
        # The node takes the greeting's start for the length of a frame. It waits for the rest, or, after the longer
        # greeting of OpenSSL 3.5, refuses that length.
        words = r"is it a port without TLS\?|does not speak TLS on this port"
        await fail_to_open(node.settings.replace(tls=client(), first_attempts=1), node.connect, match=words)


@pytest.mark.parametrize(
    ("data", "words"),
    [(b"HTTP/1.1 400 Bad Request\r\n\r\n", "does not speak TLS on this port"), (b"", "the TLS handshake failed")],
    ids=["answers", "closes"],
)
async def test_server_without_tls_is_reported(nursery, data, words):
    ours, theirs = trio.testing.memory_stream_pair()

    async def connect(host, port):
        await theirs.send_all(data)
        await theirs.send_eof()
        return ours

    with pytest.raises(ConnectionLost, match=words):
        await open_stream(TRUSTING, connect)


@pytest.mark.parametrize("cancelled", [False, True])
async def test_interrupted_handshake_closes_the_stream(autojump_clock, cancelled):
    ours, theirs = trio.testing.memory_stream_pair()

    async def connect(host, port):
        await trio.sleep(2)
        return ours

    with trio.move_on_after(2.5) if cancelled else pytest.raises(ConnectionLost, match=r"3 s \(connect_timeout\)"):
        await open_stream(TRUSTING, connect)
    assert trio.current_time() == (2.5 if cancelled else 3)
    with pytest.raises(trio.BrokenResourceError):
        await theirs.send_all(b"x")


def test_the_machines_own_authorities_are_read_once():
    assert default_context() is default_context()
    assert default_context().check_hostname


# --- clusters


def cluster_settings(count=3, **changes):
    nodes = [("localhost", 2113 + number) for number in range(count)]
    return Settings(**({"nodes": nodes, "username": "admin", "password": "changeit", "tls": client()} | changes))


@pytest.mark.parametrize("gossip", [None, False, True], ids=["follows", "plain", "https of each seed"])
async def test_gossip_and_tcp_have_separate_tls_settings(autojump_clock, gossip):
    """5.x has secure TCP with plain gossip, which reports 0 as the plain port."""
    web = server() if gossip in (None, True) else None
    settings = cluster_settings(gossip_tls=False if gossip is False else None, tls_server_name="localhost")
    if gossip:
        settings = settings.replace(nodes=[f"https://{seed.host}:{seed.port}" for seed in seeds_of(settings)])
    async with open_cluster(3, port=None, version="5.0.11", tls=server(), http_tls=web) as cluster:
        master = await cluster.wait_for_master()
        async with open_connection(settings, connect=cluster.connect) as conn:
            assert await anext(conn.changes()) == Connected(master.host, master.port)
            await conn.append("orders", NewEvent("OrderPlaced"))


async def test_the_certificate_must_match_the_gossiped_name(autojump_clock):
    """The certificate is for localhost, but gossip has another name. At the master, that is final."""
    async with open_cluster(3, port=None, tls=server()) as cluster:
        await cluster.wait_for_master()
        settings = cluster_settings(gossip_tls=False)
        words = r"it is not for 'in-memory\.invalid'.*tls_server_name"
        await fail_to_open(settings, cluster.connect, CertificateRefused, match=words)
        async with open_connection(settings.replace(tls_server_name="localhost"), connect=cluster.connect) as conn:
            await conn.ping()


async def test_untrusted_seeds_are_refused_at_once(autojump_clock):
    async with open_cluster(3, port=None, http_tls=server(STRANGER.issue_cert("localhost"))) as cluster:
        settings = cluster_settings(tls=None, gossip_tls=client())
        words = r"none of the cluster's 3 seeds .* no trusted authority"
        await fail_to_open(settings, cluster.connect, CertificateRefused, match=words)
        assert trio.current_time() < 1


async def test_cluster_without_secure_ports_is_reported(autojump_clock):
    async with open_cluster(3, port=None) as cluster:
        await cluster.wait_for_master()
        words = "usable nodes has a secure TCP port; they may have one without TLS"
        await fail_to_open(cluster_settings(gossip_tls=False, first_attempts=1), cluster.connect, match=words)


async def test_seed_certificates_are_checked_against_cluster_dns(autojump_clock, nursery):
    trio.socket.set_custom_hostname_resolver(Names(["10.0.0.1"]))
    settings = Settings(cluster_dns="es.example", gossip_tls=client(), first_attempts=1)
    connect = listening(server(CA.issue_cert("es.example")), nursery)
    await fail_to_open(settings, connect, match=r"without an HTTP answer|no answer within")


async def test_admin_works_over_https():
    """Real sockets."""
    async with open_node(http_tls=server()) as node:
        settings = node.settings.replace(host="localhost", gossip_tls=client())
        async with open_admin(settings) as admin:
            assert "admin" in {user.login for user in await admin.users()}
