"""`scavenge --stop`, and what a `scavenge` command does if its work is stopped."""

import pytest
import trio

from tests.cli.simulated import GRPC, TCP, simulate
from tests.support.other_servers import switched_on
from tests.support.scavenging import Scene, control, until_it_works
from trio_extreme import open_admin
from trio_extreme.embedded.grpc import operations
from trio_extreme.embedded.requests import scavenge_pass, scavenging

pytestmark = pytest.mark.slow
protocols = pytest.mark.parametrize("url", [TCP, GRPC], ids=["tcp", "grpc"])


@pytest.fixture(autouse=True)
def _endless(monkeypatch):
    monkeypatch.setattr(scavenge_pass.Scavenge, "step", lambda _: False)
    monkeypatch.setattr(scavenging, "_PAUSE", 3)


async def begin(scene):
    """Let all nodes but the second scavenge."""
    for node in scene.nodes[::2]:
        control(node).begin()
        await until_it_works(node)


def results(scene):
    return [control(node).result for node in scene.nodes]


@pytest.mark.parametrize(
    ("version", "url"),
    [
        ("5.0", TCP),
        ("20.10", GRPC),
        ("23.10", TCP),
        ("26.1", GRPC),
        ("26.1", GRPC.replace(":2113", ":2113,127.0.0.1:2114")),
    ],
)
@pytest.mark.parametrize("size", [1, 3])
def test_every_node_is_stopped(version, url, size):
    scene = Scene(version, size, before=begin)
    lines = simulate(scene, "scavenge --stop --url", url.replace("admin", "ops")).values("node", "id", "result")
    assert results(scene) == ["Stopped", "Unknown", "Stopped"][:size]
    by_port = {int(address.rpartition(":")[2]): (scavenge, result) for address, scavenge, result in lines}
    for node in scene.nodes:
        outcome = (control(node).id, "stopped") if control(node).id else (None, "unchanged")
        assert by_port[node.port if url == TCP else node.http_port] == outcome


def test_each_node_is_asked_at_its_own_web_interface_if_grpc_lacks_the_method(monkeypatch):
    monkeypatch.delitem(operations.HANDLERS, "Operations/StopScavenge")
    scene = Scene("26.1", before=begin)
    result = simulate(scene, "scavenge --stop --url", GRPC)
    assert (result.code, results(scene)) == (0, ["Stopped", "Unknown", "Stopped"])


@protocols
def test_a_slow_stop_is_awaited_on_all_nodes_at_once(url):
    scene = Scene("23.10", before=begin)
    with switched_on("23.10", stops_scavenges_after=40):
        result = simulate(scene, "scavenge --stop --url", url, seconds=45)
    assert (result.code, results(scene)) == (0, ["Stopped", "Unknown", "Stopped"])
    assert "waiting for an answer from" in result.err


@pytest.mark.parametrize(("version", "url"), [("5.0", TCP), ("23.10", TCP), ("23.10", GRPC), ("26.1", GRPC)])
@pytest.mark.parametrize("seconds", [0, 100])
def test_a_stop_whose_answer_is_lost_is_repeated(version, url, seconds):
    scene = Scene(version, 1, before=begin)
    with switched_on(version, loses_answer_to_stop=True, stops_scavenges_after=seconds):
        result = simulate(scene, "scavenge --stop --url", url, seconds=seconds + 40)
    assert result.values("id", "result") == [(control(scene.leader).id, "stopped")]
    assert results(scene) == ["Stopped"]


def test_a_stopped_scavenge_that_the_node_never_names_is_reported_as_the_current_one():
    with switched_on("23.10", loses_answer_to_stop=True, names_running_scavenge=False):
        result = simulate(Scene("23.10", 1, before=begin), "scavenge --stop --url", TCP, seconds=10)
    assert result.values("id", "result") == [("current", "stopped")]


@protocols
def test_a_scavenge_that_does_not_stop_fails_the_command_after_ten_minutes(url):
    with switched_on("23.10", stops_scavenges_after=10_000):
        result = simulate(Scene("23.10", 1, before=begin), "scavenge --stop --url", url, seconds=610)
    assert (result.code, result.out) == (1, "")


@protocols
def test_a_node_that_is_down_fails_the_command_after_the_others_are_stopped(url):
    async def before(scene):
        await begin(scene)
        scene.servers.kill(scene.nodes[1])

    scene = Scene("23.10", before=before)
    result = simulate(scene, "scavenge --stop --url", url)
    assert (len(result.json_lines(code=1)), results(scene)[::2]) == (2, ["Stopped", "Stopped"])


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(
    ("version", "url", "code", "text"),
    [
        ("4.1.1", TCP, 1, "since 5.0"),
        ("23.10", TCP.replace("admin", "jane"), 4, "may not"),
        ("23.10", GRPC.replace("admin", "jane"), 4, "may not"),
        ("23.10", f"{TCP}?read_only=true", 1, "read_only"),
    ],
)
def test_a_refusal_is_not_taken_for_an_idle_node(size, version, url, code, text):
    async def before(scene):
        async with open_admin(TCP, connect=scene.servers.connect) as admin:
            await admin.create_user("jane", "changeit")
        await begin(scene)

    scene = Scene(version, size, before=before)
    simulate(scene, "scavenge --stop --url", url).assert_fails(code, text)
    assert "Stopped" not in results(scene)


@protocols
@pytest.mark.parametrize("is_own", [True, False])
def test_no_scavenge_follows_a_stopped_one(url, is_own):
    async def during(scene):
        if not is_own:
            control(scene.nodes[0]).begin()
        await trio.sleep(5)
        control(scene.nodes[0]).stop()

    scene = Scene("23.10", during=during)
    simulate(scene, "scavenge --url", url, seconds=30).assert_fails(1, "was stopped")
    assert results(scene) == ["Stopped", "Unknown", "Unknown"]


def stop_with_late_report(seconds):
    async def during(scene):
        running = control(scene.leader)
        await trio.sleep(seconds)
        running.find_history = lambda: None
        running.stop()
        await trio.sleep(22)
        running.find_history = lambda: running.history

    return during


def test_a_node_that_remembers_the_stop_needs_no_report():
    scene = Scene("26.1", 1, before=begin, during=stop_with_late_report(5))
    simulate(scene, "scavenge --url", GRPC, seconds=30).assert_fails(1, "was stopped")
    assert results(scene) == ["Stopped"]


def test_a_scavenge_that_was_started_before_the_report_came_is_stopped_too():
    scene = Scene("5.0", 1, during=stop_with_late_report(40))
    simulate(scene, "scavenge --url", TCP, seconds=120).assert_fails(1, "has started another", "was stopped")
    assert results(scene) == ["Stopped"]
