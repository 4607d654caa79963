"""Errors and warnings name options as the user's kind of address spells them."""

import pickle
import re
import ssl
from pathlib import Path

import pytest
import trustme

from tests.embedded.securing import make_tls_contexts
from trio_extreme import (
    AccessDenied,
    CertificateRefused,
    ConnectFailed,
    InvalidArgument,
    NewEvent,
    OperationTimedOut,
    Settings,
    TrioExtremeError,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.embedded.network.memory import memory_connection

pytestmark = pytest.mark.usefixtures("autojump_clock")

MANUAL = Path(__file__).parents[2] / "docs/operations/tls.md"
DOTNET = "ConnectTo=tcp://db:1113;"


async def failure_to_open(settings, connect, kind=ConnectFailed):
    with pytest.raises(kind) as caught:
        async with open_connection(settings.replace(first_attempts=1), connect=connect):
            pass
    return str(caught.value)


@pytest.fixture(scope="module")
def secret():
    return make_tls_contexts("other")


@pytest.mark.parametrize(
    ("url", "for_authority", "for_name"),
    [
        ("eventstores://db", "with tls_ca_file= in the URL", "or set tls_server_name to one"),
        ("eventstores://db:2113?grpc=true", "with tls_ca_file= in the URL", "or set tls_server_name to one"),
        ("esdb://db", "with tlsCaFile= in the URL", "a name in the certificate"),
        ("esdb://db,db:2113", "with tlsCaFile= in the URL", "a name in the certificate"),
        (f"{DOTNET}UseSslConnection=true", "has no key for it", "or set TargetHost to one"),
    ],
)
async def test_a_refused_certificate(secret, url, for_authority, for_name):
    settings = Settings.from_url(url)
    async with open_node(port=None, version="20.10", tls=secret.server, http_tls=secret.server) as node:
        kinds = (CertificateRefused, ConnectFailed)
        assert (await failure_to_open(settings, node.connect, kinds)).endswith(for_authority)
        assert (await failure_to_open(settings.replace(tls=secret.client), node.connect, kinds)).endswith(for_name)


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        (Settings(tls=True), "tls=False"),
        (Settings.from_url("eventstores://db"), "tls=false"),
        (Settings.from_url("esdb://db"), "tls=false"),
        (Settings.from_url(f"{DOTNET}UseSslConnection=true"), "UseSslConnection=false"),
    ],
)
async def test_a_server_without_tls(settings, remedy):
    async with open_node(port=None, version="20.10") as node:
        assert re.findall(r"\w+=\w+", await failure_to_open(settings, node.connect)) == [remedy]


@pytest.mark.parametrize(
    ("settings", "option"),
    [
        (Settings.from_url("eventstore://db?operation_timeout=1"), "operation_timeout"),
        (Settings.from_url("esdb://db?tls=false&defaultDeadline=1000"), "defaultDeadline"),
        (Settings.from_url("esdb://db?tls=false&defaultDeadline=1000").replace(page_size=5), "defaultDeadline"),
        (Settings.from_url("esdb://db?tls=false", operation_timeout=1), "operation_timeout"),
        (Settings.from_url("esdb://db?tls=false").replace(operation_timeout=1), "operation_timeout"),
        (
            Settings.from_env({"TRIO_EXTREME_URL": "esdb://db?tls=false", "TRIO_EXTREME_OPERATION_TIMEOUT": "1"}),
            "TRIO_EXTREME_OPERATION_TIMEOUT",
        ),
    ],
)
async def test_a_timeout(settings, option):
    async with open_node(port=None, version="20.10") as node, open_connection(settings, connect=node.connect) as conn:
        with node.faults.pause(), pytest.raises(OperationTimedOut, match=rf"1 s \({option}\)"):
            await conn.ping()


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("esdb://db?operation_timeout=3", "did you mean 'defaultDeadline'"),
        ("esdb://db?tls_ca_file=ca.pem", "did you mean 'tlsCaFile'"),
        ("esdb://db?connect_timeout=3", r"Settings.from_url\(url, connect_timeout=…\)"),
        ("eventstore://db?defaultDeadline=3000", "did you mean 'operation_timeout'"),
        ("eventstore://db?nodePreference=leader", "did you mean 'mode'"),
        ("esdb://db?maxDiscoverAttempts=-2", "given as maxDiscoverAttempts"),
        (f"{DOTNET}HeartbeatTimeout=500;HeartbeatInterval=0", "given as HeartbeatInterval"),
    ],
)
def test_a_wrong_option(url, text):
    with pytest.raises(InvalidArgument, match=text):
        Settings.from_url(url)


def test_the_spelling_makes_no_difference_between_settings():
    settings = Settings.from_url(DOTNET)
    assert {settings, pickle.loads(pickle.dumps(settings))} == {Settings(host="db")}  # noqa: S301 - our own bytes


@pytest.mark.parametrize("query", ["", "?tls=false"])
@pytest.mark.parametrize("hosts", ["db:1113", "db:1113,other:1113"])
@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_grpc_address_with_the_tcp_port(secret, hosts, query, has_tls):
    settings = Settings.from_url(f"esdb://{hosts}{query or '?tlsVerifyCert=false'}")
    async with open_node(port=None, version="20.10", tls=secret.server if has_tls else None) as node:
        assert "TCP port (1113 by default)" in await failure_to_open(settings, node.connect)


async def test_admin_with_a_grpc_address_with_the_tcp_port():
    async with open_node(port=None, version="20.10") as node:
        with pytest.raises(TrioExtremeError, match=r"this is the server's TCP port .*, and gRPC needs"):
            async with open_admin("esdb://db:1113?tls=false", connect=node.connect) as admin:
                await admin.users()


async def test_a_port_that_closes_without_a_word_may_be_the_tcp_port():
    async def connect(_host, _port):
        ours, theirs = memory_connection()
        await theirs.aclose()
        return ours

    assert "if this is the server's TCP port" in await failure_to_open(
        Settings.from_url("esdb://db?tls=false"), connect
    )


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("esdb://db?userKeyFile=a.key", "userKeyFile: ignored without userCertFile"),
        ("esdb://db?tls=false&userCertFile=a.crt&userKeyFile=a.key", "userCertFile, userKeyFile: ignored because"),
        ("esdb://db?tls=false&tlsCaFile=ca.pem", "tlsCaFile: ignored because of tls=false"),
        ("eventstore://db?tls_server_name=n", "tls_server_name: ignored without TLS; add tls=true"),
        (f"{DOTNET}TargetHost=n", "TargetHost: ignored without TLS; add UseSslConnection=true"),
    ],
)
def test_half_a_pair_of_options_causes_a_warning(url, text):
    with pytest.warns(UserWarning, match=text) as caught:
        assert Settings.from_url(url).host == "db"
    assert [each.filename for each in caught] == [__file__]


@pytest.mark.parametrize(
    "url",
    [
        "esdb://db?tls=false&tlsVerifyCert=false",
        "eventstore://db?tls_server_name=n&gossip_tls=true",
        "eventstore+seeds://https://db:2113?tls_server_name=n",
        f"{DOTNET}TargetHost=n;UseSslConnection=false",
    ],
)
def test_other_options_cause_none(url, recwarn):
    Settings.from_url(url)
    assert not recwarn


@pytest.fixture
def demanding(tmp_path, monkeypatch):
    """The TLS context of a server that demands a certificate. The manual's files are in the current folder."""
    monkeypatch.chdir(tmp_path)
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("es.example.com").configure_cert(context)
    authority.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    user = authority.issue_cert("billing", common_name="billing")
    authority.cert_pem.write_to_path("ca.pem")
    user.cert_chain_pems[0].write_to_path("billing.crt")
    user.private_key_pem.write_to_path("billing.key")
    user.private_key_and_cert_chain_pem.write_to_path("billing.pem")
    return context


async def test_the_manuals_url_presents_a_client_certificate(demanding):
    (url,) = re.findall(r"^esdb://.*userCertFile.*$", MANUAL.read_text("utf-8"), re.MULTILINE)
    without = url.partition("&")[0]
    async with open_node(port=None, version="26.1", http_tls=demanding) as node:
        for each in (url, f"{without}&userCertFile=billing.pem"):
            async with open_connection(each, connect=node.connect) as conn:
                await conn.ping()
                # The node takes no user from the certificate.
                with pytest.raises(AccessDenied):
                    await conn.append("invoices", NewEvent("sent"))
        async with open_admin(url.replace("//", "//admin:changeit@"), connect=node.connect) as admin:
            assert await admin.users()
        assert "TCP port" not in await failure_to_open(Settings.from_url(without), node.connect)
    with pytest.raises(InvalidArgument, match="add userKeyFile"):
        Settings.from_url(f"{without}&userCertFile=billing.crt")
