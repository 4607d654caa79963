"""Exit code 0 of `trio-extreme scavenge` means that deleted events are gone from every node. Every wait ends."""

import pytest
import trio

from tests.support.scavenging import Scene, control, until_it_works
from trio_extreme import ANY
from trio_extreme.embedded.requests import scavenge_pass, scavenging

users = pytest.mark.parametrize("user", ["admin", "ops"])


async def scavenge_alone(node):
    control(node).begin()
    while control(node).is_running:  # noqa: ASYNC110 - the node announces nothing
        await trio.sleep(0.1)
    await trio.sleep(1)


@pytest.fixture
def slowly(monkeypatch):
    """Let a scavenge take some seconds."""
    monkeypatch.setattr(scavenge_pass, "_PAGE", 3)
    monkeypatch.setattr(scavenging, "_PAUSE", 1.5)


@users
@pytest.mark.parametrize(("version", "grpc"), [("23.10", False), ("26.1", True)])
def test_followers_do_not_stop_at_the_point_of_an_earlier_scavenge(version, grpc, user):
    scene = Scene(version, before=lambda scene: scavenge_alone(scene.leader))
    result = scene.scavenge(user, grpc=grpc)
    assert (len(result.json_lines()), scene.secrets) == (3, [0, 0, 0])
    assert "the last event of each stream" in result.err
    assert "explicit transactions" in result.err
    assert "before 22.10" not in result.err


@pytest.mark.slow
@pytest.mark.parametrize("user", ["admin", pytest.param("ops", marks=pytest.mark.long)])
def test_a_node_that_was_interrupted_and_is_behind_needs_three_runs(slowly, user):
    async def before(scene):
        control(scene.nodes[0]).begin()
        await until_it_works(scene.nodes[0])
        control(scene.nodes[0]).stop()
        for _ in range(2):
            await scavenge_alone(scene.leader)

    scene = Scene("26.1", 2, before=before)
    result = scene.scavenge(user)
    assert (result.code, scene.secrets) == (0, [0, 0])


@pytest.mark.slow
def test_the_point_of_another_node_does_not_count(slowly):
    async def during(scene):
        await until_it_works(scene.nodes[0])
        await scavenge_alone(scene.leader)

    scene = Scene("26.1", 2, before=lambda scene: scavenge_alone(scene.leader), during=during)
    assert (scene.scavenge().code, scene.secrets) == (0, [0, 0])


@pytest.mark.parametrize("version", ["5.0", "23.10"])
def test_a_follower_that_lags_gets_the_delete_first(version):
    async def before(scene):
        await trio.sleep(1)
        scene.servers.lag(scene.nodes[0], 5)

    scene = Scene(version, before=before)
    result = scene.scavenge()
    assert (result.code, scene.secrets) == (0, [0, 0, 0])
    assert "to catch up with its leader" in result.err


@users
@pytest.mark.parametrize("version", ["4.1.1", "5.0"])
def test_servers_without_points_are_scavenged_once_and_have_more_exceptions(version, user):
    scene = Scene(version)
    result = scene.scavenge(user)
    assert (result.code, scene.secrets, len(scene.leader.store.records("$scavenges"))) == (0, [0, 0, 0], 3 * 2)
    assert "the newest part of the log" in result.err
    assert ("had not yet reached a follower" in result.err) == (user == "ops")


async def drop_the_first_report(scene):
    follower = scene.nodes[0]
    await until_it_works(follower)
    scene.servers.isolate(follower)
    while control(follower).is_running:  # noqa: ASYNC110 - as above
        await trio.sleep(0.1)
    await trio.sleep(26)
    scene.servers.rejoin(follower)


@pytest.mark.slow
@pytest.mark.parametrize("user", ["admin", pytest.param("ops", marks=pytest.mark.long)])
def test_a_node_that_remembers_its_result_needs_no_report(slowly, user):
    scene = Scene("26.1", during=drop_the_first_report)
    result = scene.scavenge(user)
    assert (result.code, scene.secrets) == (0, [0, 0, 0])
    assert "waiting for the report of scavenge" in result.err


@pytest.mark.slow
@pytest.mark.parametrize("version", ["5.0", "23.10"])
def test_a_dropped_report_is_an_unknown_outcome(slowly, version):
    scene = Scene(version, during=drop_the_first_report)
    result = scene.scavenge()
    assert (result.code, len(result.lines)) == (1, 2)
    assert "is unknown: it seems to have ended" in result.err
    # Only a request for another scavenge shows whether one runs on 5.0.
    assert ("has started another scavenge" in result.err) == (version == "5.0")


@pytest.mark.slow
def test_a_success_does_not_count_on_a_node_that_is_cut_off():
    async def before(scene):
        await scavenge_alone(scene.leader)
        scene.servers.lag(scene.nodes[0], 1000)

    scene = Scene("26.1", before=before)
    result = scene.scavenge("ops")
    assert (result.code, scene.secrets) == (1, [2, 0, 0])
    assert "is unknown" in result.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "text"), [("kill", "is unknown: could not connect"), ("not_ready", "has not answered a read")]
)
def test_the_wait_for_a_node_that_does_not_come_back_ends(slowly, monkeypatch, fault, text):
    async def during(scene):
        await until_it_works(scene.leader)
        getattr(scene.leader.faults, fault)()

    monkeypatch.setattr("trio_extreme.cli.scavenge.NODE_TIMEOUT", 30)
    Scene("23.10", 1, during=during).scavenge(options="max_attempts=3").assert_fails(1, text)


@pytest.mark.parametrize("size", [1, 3])
def test_the_error_after_an_empty_append_to_a_deleted_stream_is_explained(size):
    async def before(scene):
        await trio.lowlevel.checkpoint()
        scene.leader.store.delete("gone", ANY, hard=True)
        scene.leader.store.append("gone", ANY, [])

    result = Scene("26.1", size, before=before).scavenge()
    result.assert_fails(
        1, "should be non negative", "append without events to a hard-deleted", "UnsafeIgnoreHardDelete"
    )
    assert "the same command again" not in result.err
