"""`trio-extreme serve` and `browse`."""

import errno
import json
import re
import signal
import socket
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography.hazmat.primitives import serialization

from tests.cli.shell import InThread, Subprocess, run
from tests.embedded.securing import make_tls_contexts, write_files
from tests.support.command_line import serving
from tests.support.systems import needs_signals
from trio_extreme.embedded.versions import ALL_VERSIONS
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import encode_frame


def fetch(port, path, context=None):
    connect = partial(HTTPSConnection, context=context) if context else HTTPConnection
    with closing(connect("127.0.0.1", port, timeout=5)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 200
        return response.read()


@pytest.mark.parametrize(("version", "login"), [("3.9.4", ""), ("4.1.1", ""), ("23.10", "admin:changeit@")])
def test_the_address_and_example_commands_are_printed(version, login):
    with serving("--as", version) as served:
        url = f"eventstore://{login}{served['host']}:{served['port']}"
        assert run("append people x --url", url).code == 0
        admin = url.replace(f"//{login}", f"//{served['username']}:{served['password']}@")
        assert run("read $all --url", admin).code == 0
    assert served["version"].startswith(version)
    assert f"listening at 127.0.0.1:{served['port']} as Event Store {version}" in served["err"]
    assert f"trio-extreme watch people --url {url}\n" in served["err"]


@pytest.mark.parametrize("options", [[], ["--cluster", "3"]], ids=["node", "cluster"])
def test_a_grpc_only_server_has_an_esdb_url(options):
    with serving("--as", "26.1", *options) as served:
        nodes = served.get("nodes", [served])
        assert all(node["port"] is None for node in nodes)
        addresses = ",".join(f"127.0.0.1:{node['http_port']}" for node in nodes)
        url = f"esdb://admin:changeit@{addresses}?tls=false"
        assert run("append people x --url", url).code == 0
        assert run("read people --format %t --url", url).out == "x"
    assert f"trio-extreme watch people --url '{url}'\n" in served["err"]


@pytest.mark.parametrize("option", ["--port", "--http-port"])
def test_either_option_names_the_only_port_and_credentials_can_be_ignored(option):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with serving("--as", "26.1", "--insecure", "--json", port=(option, port)) as served:
        assert served["http_port"] == port
        assert run("append people x --url", f"esdb://127.0.0.1:{port}?tls=false").code == 0


def test_a_server_without_tcp_takes_a_certificate_and_needs_no_port(tmp_path):
    cert, key = write_files(make_tls_contexts(), tmp_path)
    options = ["--as", "26.1", "--http-port", "0", "--insecure", "--tls-cert", cert, "--tls-key", key]
    with serving(*options, port=()) as served:
        port = served["http_port"]
        assert run("append people x --url", f"esdb://127.0.0.1:{port}?tlsVerifyCert=false").code == 0


@pytest.mark.parametrize(
    ("options", "ports"), [("", (1113, 2113)), ("--as 26.1", (0, 2113)), ("--as 26.1 --port 1113", (0, 1113))]
)
def test_default_ports_apply_only_if_none_is_given(monkeypatch, options, ports):
    monkeypatch.setattr("trio_extreme.cli.serve.open_node", open_node := Mock(side_effect=OSError))
    run(f"serve {options}")
    assert (open_node.call_args.kwargs["port"], open_node.call_args.kwargs["http_port"]) == ports


def test_help_lists_the_versions():
    words = run("serve --help").out.split()
    assert all(version.name in words for version in ALL_VERSIONS.values())


def test_projections_option_runs_the_standard_projections():
    with serving("--projections") as served:
        url = f"eventstore://admin:changeit@127.0.0.1:{served['port']}"
        run("append people-1 born --url", url)
        watched = run("watch $ce-people --from start --count 1 --format %n@%s --url", url)
        assert watched.out == "0@people-1"


@pytest.mark.parametrize("options", [[], ["--http-port", "none"], ["--as", "20.10"], ["--gossip-on-single-node"]])
def test_the_web_interface_follows_the_options(options):
    with serving(*options) as served:
        port = served["http_port"]
        if "--as" in options or "--gossip-on-single-node" in options:
            assert fetch(port, "/gossip")
    assert (port is None) is ("none" in options)
    assert (f"web interface: http://127.0.0.1:{port}/info\n" in served["err"]) is (port is not None)


def test_an_unusable_address_is_reported(server, monkeypatch):
    for other, option in [
        ("--http-port 0", "--port"),
        ("--port 0", "--http-port"),
        ("--cluster 3 --http-port 0", "--port"),
    ]:
        result = run(f"serve {other} {option} {server.port}")
        result.assert_fails(1, "is already in use", f"Try: trio-extreme serve {option} 0")
    run("serve --cluster 3 --port 65534 --http-port 0").assert_fails(2, "65536")
    monkeypatch.setattr("trio.open_tcp_listeners", AsyncMock(side_effect=OSError(errno.EADDRNOTAVAIL, "not here")))
    run("serve --port 0 --host 192.0.2.1").assert_fails(1, "cannot listen at 192.0.2.1:0: not here")


def test_a_terminal_gets_no_json():
    with InThread("serve --port 0", terminal=True) as command:
        command.wait_for("index.html")
        assert '{"host"' not in command.interrupt().out


@pytest.mark.slow
def test_sigterm_disconnects_clients_even_if_the_output_is_closed():
    with Subprocess("serve --port 0") as command:
        port = json.loads(command.wait_for("\n", command.stdout))["port"]
        command.stdout.close()
        with socket.create_connection(("127.0.0.1", port), timeout=5) as client:
            client.sendall(encode_frame(Command.PING, b"c" * 16, b""))
            assert client.recv(100)
            assert command.interrupt(signal.SIGTERM).code == 143
            while client.recv(4096):
                pass


@pytest.mark.slow
@needs_signals
def test_events_in_a_file_survive_a_kill(tmp_path):
    file = str(tmp_path / "node.db")
    with Subprocess("serve --port 0 --persist", file) as command:
        port = json.loads(command.wait_for("\n", command.stdout))["port"]
        assert run(f"append people x --url 127.0.0.1:{port}").code == 0
        run("serve --port 0 --persist", file).assert_fails(1, "is in use by another node")
        assert f"its log in {file}" in command.interrupt(signal.SIGKILL).err
    with serving("--persist", file) as served:
        assert served["persist"] == file
        assert run(f"append people y --url 127.0.0.1:{served['port']}").code == 0
        assert run(f"read people --format %t --url 127.0.0.1:{served['port']}").out == "xy"
    (tmp_path / "notes.txt").write_text("my notes")
    run("serve --port 0 --persist", tmp_path / "notes.txt").assert_fails(1, "notes.txt is not the file of a node")


@pytest.mark.parametrize("way", ["options", "environment"])
def test_users_can_be_added(way, monkeypatch):
    users = ["jane:sesame:staff,readers", "admin:other", "joe:x"]
    options = [word for user in users for word in ("--user", user)] if way == "options" else []
    monkeypatch.setenv("TRIO_EXTREME_USERS", "" if way == "options" else " ".join(users))
    with serving(*options) as served:
        address = f"{served['host']}:{served['port']}"
        assert run("meta set people --write staff --url", f"admin:other@{address}").code == 0
        for user, code in (("jane:sesame", 0), ("joe:x", 4), ("ops:changeit", 4), ("admin:changeit", 4)):
            assert run("append people x --url", f"{user}@{address}?first_attempts=1").code == code
    # The password that the user has chosen is not shown.
    assert (served["username"], served["password"]) == ("admin", None)
    assert "users: admin ($admins), jane (staff, readers), joe (no groups)\n" in served["err"]
    assert "sesame" not in served["err"]


@pytest.mark.parametrize(
    "user", ["jane", "jane:", ":sesame", "jane:sesame:a:b", f"{'j' * 256}:sesame", f"jane:{'sesame' * 50}"]
)
def test_a_wrong_user_is_refused_without_showing_the_password(user, monkeypatch):
    for options, environment in ((["--user", user], ""), ([], user)):
        monkeypatch.setenv("TRIO_EXTREME_USERS", environment)
        result = run("serve --port 0", *options)
        result.assert_fails(2, "Invalid value for '--user'")
        assert "sesame" not in result.err


def test_tls_protects_both_ports(tmp_path):
    secret = make_tls_contexts("127.0.0.1")
    cert, key = write_files(secret, tmp_path)
    with serving("--tls-cert", cert, "--tls-key", key, "--https") as served:
        assert (served["tls"], served["https"]) == (True, True)
        assert fetch(served["http_port"], "/ping", secret.client)
        with (
            socket.create_connection(("127.0.0.1", served["port"]), timeout=5) as plain,
            secret.client.wrap_socket(plain, server_hostname="127.0.0.1") as client,
        ):
            client.sendall(encode_frame(Command.PING, b"c" * 16, b"echo"))
            assert client.recv(100).endswith(b"echo")
    assert f"listening at 127.0.0.1:{served['port']} with TLS as Event Store" in served["err"]
    assert f"--url eventstores://127.0.0.1:{served['port']}\n" in served["err"]


def test_wrong_certificates_are_usage_errors(tmp_path):
    secret = make_tls_contexts()
    cert, key = write_files(secret, tmp_path)
    (tmp_path / "other").mkdir()
    other = write_files(make_tls_contexts(), tmp_path / "other")[1]
    locked = tmp_path / "locked.pem"
    plain = serialization.load_pem_private_key(secret.certificate.private_key_pem.bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"sesame")
    locked.write_bytes(plain.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    for options, text in (
        (["--tls-key", key], "--tls-key needs a certificate"),
        (["--https"], "--https needs a certificate"),
        (["--tls-cert", cert], f"{cert} must have a certificate and its key in PEM"),
        (["--tls-cert", cert, "--tls-key", other], "do not belong together"),
        (["--tls-cert", cert, "--tls-key", str(locked)], f"the key in {locked} has a password"),
    ):
        run("serve --port 0", *options).assert_fails(2, text)


# --- clusters


def test_a_cluster_replicates_and_names_its_master():
    with serving("--cluster", "3") as served:
        nodes = served["nodes"]
        seeds = ",".join(f"127.0.0.1:{node['http_port']}" for node in nodes)
        assert served["url"] == f"eventstore+seeds://{seeds}"
        assert run("append people x --url", served["url"]).code == 0
        for node in nodes:
            assert run("read people --url", f"127.0.0.1:{node['port']}", "--format", "%t").out == "x"
        members = json.loads(fetch(nodes[0]["http_port"], "/gossip?format=json"))["members"]
    (master,) = (member["externalTcpPort"] for member in members if member["state"] == "Master")
    assert "a cluster of 3, each Event Store 4.1.1, logs in memory; Ctrl-C ends\n" in served["err"]
    for node in nodes:
        page = f"http://127.0.0.1:{node['http_port']}/gossip"
        role = " (master)" if node["port"] == master else ""
        assert f"node at 127.0.0.1:{node['port']}, web interface {page}{role}\n" in served["err"]
    assert f"trio-extreme watch people --url {served['url']}\n" in served["err"]


def test_the_url_of_a_cluster_reflects_tls_and_users(tmp_path):
    cert, key = write_files(make_tls_contexts("127.0.0.1"), tmp_path)
    options = ["--tls-cert", cert, "--tls-key", key, "--as", "23.10", "--user", "admin:sesame"]
    for https in (False, True):
        with serving("--cluster", "1", *options, *(["--https"] * https)) as served:
            seed = f"127.0.0.1:{served['nodes'][0]['http_port']}"
        assert served["url"] == f"eventstores+seeds://admin@{seed}{'' if https else '?gossip_tls=false'}"
        assert (served["tls"], served["https"], served["password"]) == (True, https, None)
        assert "sesame" not in served["err"]


# --- browse


def test_the_page_is_served_at_the_printed_address(server):
    with InThread("browse", server.url) as command:
        port, path = re.search(r"http://127\.0\.0\.1:(\d+)(\S+)", command.wait_for("Ctrl-C ends")).groups()
        assert b"<title>Event Store</title>" in fetch(port, path)
        assert command.interrupt().code == 130


def test_browse_reports_a_port_in_use(cli, server):
    cli("browse", server.url, "--port", str(server.port)).assert_fails(1, "browse without --port")
