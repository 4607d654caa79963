"""`trio-extreme serve`: a node, or a cluster, in a process of its own."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPSConnection

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from tests.cli.shell import at_terminal, finished, read_until, started
from tests.embedded.securing import make_secret, write_files
from trio_extreme.embedded.versions import ALL_VERSIONS
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import encode_frame


@contextmanager
def serving(*options, **environment):
    """Serve on free ports, and yield the JSON line, to which `err` is added at the end."""
    with started("serve", "--port", "0", *options, env={**os.environ, **environment}) as process:
        place = json.loads(process.stdout.readline())
        yield place
        process.send_signal(signal.SIGINT)
        place["err"] = finished(process).err


def fetch(port, path, context=None):
    connection = (
        HTTPSConnection("127.0.0.1", port, timeout=5, context=context)
        if context
        else HTTPConnection("127.0.0.1", port, timeout=5)
    )
    connection.request("GET", path)
    response = connection.getresponse()
    body = response.read()
    connection.close()
    return response.status, body


@pytest.mark.parametrize(("version", "login"), [("3.9.4", ""), ("4.1.1", ""), ("23.10", "admin:changeit@")])
def test_it_says_where_it_listens_and_what_to_try(cli, version, login):
    with serving("--as", version) as place:
        url = f"eventstore://{login}{place['host']}:{place['port']}"
        assert cli("append", "people", "x", "--url", url).code == 0
        admin = url.replace(f"//{login}", f"//{place['username']}:{place['password']}@")
        assert cli("read", "$all", "--url", admin).code == 0
    assert place["version"].startswith(version)
    assert f"listening at 127.0.0.1:{place['port']} as Event Store {version}" in place["err"]
    assert f"trio-extreme watch people --url {url}\n" in place["err"]


@pytest.mark.parametrize("options", [[], ["--cluster", "3"]], ids=["node", "cluster"])
def test_a_server_that_speaks_only_grpc(cli, options):
    with serving("--as", "26.1", *options) as place:
        nodes = place.get("nodes", [place])
        assert all(node["port"] is None for node in nodes)
        addresses = ",".join(f"127.0.0.1:{node['http_port']}" for node in nodes)
        url = f"esdb://admin:changeit@{addresses}?tls=false"
        assert cli("append", "people", "x", "--url", url).code == 0
        assert cli("read", "people", "--format", "%t", "--url", url).out == "x"
    assert f"trio-extreme watch people --url '{url}'\n" in place["err"]


@pytest.mark.parametrize("option", ["--port", "--http-port"])
def test_either_option_names_the_only_port_and_credentials_can_be_ignored(cli, option):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with started("serve", "--as", "26.1", "--insecure", "--json", option, str(port)) as process:
        assert json.loads(process.stdout.readline())["http_port"] == port
        assert cli("append", "people", "x", "--url", f"esdb://127.0.0.1:{port}?tls=false").code == 0


def test_a_server_without_tcp_takes_a_certificate_and_needs_no_port(cli, tmp_path):
    cert, key = write_files(make_secret(), tmp_path)
    options = ["--as", "26.1", "--http-port", "0", "--insecure", "--tls-cert", cert, "--tls-key", key]
    with started("serve", *options) as process:
        port = json.loads(process.stdout.readline())["http_port"]
        assert cli("append", "people", "x", "--url", f"esdb://127.0.0.1:{port}?tlsVerifyCert=false").code == 0


def test_help_lists_the_servers(cli):
    words = cli("serve", "--help").out.split()
    assert all(version.name in words for version in ALL_VERSIONS.values())


def test_projections(cli):
    with serving("--projections") as place:
        url = f"eventstore://admin:changeit@127.0.0.1:{place['port']}"
        cli("append", "people-1", "born", "--url", url)
        watched = cli("watch", "$ce-people", "--from", "start", "--count", "1", "--format", "%n@%s", "--url", url)
        assert watched.out == "0@people-1"


@pytest.mark.parametrize("options", [[], ["--http-port", "none"], ["--as", "20.10"], ["--gossip-on-single-node"]])
@pytest.mark.long
def test_its_web_interface(options):
    with serving(*options) as place:
        port = place["http_port"]
        if "--as" in options or "--gossip-on-single-node" in options:
            assert fetch(port, "/gossip")[0] == 200
    assert (port is None) is ("none" in options)
    assert (f"web interface: http://127.0.0.1:{port}/info\n" in place["err"]) is (port is not None)


def test_where_it_cannot_listen(cli, server):
    taken = str(server.settings.port)
    for options, hint in (
        (["--port", taken], "--port 0"),
        (["--port", "0", "--http-port", taken], "--http-port 0"),
        (["--cluster", "3", "--port", taken], "--port 0"),
    ):
        result = cli("serve", *options)
        assert (result.code, result.out) == (1, "")
        assert "is already in use" in result.err
        assert f"Try: trio-extreme serve {hint}" in result.err
    result = cli("serve", "--port", "0", "--host", "192.0.2.1")
    assert (result.code, "cannot listen at 192.0.2.1:0" in result.err) == (1, True)


def test_at_a_terminal_there_is_no_json():
    with at_terminal("serve", "--port", "0") as process:
        assert b'{"host"' not in read_until(process.stdout, b"append people")


def test_clients_are_disconnected_when_it_stops():
    with started("serve", "--port", "0") as node:
        port = json.loads(node.stdout.readline())["port"]
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.settimeout(5)
            node.send_signal(signal.SIGTERM)
            while client.recv(4096):
                pass
        assert finished(node).code == 143


def test_its_output_may_be_closed():
    with started("serve", "--port", "0", stderr=subprocess.DEVNULL) as process:
        assert json.loads(process.stdout.readline())["port"]
        process.stdout.close()
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 143


def test_events_in_a_file_survive_a_kill(cli, tmp_path):
    file = str(tmp_path / "node.db")
    for count in (1, 2):
        with started("serve", "--port", "0", "--persist", file) as process:
            place = json.loads(process.stdout.readline())
            url = f"eventstore://127.0.0.1:{place['port']}"
            assert cli("append", "people", "x", "--url", url).code == 0
            assert len(cli("read", "people", "--url", url).lines) == count
            if count == 2:
                used = cli("serve", "--port", "0", "--persist", file)
            process.kill()
            result = finished(process)
        assert place["persist"] == file
        assert f"its log in {file}" in result.err
    (tmp_path / "notes.txt").write_text("my notes")
    other = cli("serve", "--port", "0", "--persist", str(tmp_path / "notes.txt"))
    for result, sentence in ((used, "is in use by another node"), (other, "notes.txt is not the file of a node")):
        assert (result.code, result.out, sentence in result.err) == (1, "", True)


@pytest.mark.parametrize("way", ["options", "environment"])
@pytest.mark.long
def test_users_can_be_added(cli, way):
    users = ["jane:sesame:staff,readers", "admin:other", "joe:x"]
    options = [word for user in users for word in ("--user", user)] if way == "options" else []
    environment = {} if way == "options" else {"TRIO_EXTREME_USERS": " ".join(users)}
    with serving(*options, **environment) as place:
        address = f"{place['host']}:{place['port']}"
        assert cli("meta", "set", "people", "--write", "staff", "--url", f"admin:other@{address}").code == 0
        for user, code in (("jane:sesame", 0), ("joe:x", 4), ("ops:changeit", 4), ("admin:changeit", 4)):
            assert cli("append", "people", "x", "--url", f"{user}@{address}?first_attempts=1").code == code
    # The password that the user has chosen is not shown.
    assert (place["username"], place["password"]) == ("admin", None)
    assert "users: admin ($admins), jane (staff, readers), joe (no groups)\n" in place["err"]
    assert "sesame" not in place["err"]


@pytest.mark.parametrize(
    "user", ["jane", "jane:", ":sesame", "jane:sesame:a:b", f"{'j' * 256}:sesame", f"jane:{'sesame' * 50}"]
)
def test_wrong_users(cli, user, monkeypatch):
    for options, environment in ((["--user", user], ""), ([], user)):
        monkeypatch.setenv("TRIO_EXTREME_USERS", environment)
        result = cli("serve", "--port", "0", *options)
        assert (result.code, result.out) == (2, "")
        assert "Invalid value for '--user'" in result.err
        assert "sesame" not in result.err


def test_tls(tmp_path):
    secret = make_secret("127.0.0.1")
    cert, key = write_files(secret, tmp_path)
    with serving("--tls-cert", cert, "--tls-key", key, "--https") as place:
        assert (place["tls"], place["https"]) == (True, True)
        assert fetch(place["http_port"], "/ping", secret.client)[0] == 200
        with (
            socket.create_connection(("127.0.0.1", place["port"]), timeout=5) as plain,
            secret.client.wrap_socket(plain, server_hostname="127.0.0.1") as client,
        ):
            client.sendall(encode_frame(Command.PING, b"c" * 16, b"echo"))
            assert client.recv(100).endswith(b"echo")
    assert f"listening at 127.0.0.1:{place['port']} with TLS as Event Store" in place["err"]
    assert f"--url eventstores://127.0.0.1:{place['port']}\n" in place["err"]


def test_wrong_certificates(cli, tmp_path):
    secret = make_secret()
    cert, key = write_files(secret, tmp_path)
    (tmp_path / "other").mkdir()
    other = write_files(make_secret(), tmp_path / "other")[1]
    locked = tmp_path / "locked.pem"
    plain = load_pem_private_key(secret.certificate.private_key_pem.bytes(), None)
    locked.write_bytes(plain.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"sesame")))
    for options, text in (
        (["--tls-key", key], "--tls-key needs a certificate"),
        (["--https"], "--https needs a certificate"),
        (["--tls-cert", cert], f"{cert} must have a certificate and its key in PEM"),
        (["--tls-cert", cert, "--tls-key", other], "do not belong together"),
        (["--tls-cert", cert, "--tls-key", str(locked)], f"the key in {locked} has a password"),
    ):
        result = cli("serve", "--port", "0", *options)
        assert (result.code, result.out) == (2, "")
        assert text in result.err.replace("\n", " ")


# --- clusters


def test_a_cluster(cli):
    with serving("--cluster", "3") as place:
        nodes = place["nodes"]
        seeds = ",".join(f"127.0.0.1:{node['http_port']}" for node in nodes)
        assert place["url"] == f"eventstore+seeds://{seeds}"
        assert cli("append", "people", "x", "--url", place["url"]).code == 0
        for node in nodes:
            assert cli("read", "people", "--url", f"127.0.0.1:{node['port']}", "--format", "%t").out == "x"
        members = json.loads(fetch(nodes[0]["http_port"], "/gossip?format=json")[1])["members"]
    (master,) = (member["externalTcpPort"] for member in members if member["state"] == "Master")
    assert "a cluster of 3, each Event Store 4.1.1, logs in memory; Ctrl-C ends\n" in place["err"]
    for node in nodes:
        page = f"http://127.0.0.1:{node['http_port']}/gossip"
        role = " (master)" if node["port"] == master else ""
        assert f"node at 127.0.0.1:{node['port']}, web interface {page}{role}\n" in place["err"]
    assert f"trio-extreme watch people --url {place['url']}\n" in place["err"]


def test_a_cluster_with_tls_and_users(tmp_path):
    cert, key = write_files(make_secret("127.0.0.1"), tmp_path)
    options = ["--tls-cert", cert, "--tls-key", key, "--as", "23.10", "--user", "admin:sesame"]
    for https in (False, True):
        with serving("--cluster", "1", *options, *(["--https"] * https)) as place:
            seed = f"127.0.0.1:{place['nodes'][0]['http_port']}"
        assert place["url"] == f"eventstores+seeds://admin@{seed}{'' if https else '?gossip_tls=false'}"
        assert (place["tls"], place["https"], place["password"]) == (True, https, None)
        assert "sesame" not in place["err"]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--persist", "x.db"], "--persist does not work with --cluster."),
        (["--projections"], "--projections does not work"),
        (["--gossip-on-single-node"], "--gossip-on-single-node does not"),
        (["--http-port", "none"], "--http-port none does not"),
        (["--port", "65534"], "65536"),
        (["--http-port", "x"], "Invalid value for '--http-port'"),
    ],
)
def test_wrong_options_for_a_cluster(cli, options, text):
    result = cli("serve", "--cluster", "3", *options)
    assert (result.code, result.out) == (2, "")
    assert text in result.err
