"""Every command says within three seconds what it waits for, and nothing if it does not wait."""

import json
from contextlib import asynccontextmanager
from functools import partial
from uuid import UUID

import click
import pytest
import trio

from tests.cli.shell import numbered
from tests.cli.simulated import GRPC, TCP, simulate
from trio_extreme import NO_STREAM, CatchUpSubscription, NewAppend, open_connection
from trio_extreme.cli.root import commands
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.waits import collect_waits

WITHOUT_SERVER = {"completion", "listeners", "serve", "verify", "versions"}
ARGUMENTS = {
    **dict.fromkeys(("browse", "demo", "doctor", "gossip", "import", "ping", "report", "scavenge"), ""),
    **dict.fromkeys(("group list", "projection list", "user list", "user password"), ""),
    **dict.fromkeys(("export", "meta get", "parked", "read", "watch"), "s"),
    **{f"group {name}": "s g" for name in ("create", "ensure", "update", "parked", "replay-parked", "info")},
    **{f"projection {name}": "p" for name in ("state", "result", "enable", "disable", "abort")},
    **{f"projection {name}": "p -" for name in ("create", "update", "ensure")},
    **{f"user {name}": "jane" for name in ("info", "create", "enable", "disable", "reset-password")},
    **dict.fromkeys(("delete", "projection delete", "projection reset", "user delete"), "s --yes"),
    "append": "s T {{}}",
    "copy": "{url} {url}",
    "group delete": "s g --yes",
    "group truncate-parked": "s g --yes",
    "group restart-all": "--yes",
    "projection restart-all": "",
    "meta set": "s --max-count 1",
    "translate": "{url} {url} 1@s",
    "user update": "jane --name Jane",
}
"""The arguments of every command that needs a server."""
LINES = [
    json.dumps({"stream": "t", "id": str(UUID(int=number + 1)), "type": "T", "data": {}}) for number in range(3000)
]
protocols = pytest.mark.parametrize("url", [TCP, GRPC], ids=["tcp", "grpc"])


@pytest.fixture(autouse=True)
def _options(monkeypatch, url):
    async def no_commits(*_):
        await trio.lowlevel.checkpoint()

    monkeypatch.setenv("TRIO_EXTREME_URL", url)
    monkeypatch.setenv("TRIO_EXTREME_NEW_PASSWORD", "secret")
    monkeypatch.setattr("trio_extreme.cli.demo._read_commits", no_commits)


@pytest.fixture
def url():
    return TCP


@asynccontextmanager
async def node_that(*faults, events=3, version="23.10"):
    """A node with a stream `s`. Each fault is a number of seconds to wait, or the name of a method of its faults."""

    async def play():
        for fault in faults:
            await trio.sleep(0 if isinstance(fault, str) else fault)
            if isinstance(fault, str):
                getattr(node.faults, fault)(*([0.2] if fault == "delay" else []))

    async with open_node(port=None, version=version) as node, open_plain_nursery() as nursery:
        async with open_connection(node.settings, connect=node.connect) as conn:
            await conn.append("s", numbered(events))
        nursery.start_soon(play)
        await trio.sleep(0.001)
        yield node.connect
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def firewall():
    async def connect(*_):
        await trio.sleep_forever()

    yield connect


@asynccontextmanager
async def election():
    async with open_cluster(port=None, version="23.10", failover_time=100) as cluster:
        cluster.kill(cluster.nodes[1] if cluster.master is not cluster.nodes[1] else cluster.nodes[2])
        cluster.kill(cluster.master)
        (left,) = [node for node in cluster.nodes if not node.faults.is_away]
        yield lambda host, port: left.connect(host, left.http_port if port > 2000 else left.port)


SCENES = {
    "away": firewall,
    "silent": partial(node_that, "pause"),
    "starting": partial(node_that, "not_ready"),
    "lost": partial(node_that, "not_ready", 0.5, "kill"),
    "electing": election,
}


def waits(result):
    return [line.removeprefix("waiting for ") for line in result.err.splitlines() if line.startswith("waiting for ")]


def names_in(group):
    for name, command in group.commands.items():
        yield from (f"{name} {inner}" for inner in names_in(command)) if isinstance(command, click.Group) else [name]


def test_the_list_has_every_command():
    assert set(names_in(commands)) == ARGUMENTS.keys() | WITHOUT_SERVER


@protocols
@pytest.mark.parametrize("name", ARGUMENTS)
@pytest.mark.parametrize(
    "scene", [pytest.param(name, marks=pytest.mark.slow if name == "silent" else pytest.mark.long) for name in SCENES]
)
def test_within_three_seconds_a_command_ends_or_says_what_it_waits_for(name, scene, url):
    # Half a second is left for Python to start.
    result = simulate(SCENES[scene], f"{name} {ARGUMENTS[name].format(url=url)}", seconds=2.5, stdin=LINES[0])
    # A node that answers at all may have all that a command needs, or refuse it at once.
    may_end = name == "gossip" or scene not in ("away", "silent")
    is_idle = "is shown at" in result.err or "caught up" in result.err
    assert waits(result) or (may_end and (result.code not in (None, 2) or is_idle)), result


@protocols
@pytest.mark.parametrize(
    ("line", "scene", "text"),
    [
        ("append s T {}", "away", "a connection to 127.0.0.1:"),
        ("append s T {}", "starting", "not ready"),
        ("append s T {}", "lost", "nothing accepts connections there"),
        ("copy {url} {url}", "electing", "not the master"),
        ("user list", "silent", "an answer from 127.0.0.1:2113: listing users"),
    ],
)
def test_it_names_the_cause(line, scene, text, url):
    (said,) = waits(simulate(SCENES[scene], line.replace("{url}", url), seconds=2.5))
    assert text in said


@protocols
def test_a_server_that_falls_silent_in_the_middle_is_reported():
    result = simulate(partial(node_that, 1.5, "pause"), "ping --count 9", seconds=4.5)
    assert (len(result.lines), [text.partition(":")[0] for text in waits(result)]) == (2, ["an answer from 127.0.0.1"])


@pytest.mark.slow
@protocols
@pytest.mark.parametrize("line", ["append s", "import", "read s", "export s"])
def test_a_server_that_falls_silent_during_a_transfer_is_reported(line):
    result = simulate(partial(node_that, "delay", 0.7, "pause", events=3000), line, seconds=3.5, stdin="\n".join(LINES))
    assert [text.rpartition(":")[0] for text in waits(result)] == ["an answer from 127.0.0.1"], result.err


@pytest.mark.parametrize("url", [GRPC])
def test_a_search_that_stops_before_the_end_is_reported(monkeypatch):
    async def hear_nothing(_):
        await trio.sleep_forever()

    monkeypatch.setattr(CatchUpSubscription, "_listen", hear_nothing)
    result = simulate(node_that, "watch $all --from start --filter-streams s", seconds=2.5)
    assert waits(result) == ["the next stored events"]


async def test_appends_that_travel_in_batches_are_described(autojump_clock):
    with collect_waits() as sources:
        async with (
            open_node(port=None, version="26.1") as node,
            open_connection(node.settings, connect=node.connect) as conn,
            open_plain_nursery() as nursery,
        ):
            node.faults.delay(1)
            nursery.start_soon(conn.append_many, [NewAppend(f"s{n}", numbered(1), NO_STREAM) for n in range(5)])
            seen = []
            while nursery.child_tasks:
                seen.append(any(describe() for describe in sources))
                await trio.sleep(0.3)
    assert len(seen) > 3
    assert all(seen[1:])


@pytest.mark.slow
def test_reminders_come_at_a_falling_rate():
    result = simulate(partial(node_that, "not_ready"), "read s --url", f"{TCP}?operation_timeout=999", seconds=200)
    # After 2, 62 and 182 seconds.
    assert len(waits(result)) == 3


@protocols
@pytest.mark.parametrize("line", ["watch s --from start", "watch s", "watch new", "ping --count 5 --interval 5"])
@pytest.mark.parametrize("version", [pytest.param("22.10", marks=pytest.mark.slow), "23.10"])
def test_an_idle_command_is_silent(line, version):
    result = simulate(partial(node_that, version=version), line, seconds=6)
    assert (result.code, waits(result)) == (None, [])


@pytest.mark.slow
@protocols
def test_a_slow_reader_of_the_output_is_no_wait_for_the_server(monkeypatch):
    async def write_slowly(_):
        await trio.sleep(5)

    monkeypatch.setattr("trio_extreme.cli.shared.event_output.write", write_slowly)
    result = simulate(partial(node_that, events=3000), "read s")
    assert (result.code, result.err) == (0, "")
