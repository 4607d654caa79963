"""Commands take their login from the same variables as `Settings.from_env`."""

from contextlib import asynccontextmanager

import pytest

from tests.cli.shell import run
from trio_extreme import Acl, NewEvent, StreamMetadata, open_connection
from trio_extreme.embedded import User

pytestmark = pytest.mark.node_options(version="23.10", users={"shop": User("sesame"), "guest": User("sesame")})


@pytest.fixture(params=["tcp", "grpc"])
def url(request, server, monkeypatch):
    """The URL, without a user, of a node with a stream that only `shop` may read."""
    server.append("orders", NewEvent("Placed"))
    server.call(lambda conn: conn.set_metadata("orders", StreamMetadata(acl=Acl(read="shop"))))
    url = f"{server.url}?http_port={server.http_port}"
    if request.param == "grpc":
        url = f"esdb://127.0.0.1:{server.http_port}?tls=false"
    monkeypatch.setenv("TRIO_EXTREME_URL", url)
    monkeypatch.setenv("TRIO_EXTREME_USERNAME", "shop")
    return url


@pytest.fixture
def file(tmp_path, monkeypatch):
    file = tmp_path / "password"
    file.write_bytes(b"\xef\xbb\xbfsesame\r\n")
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD_FILE", str(file))
    return file


def test_the_variable_names_the_user_unless_the_url_does(url, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "sesame")
    assert run("read orders").values("type") == [("Placed",)]
    assert run("read orders --url", url).values("type") == [("Placed",)]
    assert run("read orders --url", url.replace("://", "://guest@")).code == 4


@pytest.mark.parametrize("empty", [None, "TRIO_EXTREME_PASSWORD", "TRIO_EXTREME_PASSWORD_FILE"])
def test_a_script_without_a_password_stays_anonymous(url, monkeypatch, empty):
    if empty:
        monkeypatch.setenv(empty, "")
    assert run("ping").code == 0
    assert run("read orders").code == 4


def test_connections_and_the_web_interface_use_the_file(url, file):
    assert run("read orders").values("type") == [("Placed",)]
    assert "shop is accepted" in run("doctor").out
    assert run("user password --password-stdin", stdin="new").values("login") == [("shop",)]


def test_a_password_in_the_url_takes_precedence_over_the_file(url, file):
    file.unlink()
    assert run("read orders --url", url.replace("://", "://shop:sesame@")).values("type") == [("Placed",)]


def test_a_wrong_password_names_the_variable_of_the_file(url, file):
    file.write_bytes(b"wrong")
    run("read orders").assert_fails(4, "the right password in TRIO_EXTREME_PASSWORD_FILE,")


def test_an_unusable_file_and_both_variables_are_wrong_usage(url, file, monkeypatch):
    file.write_bytes("sesame".encode("utf-16"))
    run("read orders").assert_fails(2, "TRIO_EXTREME_PASSWORD_FILE", "UTF-8")
    file.unlink()
    run("read orders").assert_fails(2, "TRIO_EXTREME_PASSWORD_FILE", "cannot be read")
    monkeypatch.setenv("TRIO_EXTREME_PASSWORD", "sesame")
    run("read orders").assert_fails(2, "both TRIO_EXTREME_PASSWORD and TRIO_EXTREME_PASSWORD_FILE")


def test_the_target_of_a_copy_does_not_get_the_file_of_the_source(url, file):
    run("copy --check", url, url.replace("://", "://shop@")).assert_fails(2, "set TRIO_EXTREME_TARGET_PASSWORD")


@pytest.mark.parametrize(("variables", "login"), [({}, ""), ({"TRIO_EXTREME_TARGET_PASSWORD": "sesame"}, "shop")])
def test_the_target_of_a_copy_gets_the_user_only_with_a_password(url, file, monkeypatch, variables, login):
    @asynccontextmanager
    async def note_login(settings, **options):
        logins[settings.connection_name] = settings.username
        async with open_connection(settings, **options) as conn:
            yield conn

    logins = {}
    monkeypatch.setattr("trio_extreme.cli.shared.target.open_connection", note_login)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    option = "connectionName" if url.startswith("esdb") else "connection_name"
    run("copy --check", f"{url}&{option}=source", f"{url}&{option}=target")
    assert logins == {"source": "shop", "target": login}
