"""Follows docs/connecting.md and docs/reference/credentials.md, on a node with TLS."""

import re
import ssl
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trustme

from tests.cli.shell import InThread, run
from tests.support.apis import each_api
from tests.support.pages import read_page
from trio_extreme import Credentials, MemoryCheckpoints, NewEvent, NotAuthenticated, Settings, open_connection
from trio_extreme.embedded import User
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
    (creation,) = re.findall(r"^trio-extreme (user create shop .+)$", read_page("permissions"), re.MULTILINE)
    for line in [creation, *re.findall(r"^trio-extreme (user .+)$", PAGE, re.MULTILINE)]:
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


@pytest.fixture(params=["eventstores", "esdb"])
def service(request, start_server, authority, tmp_path):
    """A node with the plain user `shop`, and the environment and the password file of that user's service."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    server = start_server(version="23.10", tls=context, http_tls=context, users={"shop": User("old")})
    file = tmp_path / "password"
    file.write_bytes(b"old\n")
    port = server.http_port if request.param == "esdb" else server.port
    environ = {"TRIO_EXTREME_URL": f"{request.param}://shop@127.0.0.1:{port}", "TRIO_EXTREME_PASSWORD_FILE": str(file)}
    return server, environ, file


async def change_on_server(face, server, conn, monkeypatch):
    """Run the page's command, and wait until the node has forgotten the old password."""
    ((unset, reset),) = re.findall(r"^ +env -u (\w+) trio-extreme (user .+)$", read_page("credentials"), re.MULTILINE)
    monkeypatch.delenv(unset)
    with InThread(reset.replace("es.example.com:2113", f"127.0.0.1:{server.http_port}")) as command:
        assert command.finish().code == 0
    with suppress(NotAuthenticated):
        while True:
            await face.do(conn.last_number("orders", credentials=Credentials("shop", "old")))
            await face.sleep(0.1)


@pytest.mark.slow
@each_api
def test_the_password_of_a_running_service_is_changed(face, service, monkeypatch):
    server, environ, file = service
    # The operator's shell has the service's variables.
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "changeit")
    monkeypatch.setenv("TRIO_EXTREME_NEW_PASSWORD", "new")
    checkpoints = MemoryCheckpoints()
    handled = []

    async def handle(event):
        handled.append(event.type)

    @asynccontextmanager
    async def open_replica():
        async def place(kind):
            await face.do(listener.reached(await face.do(conn.append("orders", NewEvent(kind)))))

        async with face.block(face.module.open_connection(Settings.from_env(environ))) as conn:
            listener = face.module.Listener(conn, "orders", face.function(handle), checkpoints=checkpoints)
            async with face.block(face.module.run_listeners(listener)):
                yield conn, place

    async def main():
        async with open_replica() as (conn, place):
            file.write_bytes(b"new\n")
            await place("AfterFile")
            await change_on_server(face, server, conn, monkeypatch)
            assert await face.do(conn.last_number("orders")) == 0
            await place("AfterServer")
            server.restart()
            await place("AfterOutage")
        async with open_replica() as (conn, place):
            await place("AfterDeploy")

    face.run(main())
    assert handled == ["AfterFile", "AfterServer", "AfterOutage", "AfterDeploy"]
