"""`TRIO_EXTREME_PASSWORD_FILE`: the files that people save, and a password that changes while a program runs."""

import copy
import dataclasses
import os
import pickle
from contextlib import asynccontextmanager
from traceback import walk_tb

import pytest
import trio

from tests.support.listening import Seen, listen
from tests.support.systems import WINDOWS
from trio_extreme import (
    Credentials,
    InvalidArgument,
    NewEvent,
    NotAuthenticated,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import User, open_node

VARIABLE = "TRIO_EXTREME_PASSWORD_FILE"
CACHE_TIME = 10
"""Seconds after which the node has forgotten an old password, and a gRPC connection has sent its password again."""

each_protocol = pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"])
needs_posix_files = pytest.mark.skipif(WINDOWS, reason="Windows has no /dev/fd, and restricts symbolic links")


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "password"
    file.write_bytes(b"first\n")
    return file


def settings_from(file, **overrides):
    return Settings.from_env({"TRIO_EXTREME_URL": "esdb://shop@db:2113", VARIABLE: str(file)}, **overrides)


class Site:
    """A node with the plain user `shop`, whose settings come from the environment."""

    def __init__(self, node, file, grpc):
        self.node = node
        address = f"{node.settings.host}:{node.settings.http_port if grpc else node.settings.port}"
        url = f"esdb://{address}?tls=false" if grpc else f"eventstore://{address}?http_port={node.settings.http_port}"
        self.environ = {"TRIO_EXTREME_URL": url, "TRIO_EXTREME_USERNAME": "shop", VARIABLE: str(file)}
        self.settings = Settings.from_env(self.environ)

    def connect(self, settings=None):
        return open_connection(settings or self.settings, connect=self.node.connect)

    async def reset_password(self, password):
        async with open_admin(self.node.settings, connect=self.node.connect) as admin:
            await admin.reset_password("shop", password)
        await trio.sleep(CACHE_TIME)


@asynccontextmanager
async def open_site(file, grpc):
    async with open_node(port=None, version="23.10", users={"shop": User("first")}) as node:
        yield Site(node, file, grpc)


@pytest.mark.parametrize(
    ("content", "password"),
    [
        (b"secret", "secret"),
        (b"secret\n", "secret"),
        (b"secret\r\n", "secret"),
        (b"secret\n\n", "secret"),
        (b"\xef\xbb\xbfsecret\r\n", "secret"),
        (b" 'se cret'\t \n", " 'se cret'\t "),
        ("šifra\n".encode(), "šifra"),
        (b"x" * 255 + b"\r\n", "x" * 255),
    ],
)
def test_only_the_byte_order_mark_and_final_line_breaks_are_removed(file, content, password):
    file.write_bytes(content)
    assert settings_from(file).credentials == Credentials("shop", password)


@pytest.mark.parametrize(
    ("content", "fault"),
    [
        (b"", "is empty"),
        (b"\xef\xbb\xbf\r\n", "is empty"),
        ("hunter2é".encode("latin-1"), "another encoding"),
        ("hunter2\r\n".encode("utf-16"), "another encoding"),
        ("hunter2".encode("utf-16-le"), "another encoding"),
        (b"shop\nhunter2\n", "several lines"),
        (b"hunter2" * 1000, "more than 255 bytes"),
    ],
    ids=["empty", "blank", "latin-1", "utf-16", "utf-16 without a mark", "two lines", "large"],
)
def test_an_unusable_file_is_named_and_its_content_is_not_shown(file, content, fault):
    file.write_bytes(content)
    with pytest.raises(InvalidArgument, match=f"{VARIABLE}: .*password' .*{fault}") as raised:
        settings_from(file)
    frames = [frame for frame, _ in walk_tb(raised.tb) if frame.f_globals["__name__"].startswith("trio_extreme")]
    assert "hunter2" not in repr([raised.value, raised.value.__context__, [frame.f_locals for frame in frames]])


@pytest.mark.parametrize("name", ["missing", "."])
def test_an_unreadable_file_is_named(tmp_path, name):
    with pytest.raises(InvalidArgument, match=f"{VARIABLE}: .*{tmp_path.name}.* cannot be read"):
        settings_from(tmp_path / name)


def test_quotes_around_the_path_are_explained(file):
    with pytest.raises(InvalidArgument, match="remove the quotes"):
        settings_from(f'"{file}"')


def test_both_variables_are_an_error_unless_one_is_empty(file):
    def password_with(password, name):
        environ = {"TRIO_EXTREME_USERNAME": "shop", "TRIO_EXTREME_PASSWORD": password, VARIABLE: name}
        return Settings.from_env(environ).password

    with pytest.raises(InvalidArgument, match=f"both TRIO_EXTREME_PASSWORD and {VARIABLE}"):
        password_with("other", str(file))
    assert password_with("", str(file)) == "first"
    assert password_with("other", "") == "other"


def test_the_file_needs_a_user(file):
    with pytest.raises(InvalidArgument, match=f"give a username too .*{VARIABLE}"):
        Settings.from_env({VARIABLE: str(file)})
    assert Settings.from_env({VARIABLE: str(file)}, username="ana").credentials == Credentials("ana", "first")


def test_the_file_overrides_the_url_and_an_argument_overrides_the_file(file):
    assert Settings.from_env({"TRIO_EXTREME_URL": "esdb://shop:old@db", VARIABLE: str(file)}).password == "first"
    assert settings_from(file.with_name("missing"), password="given").password == "given"


def test_a_misspelled_variable_gets_the_right_name():
    with pytest.raises(InvalidArgument, match=f"did you mean {VARIABLE}"):
        Settings.from_env({"TRIO_EXTREME_PASSWORDFILE": "password"})


def test_a_url_cannot_name_the_file(file):
    with pytest.raises(InvalidArgument, match="password_file"):
        Settings.from_url(f"eventstore://shop@db?password_file={file}")


@each_protocol
async def test_a_connection_and_an_admin_follow_the_file(file, grpc, autojump_clock):
    async with (
        open_site(file, grpc) as site,
        site.connect() as conn,
        open_admin(site.settings, connect=site.node.connect) as admin,
    ):
        await conn.create_persistent("orders", "mailer", credentials=site.node.settings.credentials)
        for password in ("second", "third"):
            file.write_bytes(f"{password}\r\n".encode())
            await site.reset_password(password)
            async with trio.open_nursery() as nursery:
                for _ in range(100):
                    nursery.start_soon(conn.append, "orders", NewEvent(password))
            assert [group.group for group in await admin.groups()] == ["mailer"]
        async with conn.read_stream("orders") as events:
            assert [event.type async for event in events] == ["second"] * 100 + ["third"] * 100


@each_protocol
async def test_the_file_is_not_read_until_the_server_refuses_the_password(file, grpc, autojump_clock):
    async with open_site(file, grpc) as site:
        file.write_bytes(b"not yet on the server")
        async with site.connect() as conn:
            assert (await conn.append("orders", NewEvent("Placed"))).last == 0


@each_protocol
@pytest.mark.parametrize(
    "duplicate",
    [
        lambda settings: settings.replace(page_size=5),
        lambda settings: dataclasses.replace(settings, page_size=5),
        copy.deepcopy,
        lambda settings: pickle.loads(pickle.dumps(settings)),  # noqa: S301 - our own bytes
    ],
    ids=["replace", "dataclasses", "deepcopy", "pickle"],
)
async def test_a_copy_of_the_settings_follows_the_file(file, grpc, duplicate, autojump_clock):
    async with open_site(file, grpc) as site:
        settings = duplicate(site.settings)
        file.write_bytes(b"second")
        await site.reset_password("second")
        async with site.connect(settings) as conn:
            assert (await conn.append("orders", NewEvent("Placed"))).last == 0


@each_protocol
async def test_another_login_in_a_copy_replaces_the_file(file, grpc, autojump_clock):
    async def get_credentials():
        return Credentials("shop", "wrong")

    async with open_site(file, grpc) as site:
        for changes in ({"password": "wrong"}, {"get_credentials": get_credentials}):
            with pytest.raises(NotAuthenticated):
                async with site.connect(site.settings.replace(**changes)):
                    pass


@each_protocol
async def test_a_call_names_a_file_that_has_vanished_and_works_once_it_is_back(file, grpc, autojump_clock):
    async with open_site(file, grpc) as site, site.connect() as conn:
        file.unlink()
        await site.reset_password("second")
        with pytest.raises(NotAuthenticated, match=f"{VARIABLE}: .* cannot be read"):
            await conn.append("orders", NewEvent("Placed"))
        file.write_bytes(b"second")
        assert (await conn.append("orders", NewEvent("Placed"))).last == 0


@each_protocol
@pytest.mark.parametrize("meanwhile", [b"first", b""], ids=["old", "empty"])
async def test_a_listener_waits_for_a_file_that_is_written_late(file, grpc, meanwhile, autojump_clock):
    seen = Seen()
    async with open_site(file, grpc) as site, site.connect() as conn:
        await conn.append("people", NewEvent("Born"))
        file.write_bytes(meanwhile)
        await site.reset_password("second")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen(conn, seen).run)
            await trio.sleep(5)
            assert seen.checkpoints == []
            file.write_bytes(b"second")
            assert await seen.wait_for(1) == [0]
            nursery.cancel_scope.cancel()


@needs_posix_files
@each_protocol
async def test_a_swapped_link_is_followed_from_another_directory(tmp_path, monkeypatch, grpc, autojump_clock):
    def publish(password):
        """Replace the secret as Kubernetes does."""
        (tmp_path / password).mkdir()
        (tmp_path / password / "password").write_bytes(password.encode())
        (tmp_path / "..new").symlink_to(password)
        (tmp_path / "..new").replace(tmp_path / "..data")

    publish("first")
    (tmp_path / "password").symlink_to("..data/password")
    monkeypatch.chdir(tmp_path)
    async with open_site("password", grpc) as site, site.connect() as conn:
        monkeypatch.chdir(tmp_path / "first")
        publish("second")
        await site.reset_password("second")
        assert (await conn.append("orders", NewEvent("Placed"))).last == 0


@needs_posix_files
async def test_a_pipe_is_read_only_once(autojump_clock):
    reading, writing = os.pipe()
    os.write(writing, b"first\n")
    os.close(writing)
    try:
        async with open_site(f"/dev/fd/{reading}", grpc=True) as site, site.connect() as conn:
            await site.reset_password("second")
            with pytest.raises(NotAuthenticated) as raised:
                await conn.append("orders", NewEvent("Placed"))
    finally:
        os.close(reading)
    assert VARIABLE not in str(raised.value)
