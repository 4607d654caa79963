"""Settings of clusters and of TLS, and what the environment says."""

import ssl

import pytest
import trustme

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.nodes import Seed
from trio_extreme.model.settings import Settings, seeds_of

NODES = (Seed("h1", 2113), Seed("h2", 2114, tls=True))


def test_nodes_in_every_form():
    settings = Settings(nodes=["h1:2113", ("https://h2", 2114)], mode="read")
    assert (settings.nodes, seeds_of(settings), settings.is_cluster) == (NODES, NODES, True)
    assert settings.address == "the cluster of h1:2113, https://h2:2114"
    assert settings.replace(mode="any").nodes == NODES
    assert Settings(cluster_dns="es.example").address == "the cluster es.example:2113"
    assert (Settings().is_cluster, Settings(host="::1").address) == (False, "[::1]:1113")
    assert hash(Settings(nodes=["h"], endpoint_map={})) == hash(Settings(nodes=["h"], endpoint_map={}))


def test_the_web_interface_is_where_gossip_is():
    assert Settings(host="h", http_port=5).web_endpoint == ("h", 5)
    assert Settings(host="h", http_host="w").web_endpoint == ("w", 2113)
    assert Settings(nodes=["h1:2114", "h2"]).web_endpoint == ("h1", 2114)
    assert Settings(cluster_dns="es", gossip_port=7).web_endpoint == ("es", 7)
    for tls, gossip_tls, web_tls in ((None, None, False), (True, None, True), (True, False, False)):
        assert Settings(tls=tls, gossip_tls=gossip_tls).web_tls is web_tls


def test_nodes_may_be_text_lists_or_mappings():
    for nodes in (
        "h1:2113, https://h2:2114",
        [{"host": "h1", "port": "2113"}, {"host": "https://h2", "port": 2114}],
        {"h1": 2113, "https://h2": "2114"},
        [["h1", 2113], ["https://h2", 2114]],
    ):
        assert Settings(nodes=nodes).nodes == NODES
    for node in ({"host": "h1"}, "h1", ("h1", 2113), NODES[0]):
        assert Settings(nodes=node).nodes == NODES[:1]


def test_modes():
    modes = {"Leader": "write", "master": "write", "follower": "read", "slave": "read", "any": "any"}
    for given, mode in modes.items():
        assert Settings(mode=given).mode == mode
        assert Settings.from_url(f"eventstore+seeds://h?mode={given}").mode == mode


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"mode": "rite"}, "^mode must be 'write', 'read', 'replica' or 'any', not 'rite'"),
        ({"mode": None}, "^mode must be .* not None"),
        ({"nodes": 5}, "^nodes must be a list such as"),
        ({"nodes": ["h:x"]}, "^nodes: give the address .* not 'h:x'"),
        ({"nodes": ["h 1"]}, "^nodes must be .*leave out the spaces"),
        ({"nodes": ["h"], "cluster_dns": "es"}, "^cluster_dns: give either cluster_dns .'es'. or nodes"),
        ({"nodes": ["h"], "host": "h"}, "^host: give one node .h:1113. or a cluster"),
        ({"cluster_dns": "es", "port": 1114}, "^port: 1114 .* as gossip_port"),
        ({"nodes": ["h"], "port": 2114}, "^port: 2114 .* each entry of nodes"),
        ({"endpoint_map": 5}, "^endpoint_map must be a mapping or a function, not int"),
        ({"gossip_port": 0}, "^gossip_port must be a whole number"),
        ({"tls": "yes"}, "^tls must be None, True, False or an ssl.SSLContext, not 'yes'"),
        ({"gossip_tls": 1}, "^gossip_tls must be"),
        ({"tls": ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)}, "^tls: this SSLContext is for servers"),
    ],
)
def test_clusters_and_tls_that_are_refused(changes, words):
    with pytest.raises(InvalidArgument, match=words):
        Settings(**changes)


@pytest.mark.parametrize(
    ("options", "tls", "web"),
    [
        ("", True, True),
        ("&gossip_tls=true", True, True),
        ("&gossip_tls=false", True, False),
        ("&tls=false", False, True),
        ("&tls=false&gossip_tls=true", False, True),
        ("&tls=false&gossip_tls=false", False, False),
    ],
)
def test_a_ca_file_applies_wherever_tls_is_used(tmp_path, options, tls, web):
    """From 20.10 on, many servers have certificates for the web interface, and plain TCP."""
    path = tmp_path / "ca.pem"
    trustme.CA().cert_pem.write_to_path(path)
    settings = Settings.from_url(f"eventstore://h?tls_ca_file={path}{options}")
    assert (isinstance(settings.tls, ssl.SSLContext), isinstance(settings.web_tls, ssl.SSLContext)) == (tls, web)
    in_variables = {"TRIO_EXTREME_URL": f"eventstore://h?{options[1:]}", "TRIO_EXTREME_TLS_CA_FILE": str(path)}
    assert isinstance(Settings.from_env(in_variables).tls, ssl.SSLContext) == tls


def test_from_env():
    assert Settings.from_env({}) == Settings()
    environ = {
        "TRIO_EXTREME_URL": "eventstore+seeds://admin@h1:2113",
        "TRIO_EXTREME_PASSWORD": "changeit",
        "TRIO_EXTREME_MODE": "read",
        "TRIO_EXTREME_GOSSIP_TIMEOUT": "2.5",
        # These belong to the command line.
        "TRIO_EXTREME_DEBUG": "1",
        "TRIO_EXTREME_NEW_PASSWORD": "x",
        "TRIO_EXTREME_USERS": "jane:x",
        "OTHER": "x",
    }
    expected = Settings(
        nodes=["h1"], username="admin", password="changeit", mode="read", gossip_timeout=2.5, page_size=7
    )
    assert Settings.from_env(environ, page_size=7) == expected
    assert Settings.from_env({"TRIO_EXTREME_HOST": "h", "TRIO_EXTREME_PORT": "1114"}) == Settings(host="h", port=1114)
    assert Settings.from_env({"TRIO_EXTREME_NODES": "h1:2113,https://h2:2114"}) == Settings(nodes=NODES)
    assert Settings.from_env({"TRIO_EXTREME_TOKEN": "t"}).token == "t"


@pytest.mark.parametrize(
    ("variable", "text", "words"),
    [
        ("TRIO_EXTREME_MOD", "secret", "^environment: TRIO_EXTREME_MOD is unknown; did you mean TRIO_EXTREME_MODE"),
        ("TRIO_EXTREME_QQQ", "secret", "TRIO_EXTREME_QQQ is unknown"),
        ("TRIO_EXTREME_PORT", "x", "^environment: TRIO_EXTREME_PORT must be a whole number, not 'x'"),
        ("TRIO_EXTREME_URL", "redis://u:secret@h", "scheme"),
        ("TRIO_EXTREME_NODES", "admin:secret@h:2113", "write the nodes like"),
        ("TRIO_EXTREME_HOST", "admin:secret@h", "^host must be"),
        ("TRIO_EXTREME_PORT", "secret@h", "TRIO_EXTREME_PORT must be"),
    ],
)
def test_environments_that_are_refused(variable, text, words):
    with pytest.raises(InvalidArgument, match=words) as caught:
        Settings.from_env({variable: text})
    assert "secret" not in str(caught.value)


def test_from_env_reads_os_environ_by_default(monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_URL", "eventstore://from-the-environment")
    assert Settings.from_env().host == "from-the-environment"
