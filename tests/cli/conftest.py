"""Nodes, and the command line in this process."""

import logging
import os
import sys
from contextlib import ExitStack
from math import inf

import pytest

from tests.cli.shell import Server, open_pipe, run
from tests.support.systems import refusing_port


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    """Make the tests independent of the user's environment."""
    for name in ["NO_COLOR", *(name for name in os.environ if name.startswith("TRIO_EXTREME_"))]:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "100")
    # Commands change these for the rest of their process.
    monkeypatch.setattr(logging.getLogger("trio_extreme"), "handlers", [])
    monkeypatch.setattr(sys, "path", sys.path.copy())
    # The client repeats a refused password for a second, in case the server is still starting.
    monkeypatch.setattr("trio_extreme.engine.engine.REFUSAL_GRACE", 0)


@pytest.fixture
def start_server(monkeypatch):
    # These nodes run on the real clock. On a busy machine, any command could add "waiting for …" to its output.
    monkeypatch.setattr("trio_extreme.cli.shared.waiting._TICKS_BEFORE_REPORT", inf)

    def start(**options):
        server = Server(**options)
        stack.callback(server.stop)
        return server

    with ExitStack() as stack:
        yield start


@pytest.fixture
def server_options(node_options):
    return node_options


@pytest.fixture
def server(start_server, server_options, monkeypatch):
    """An empty node, which commands use anonymously."""
    server = start_server(**server_options)
    monkeypatch.setenv("TRIO_EXTREME_URL", server.url)
    return server


@pytest.fixture
def cli(server):
    return run


@pytest.fixture
def admin(server, monkeypatch):
    """Like `cli`, but all commands of the test run as admin, and know the port of the web interface."""
    monkeypatch.setenv("TRIO_EXTREME_URL", server.admin_url)
    return run


@pytest.fixture
def closed_port():
    with refusing_port() as port:
        yield port


@pytest.fixture
def broken_pipe():
    reading, writing = open_pipe()
    reading.close()
    with writing:
        yield writing
