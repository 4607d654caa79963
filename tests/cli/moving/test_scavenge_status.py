"""A scavenge asks the web interface for its status, and sends no password unencrypted to another machine."""

import pytest

from tests.support.web_server import WebServer, told
from trio_extreme import Settings
from trio_extreme.cli.moving.scavenge_status import Pages


@pytest.mark.parametrize(
    ("options", "logs_in"),
    [
        ({"host": "db"}, False),
        ({"host": "localhost", "http_host": "db"}, False),
        ({"host": "db", "tls": True, "gossip_tls": False}, False),
        ({"host": "db", "tls": False}, True),
        ({"host": "localhost"}, True),
    ],
    ids=str,
)
async def test_the_password_is_sent_only_where_cleartext_is_allowed(nursery, autojump_clock, options, logs_in):
    settings = Settings(username="ops", password="secret", http_port=2114, **options)
    server = WebServer(nursery, *[told({"scavengeId": "s", "scavengeResult": "Success", "esVersion": "24.10.1"})] * 3)
    pages = Pages(settings, server.connect)
    assert (await pages.current(), await pages.result_of("s"), await pages.version()) == ("s", "Success", (24, 10))
    assert server.addresses == [(options.get("http_host", options["host"]), 2114)] * 3
    # The version needs no login.
    assert ["authorization" in dict(request.headers) for request in server.requests] == [logs_in, logs_in, False]
