"""Runs programs that use the official Node.js client against the node. `nox -s clients` installs that client."""

import os
import ssl
import subprocess
from pathlib import Path

import pytest
import trustme

from trio_extreme.testing.threaded import serve_event_store

HERE = Path(__file__).parent
PACKAGES = HERE.parents[1] / "build" / "clients" / "node_modules"


def run_program(version, address, program="official.js"):
    environment = os.environ | {"NODE_PATH": str(PACKAGES), "KURRENTDB_URL": address, "KURRENTDB_VERSION": version}
    command = ["node", "--test-reporter=spec", str(HERE / program)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("version", ["22.10", "23.10", "26.1"])
def test_without_tls(version, caplog):
    with serve_event_store(version=version, insecure=True) as server:
        run_program(version, server.connection_string)
    assert caplog.messages == []


def test_with_tls_and_a_password(tmp_path, caplog):
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1", "localhost").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    with serve_event_store(version="26.1", http_tls=context) as server:
        address = server.connection_string.replace("127.0.0.1", "localhost")
        run_program("26.1", f"{address}&tlsCAFile={tmp_path / 'ca.pem'}")
    assert caplog.messages == []


@pytest.mark.parametrize("version", ["22.10", "23.10", "26.1"])
def test_projections(version, caplog):
    with serve_event_store(version=version, projections=True) as server:
        run_program(version, server.connection_string, "projections.js")
    assert caplog.messages == []
