"""The permissions that the manual names for `doctor` and for a backup are enough, and lesser ones are not."""

import pytest

from tests.cli.exporting import numbers
from tests.cli.shell import run
from trio_extreme import ALL, Acl, NewEvent
from trio_extreme.embedded import User

pytestmark = pytest.mark.slow

USERS = {"shop": User("changeit"), "backup": User("changeit", ("$admins",))}


@pytest.fixture
def start(start_server):
    """Start a node with an event and a group. `shop` may read `$all`."""

    async def fill(conn):
        await conn.append("orders", NewEvent("Placed"))
        await conn.create_persistent("orders", "mailer")
        await conn.update_metadata(ALL, acl=Acl(read="shop"))

    def start(version):
        server = start_server(version=version, users=USERS, projections=True)
        server.call(fill)
        return server

    return start


def url_of(server, version, login):
    if version == "5.0":
        return f"eventstore://{login}:changeit@{server.address}?http_port={server.http_port}"
    return f"esdb://{login}:changeit@127.0.0.1:{server.http_port}?tls=false"


@pytest.mark.parametrize("version", ["22.10", "23.10", "26.1"])
def test_any_user_passes_a_strict_check_over_grpc(start, version):
    assert run("doctor --strict", url_of(start(version), version, "shop")).code == 0


def test_only_an_admin_passes_a_strict_check_of_a_group_on_5_0(start):
    server = start("5.0")
    codes = [run("doctor --strict", url_of(server, "5.0", login)).code for login in ("shop", "ops", "backup")]
    assert codes == [1, 1, 0]


@pytest.mark.parametrize("version", ["5.0", "22.10", "26.1"])
def test_a_backup_needs_a_member_of_admins(start, start_server, version):
    server = start(version)
    denied = run("export $all --url", url_of(server, version, "shop"))
    assert denied.code == 4
    assert run("verify", stdin=denied.out).code == 1
    backup = run("export $all --url", url_of(server, version, "backup"))
    assert (backup.code, "warning" in backup.err) == (0, False)
    target = start_server()
    assert run("import --restore --url", target.admin_url, stdin=backup.out).code == 0
    assert numbers(target, "orders") == [0]
    assert "mailer" in run("group list --url", target.admin_url).out
