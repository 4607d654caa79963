"""Follows docs/connecting.md, on a node with TLS."""

import re
import ssl
from contextlib import suppress

import pytest
import trio
import trustme

from tests.cli.shell import run
from tests.documents.pages import read_page
from trio_extreme import NewEvent, NotAuthenticated, Settings, open_connection
from trio_extreme.net.transport import default_context

PAGE = read_page("connecting")
URLS = re.findall(r"^\|.*\| `(\S+)` \|$", PAGE, re.MULTILINE)


def test_each_url_has_tls_and_a_login():
    assert URLS
    for url in URLS:
        settings = Settings.from_url(url)
        assert (bool(settings.tls), settings.username) == (True, "shop"), url


@pytest.fixture
def authority(tmp_path, monkeypatch):
    """Return a CA that the system trusts. The library loads the system's CAs only once in each process."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    default_context.cache_clear()
    yield authority
    default_context.cache_clear()


def test_a_service_gets_a_user_of_its_own(start_server, authority, monkeypatch):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    address = f"127.0.0.1:{start_server(version='26.1', http_tls=context).http_port}"
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "changeit")
    monkeypatch.setenv("TRIO_EXTREME_NEW_PASSWORD", "n@w/secret")
    for line in re.findall(r"^trio-extreme (user .+)$", PAGE, re.MULTILINE):
        assert run(line.replace("es.example.com:2113", address)).code == 0

    async def append_as(login, password):
        monkeypatch.setenv("TRIO_EXTREME_URL", f"esdb://{login}@{address}")
        monkeypatch.setenv("TRIO_EXTREME_PASSWORD", password)
        async with open_connection(Settings.from_env()) as conn:
            return (await conn.append("greetings", NewEvent("Hello"))).last

    async def append_with_new_password(login):
        # Like a server, the node keeps the old password in its cache for a moment.
        with trio.fail_after(30):
            while True:
                with suppress(NotAuthenticated):
                    return await append_as(login, "n@w/secret")
                await trio.sleep(0.1)

    assert [trio.run(append_with_new_password, login) for login in ("shop", "ops", "admin")] == [0, 1, 2]
    for login in ("ops", "admin"):
        with pytest.raises(NotAuthenticated):
            trio.run(append_as, login, "changeit")
