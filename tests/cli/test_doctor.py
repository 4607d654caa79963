"""`trio-extreme doctor`, `gossip` and `ping`."""

import socket
from unittest.mock import AsyncMock

import pytest

from tests.cli.shell import run_on_terminal
from tests.embedded.securing import make_tls_contexts
from tests.support.command_line import last_message
from trio_extreme.cli.shared.target import http_get


@pytest.fixture
def server_options():
    """A version that answers gossip as a single node."""
    return {"version": "20.10"}


def url(server, user="", port=0, http_port=0):
    return f"eventstore://{user}127.0.0.1:{port or server.port}?http_port={http_port or server.http_port}"


def steps(result):
    return {line["step"]: line["result"] for line in result.json_lines(result.code)}


def test_all_steps_pass_on_a_healthy_node(cli, server):
    result = cli("doctor", url(server, "admin:changeit@"))
    assert result.code == 0, result.err
    assert steps(result) == dict.fromkeys(("name", "tcp", "frames", "credentials", "state"), "ok")
    assert last_message(result).startswith("20.10")
    assert "changeit" not in result.out + result.err


def test_a_wrong_password_fails_the_credentials_step(cli, server):
    result = cli("doctor --url", url(server, "admin:secret-but-wrong@"))
    assert result.code == 4
    assert (steps(result)["frames"], steps(result)["credentials"]) == ("ok", "failed")
    assert "check user name and password" in last_message(result)
    assert "secret-but-wrong" not in result.out + result.err


def test_a_closed_tcp_port_is_explained_by_the_web_interface(cli, server, closed_port):
    result = cli("doctor --url", url(server, port=closed_port))
    assert (result.code, steps(result)) == (3, {"name": "ok", "tcp": "failed"})
    assert "EnableExternalTcp, off by default since 20.6" in last_message(result)
    assert "its web interface answers: a 20.10" in last_message(result)
    assert f"the step 'tcp' failed at 127.0.0.1:{closed_port}" in result.err


def test_a_closed_web_interface_is_not_mentioned(cli, server, closed_port):
    result = cli("doctor --url", url(server, port=closed_port, http_port=closed_port))
    assert (result.code, steps(result)) == (3, {"name": "ok", "tcp": "failed"})
    assert "web interface" not in last_message(result)


def test_the_web_port_fails_the_frames_step(cli, server):
    result = cli("doctor --url", url(server, port=server.http_port))
    assert (result.code, steps(result)["frames"]) == (3, "failed")
    assert "1113" in last_message(result)


@pytest.mark.slow
def test_a_server_without_tls_fails_the_tls_step(cli, server):
    result = cli("doctor --url", url(server) + "&tls=true&gossip_tls=false&connect_timeout=1")
    assert (result.code, steps(result)) == (3, {"name": "ok", "tcp": "ok", "tls": "failed"})
    assert "TLS" in last_message(result)


def test_a_server_without_grpc_fails_the_frames_step(cli, server, start_server):
    hint = "servers speak gRPC since 20.6, and older ones need eventstore://"
    for node, outcome, message in ((server, "ok", "20.10"), (start_server(), "failed", hint)):
        result = cli("doctor", f"esdb://127.0.0.1:{node.http_port}?tls=false")
        assert message in last_message(result)
        assert steps(result)["frames"] == outcome


def test_an_unknown_host_fails_the_name_step(cli, monkeypatch):
    monkeypatch.setattr("trio.socket.getaddrinfo", AsyncMock(side_effect=socket.gaierror("unknown name")))
    result = cli("doctor --url eventstore://no.such.host.invalid")
    assert (result.code, steps(result)) == (3, {"name": "failed"})
    assert "check the host" in last_message(result)


def test_one_seed_that_answers_is_enough(cli, server, closed_port):
    seeds = f"127.0.0.1:{server.http_port},127.0.0.1:{closed_port}"
    cluster = f"eventstore+seeds://{seeds}"
    result = cli("doctor --url", cluster)
    assert result.code == 0, result.err
    assert steps(result) == dict.fromkeys(("gossip", "name", "tcp", "frames"), "ok")
    gossip = cli("gossip", cluster)
    (line,) = gossip.json_lines()
    assert f"127.0.0.1:{closed_port}: nothing accepts connections there" in gossip.err
    assert (line["state"], line["alive"], line["usable"], line["chosen"]) == ("Leader", True, True, True)
    assert line["tcp"] == f"127.0.0.1:{server.port}"


def test_a_silent_cluster_fails_the_gossip_step(cli, closed_port):
    cluster = f"eventstore+seeds://127.0.0.1:{closed_port}"
    doctor, gossip = cli("doctor --url", cluster), cli("gossip --url", cluster)
    assert (doctor.code, steps(doctor)) == (3, {"gossip": "failed"})
    assert f"the step 'gossip' failed at the cluster of 127.0.0.1:{closed_port}" in doctor.err
    gossip.assert_fails(3, "trio-extreme doctor")


def test_gossip_asks_the_web_interface_of_a_single_node(admin):
    assert admin("gossip").json()["state"] == "Leader"


def test_results_are_text_on_a_terminal(server):
    for command, text in {"doctor": "ok       tcp          port", "gossip": " * Leader", "ping": "1: "}.items():
        assert text in run_on_terminal(command, url(server)).out


def test_ping_prints_a_line_for_each_answer(cli, server):
    lines = cli("ping --count 3 --interval 0").json_lines()
    assert [line["number"] for line in lines] == [1, 2, 3]
    assert all(0 < line["seconds"] < 5 and line["host"] == "127.0.0.1" for line in lines)


def test_the_state_of_a_grpc_server_is_requested_with_http_1(cli, start_server, monkeypatch):
    """The embedded node would answer anyway, but servers insist on the negotiated protocol."""
    server = start_server(version="26.1", http_tls=make_tls_contexts().server)
    monkeypatch.setattr("trio_extreme.cli.doctor.http_get", get := AsyncMock(wraps=http_get))
    assert "26.1" in last_message(cli("doctor", f"esdb://127.0.0.1:{server.http_port}?tlsVerifyCert=false"))
    assert get.call_args.args[0].selected_alpn_protocol() == "http/1.1"
