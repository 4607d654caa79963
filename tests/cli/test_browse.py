"""`trio-extreme browse`."""

import re

from tests.cli.shell import InThread
from tests.cli.test_serve import fetch


def test_the_page_is_served_at_the_printed_address(server):
    with InThread("browse", server.url) as command:
        port, path = re.search(r"http://127\.0\.0\.1:(\d+)(\S+)", command.wait_for("Ctrl-C ends")).groups()
        assert b"<title>Event Store</title>" in fetch(port, path)
        assert command.interrupt().code == 130


def test_a_port_in_use_is_reported(cli, server):
    cli("browse", server.url, "--port", str(server.port)).assert_fails(1, "browse without --port")
