"""`trio-extreme scavenge`, and its waiting for one node."""

import json
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import pytest
import trio

from tests.cli.shell import run
from trio_extreme import AccessDenied, Credentials, NewEvent, open_connection
from trio_extreme.cli.moving.scavenge_status import Pages
from trio_extreme.cli.moving.scavenging import scavenge_node
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.embedded import User, open_cluster, open_node
from trio_extreme.embedded.requests import scavenge_pass, scavenging
from trio_extreme.model.urls import StatedSeconds
from trio_extreme.net.nursery import open_plain_nursery

pytestmark = pytest.mark.slow

SERVERS = [
    *((version, False) for version in ("3.9.4", "4.1.1", "5.0", "20.10", "22.10", "23.10")),
    *((version, True) for version in ("20.10", "23.10", "26.1")),
]
SOME = [("4.1.1", False), ("5.0", False), ("23.10", False), ("26.1", True)]
some_servers = pytest.mark.parametrize(("version", "grpc"), SOME)


async def hide_events(conn, stream="s"):
    await conn.append(stream, [NewEvent("old") for _ in range(20)])
    await conn.update_metadata(stream, max_count=1)


def left(node, stream="s"):
    return len(node.store.records(stream))


def results(node):
    ids = dict.fromkeys(link.event.data.decode().partition("@")[2] for link in node.store.records("$scavenges"))
    return [json.loads(node.store.records(stream)[-1].event.data).get("result") for stream in ids]


@pytest.fixture
def slowly(monkeypatch):
    """Let a scavenge take minutes, which is longer than any timeout."""
    monkeypatch.setattr(scavenge_pass, "_PAGE", 1)
    monkeypatch.setattr(scavenging, "_PAUSE", 3)


@asynccontextmanager
async def filled(version, grpc, **login):
    async with open_node(port=None, version=version, users={"jane": User("changeit")}) as node:
        port = node.http_port if grpc else node.port
        settings = node.settings.replace(grpc=grpc, port=port, operation_timeout=StatedSeconds(1e9))
        async with open_connection(settings, connect=node.connect) as conn:
            await hide_events(conn)
        async with open_connection(settings.replace(**login), connect=node.connect) as conn:
            yield node, conn


@pytest.mark.parametrize(("version", "grpc"), SERVERS)
@pytest.mark.parametrize("user", ["admin", "ops"])
async def test_it_returns_when_the_events_are_gone(autojump_clock, slowly, version, grpc, user):
    async with filled(version, grpc, username=user) as (node, conn):
        done = await scavenge_node(conn, "n", print, Pages(node.settings.replace(username=user), node.connect))
        has_points = node.store.version.has_scavenge_points
        # Operators cannot see that the first one has appended a scavenge point.
        runs = 3 if has_points and user == "ops" else 1
        assert (left(node), results(node), done.has_points) == (1, ["Success"] * runs, has_points)
        assert done.space_saved > 0


@some_servers
async def test_a_running_scavenge_does_not_count(autojump_clock, slowly, version, grpc):
    said = []
    async with filled(version, grpc) as (node, conn):
        node._service.scavenging.begin()
        await hide_events(conn, "later")
        await scavenge_node(conn, "n", said.append)
        assert (left(node, "later"), results(node)) == (1, ["Success", "Success"])
    assert sum("another scavenge is running" in line for line in said) == 1


@some_servers
@pytest.mark.parametrize("after", [1, 20])
async def test_a_lost_connection_starts_no_second_scavenge(autojump_clock, slowly, version, grpc, after):
    async with filled(version, grpc) as (node, conn), open_plain_nursery() as nursery:
        nursery.start_soon(scavenge_node, conn, "n", print)
        await trio.sleep(after)
        node.faults.kill_connections()
    assert (left(node), results(node)) == (1, ["Success"])


@pytest.mark.parametrize(
    ("version", "grpc", "how"),
    # Servers up to 4.1 cannot stop one.
    [(*server, how) for server in SOME for how in ("restart", "kill", "stop") if (server[0], how) != ("4.1.1", "stop")],
)
async def test_a_scavenge_that_ends_early_is_an_error(autojump_clock, slowly, version, grpc, how):
    text = "was stopped" if how == "stop" else "has failed: the node was restarted"

    async def end_it():
        await trio.sleep(20)
        ways = {"restart": node.faults.restart, "kill": partial(node.faults.kill, 60)}
        ways.get(how, node._service.scavenging.stop)()

    async with filled(version, grpc) as (node, conn), open_plain_nursery() as nursery:
        nursery.start_soon(end_it)
        with pytest.raises(CommandFailed, match=f"scavenge [-0-9a-f]+ on n {text}"):
            await scavenge_node(conn, "n", print)
        assert left(node) == 20


@pytest.mark.parametrize(("version", "grpc"), SERVERS)
async def test_other_users_are_denied_also_by_servers_that_keep_silent(autojump_clock, version, grpc):
    async with filled(version, grpc, username="jane") as (node, conn):
        with pytest.raises(AccessDenied):
            await scavenge_node(conn, "n", print)
        assert left(node) == 20


async def test_a_server_that_ignores_the_request_is_given_up(autojump_clock, monkeypatch):
    monkeypatch.setattr(scavenging.Scavenging, "scavenge", lambda *_: None)
    async with filled("23.10", grpc=False) as (_, conn):
        with pytest.raises(CommandFailed, match="does not answer the request to scavenge"):
            await scavenge_node(conn, "n", print)


async def test_the_node_reports_like_servers(autojump_clock):
    async with filled("26.1", grpc=True) as (node, conn):
        scavenge_id = (await conn.scavenge()).scavenge_id
        await trio.sleep(1)
        reports = conn.read_stream("$scavenges", resolve_links=True, credentials=Credentials("ops", "changeit"))
        first, last = [event async for event in reports]
        both = {"scavengeId": scavenge_id, "nodeEndpoint": f"{node.host}:{node.http_port}"}
        assert (first.stream, first.type, first.json()) == (f"$scavenges-{scavenge_id}", "$scavengeStarted", both)
        assert (last.stream, last.type) == (first.stream, "$scavengeCompleted")
        assert last.json().items() >= (both | {"result": "Success", "error": None}).items()
        assert last.json().keys() >= {"timeTaken", "spaceSaved", "maxChunkScavenged"}


async def test_a_node_reports_the_scavenge_that_was_running_when_its_file_was_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(scavenge_pass.Scavenge, "step", lambda _: False)
    async with open_node(path=tmp_path / "db", version="5.0") as node, open_connection(node.settings) as conn:
        stream = f"$scavenges-{(await conn.scavenge()).scavenge_id}"
    async with open_node(path=tmp_path / "db", version="5.0") as node, open_connection(node.settings) as conn:
        with trio.fail_after(10):
            async with conn.subscribe(stream, after=0) as events:
                assert (await anext(events)).json()["result"] == "Failed"


@pytest.mark.parametrize(("server_options", "grpc"), [({}, False), ({"version": "26.1"}, True)])
@pytest.mark.slow
def test_the_command_prints_the_node(server, grpc):
    server.call(hide_events)
    url = f"esdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false" if grpc else server.admin_url
    line = run("scavenge --url", url).json()
    assert line["node"] == f"127.0.0.1:{server.http_port if grpc else server.port}"
    assert (line["id"] is not None, line["space_saved"] > 0, left(server._node)) == (grpc, True, 1)


@pytest.mark.slow
def test_the_command_needs_the_right(cli, server):
    cli("scavenge").assert_fails(4, "members of $admins and $ops may")
    cli("scavenge --url", f"{server.admin_url}&read_only=true").assert_fails(1, "read_only")


def cluster_url(cluster, kind):
    follower = cluster.replicas[0]
    seeds = ",".join(f"127.0.0.1:{node.http_port}" for node in cluster.nodes)
    return {
        "tcp": f"eventstore+seeds://admin:changeit@{seeds}",
        "one tcp": f"eventstore://admin:changeit@127.0.0.1:{follower.port}?http_port={follower.http_port}",
        "grpc": f"esdb://admin:changeit@{seeds}?tls=false",
        "one grpc": f"esdb://admin:changeit@127.0.0.1:{follower.http_port}?tls=false",
    }[kind]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "kind"), [("4.1.1", "tcp"), ("5.0", "one tcp"), ("26.1", "grpc"), ("23.10", "one grpc")]
)
@pytest.mark.parametrize("is_one_down", [False, True])
async def test_each_node_of_a_cluster_is_scavenged(version, kind, is_one_down, monkeypatch):
    monkeypatch.setattr("trio_extreme.cli.shared.running.SIGNALS", ())
    monkeypatch.setattr("trio.open_signal_receiver", no_signals)
    async with open_cluster(3, version=version) as cluster:
        url, nodes = cluster_url(cluster, kind), [*cluster.replicas, cluster.master]
        async with open_connection(url) as conn:
            await hide_events(conn)
        down = cluster.kill(nodes.pop(1)) if is_one_down else None
        result = await trio.to_thread.run_sync(run, "scavenge --url", url)
        ports = [int(line["node"].rpartition(":")[2]) for line in result.json_lines(code=int(is_one_down))]
        assert ports == [node.http_port if "grpc" in kind else node.port for node in nodes]
        assert [left(node) for node in nodes] == [1] * len(nodes)
        # Each node after the first works up to the point before its own.
        runs = 2 * len(nodes) - 1 if nodes[0].store.version.has_scavenge_points else len(nodes)
        assert results(cluster.master) == ["Success"] * runs
        if down:
            assert "is not scavenged: it is down" in result.err
            assert "has not finished on 1 of 3 nodes" in result.err


def no_signals():
    """Stand in for the receiver of signals, which only the main thread has."""
    return nullcontext(trio.open_memory_channel(0)[1])
