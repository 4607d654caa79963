"""The name, the flags and the index definitions of a server stay on that server."""

import subprocess
import sys

import pytest
import trio

from tests.cli.exporting import use
from tests.cli.shell import numbered, run
from tests.released.programs import extract
from tests.support.copying import read
from tests.support.moves import url_of
from tests.support.read_models import TIMEOUT
from tests.support.user_indexes import DEFINITION, ask_index
from trio_extreme import Acl, NewEvent, StreamMetadata

pytestmark = pytest.mark.slow

WAYS = ["copy", "restore"]
STREAMS = ["$server-info", "$UserIndex-orders", "$all-indexes", "$kontext/memories"]


def ask(server, *request):
    return trio.from_thread.run(ask_index, server._node, *request, trio_token=server._token)[0]


def prepare(server, name):
    """Name a server as its web interface does, and give it an index and an event of a plugin."""

    async def write(conn, _):
        acl = Acl(read="$all", write="$admins", delete="$admins", read_metadata="$all", write_metadata="$admins")
        await conn.set_metadata("$server-info", StreamMetadata(max_count=1, acl=acl))
        await conn.append("$server-info", NewEvent.json("$ServerInfo", {"name": name, "production": name == "live"}))
        await conn.append("$kontext/memories", numbered(1))
        if not server._node.store.version.has_indexes:
            # A log that a later server has written, read over TCP.
            for stream in ("$UserIndex-orders", "$all-indexes"):
                await conn.append(stream, NewEvent.json("$IndexCreated", {"name": "orders"}))

    use(server, write)
    if server._node.store.version.has_indexes:
        assert ask(server, "POST", "orders", DEFINITION) == 200


def own_events(server):
    async def look(conn, _):
        return [event.id for stream in STREAMS for name in (stream, f"$${stream}") for event in await read(conn, name)]

    return use(server, look)


@pytest.fixture(params=["gRPC", "TCP"])
def servers(request, start_server):
    is_grpc = request.param == "gRPC"
    old, new = (start_server(version="26.2" if is_grpc else "23.10") for _ in range(2))
    prepare(old, "live")
    use(old, lambda conn, _: conn.append("orders-1", numbered(3)))
    return old, new, url_of(old, grpc=is_grpc), url_of(new, grpc=is_grpc)


def move(way, source, target):
    if way == "copy":
        return run("copy --cut-over", source, target)
    backup = run("export $all --url", source).out
    assert all(f'"{stream}"' in backup for stream in STREAMS)
    return run("import --restore --url", target, stdin=backup)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_prepared", [False, True], ids=["empty", "prepared"])
def test_the_events_arrive_and_the_servers_own_streams_do_not(servers, way, is_prepared):
    _, new, *urls = servers
    if is_prepared:
        prepare(new, "staging")
    before = own_events(new)
    result = move(way, *urls)
    assert result.code == 0, result.err
    assert own_events(new) == before
    assert [event.number for event in use(new, lambda conn, _: read(conn, "orders-1"))] == [0, 1, 2]
    assert ("lacks user-defined index 'orders'" in result.err) == (not is_prepared)
    if way == "copy":
        checked = run("copy --check", *urls)
        assert (checked.code, "lacks user-defined index 'orders'" in checked.err) == (0, not is_prepared)


@pytest.mark.parametrize("servers", ["gRPC"], indirect=True)
def test_a_missing_index_is_listed_until_it_is_created_as_described(servers):
    old, new, *urls = servers
    assert [ask(old, "POST", "gone", DEFINITION), ask(old, "DELETE", "gone")] == [200, 200]
    said = move("copy", *urls).err
    assert ("'$UserIndex-orders'" in said, "gone" in said, ask(new, "GET", "orders")) == (True, False, 404)
    definition = run("read $UserIndex-orders --url", urls[0]).json()["data"]
    assert ask(new, "POST", "orders", definition | {"start": False}) == 200
    assert "index" not in move("copy", *urls).err


@pytest.fixture(scope="module")
def run_0_15(tmp_path_factory):
    """A function that runs a command of 0.15, and returns its output."""

    def run_old(*arguments, stdin=""):
        command = [sys.executable, "-m", "trio_extreme", *arguments]
        done = subprocess.run(
            command, cwd=folder, input=stdin, capture_output=True, encoding="utf-8", timeout=TIMEOUT, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    folder = tmp_path_factory.mktemp("release")
    extract("0.15.0", ["trio_extreme"], folder)
    return run_old


@pytest.mark.parametrize("way", [*WAYS, "import"])
@pytest.mark.parametrize("servers", ["gRPC"], indirect=True)
def test_the_upgrade_step_finds_and_corrects_what_0_15_has_brought_to_a_target(servers, way, run_0_15):
    def check(server):
        """Return the name and the flag, from the stream that the web interface shows, and the status of the index."""
        *_, info = use(server, lambda conn, _: read(conn, "$server-info"))
        return info.json(), ask(server, "GET", "orders")

    old, new, source, target = servers
    if way == "copy":
        run_0_15("copy", "--cut-over", source, target)
    else:
        backup = run_0_15("export", "$all", "--url", source)
        run_0_15("import", *["--restore"] * (way == "restore"), "--url", target, stdin=backup)
    live = {"name": "live", "production": True}
    assert check(new) == (live, 200)

    # The node has no page for the name, so this is the append that the web interface makes.
    staging = {"name": "staging", "production": False}
    use(new, lambda conn, _: conn.append("$server-info", NewEvent.json("$ServerInfo", staging)))
    assert ask(new, "DELETE", "orders") == 200
    assert (check(old), check(new)) == ((live, 200), (staging, 404))
    assert [event.number for event in use(new, lambda conn, _: read(conn, "orders-1"))] == [0, 1, 2]
