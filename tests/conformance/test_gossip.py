"""Gossip before, during and after a failover, compared with that of a real cluster."""

import json

import pytest
import trio

from tests.conformance.recorded import FOLDER
from tests.embedded.cluster.clustering import master_of, settle, small_cluster
from tests.embedded.web.visiting import document, get
from trio_extreme.embedded import open_cluster


def recorded(moment, version="4.1.1"):
    if version != "4.1.1":
        moment = moment.replace("master", "leader")
    return json.loads((FOLDER / "gossip" / f"{version}-{moment}.json").read_text("utf-8"))


def summary(document):
    """Reduce gossip to each member's state, liveness, field names, and whether its epoch is the latest."""
    latest = max(member["epochNumber"] for member in document["members"])
    return sorted(
        (member["state"], member["isAlive"], member["epochNumber"] == latest, *member) for member in document["members"]
    )


async def gossip(node):
    return document(await get(node, "/gossip?format=json"))


@pytest.mark.parametrize("version", ["4.1.1", "20.10", "22.10", "23.10"])
async def test_gossip_during_a_failover_matches_the_recordings(version, autojump_clock):
    """The recording "electing" is left out, because gossip between embedded nodes spreads at once."""
    async with small_cluster(version=version) as cluster:
        old, viewer = master_of(cluster), cluster.replicas[0]
        assert summary(await gossip(viewer)) == summary(recorded("three-alive", version))
        cluster.kill()
        assert summary(await gossip(viewer)) == summary(recorded("master-just-killed", version))
        await cluster.wait_for_master()
        await settle()
        assert summary(await gossip(viewer)) == summary(recorded("new-master", version))
        cluster.start(old)
        await settle()
        for node in cluster.nodes:
            assert summary(await gossip(node)) == summary(recorded("old-master-back", version))


async def test_members_share_positions_and_epoch_but_not_their_ids(autojump_clock):
    async with small_cluster() as cluster:
        for one in (recorded("three-alive"), await gossip(cluster.nodes[0])):
            members = one["members"]
            assert len({member["instanceId"] for member in members}) == 3
            for shared in ("epochId", "epochPosition", "writerCheckpoint", "chaserCheckpoint", "lastCommitPosition"):
                assert len({member[shared] for member in members}) == 1
            assert all(member["externalTcpIp"] == one["serverIp"] for member in members)


def states_in(document):
    return sorted((member["state"], member["isAlive"]) for member in document["members"])


@pytest.mark.parametrize("version", ["23.10", "26.1"])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_gossip_during_a_partition_matches_the_recordings(version, role, autojump_clock):
    async with open_cluster(port=None, version=version) as cluster:
        node = cluster.master if role == "leader" else cluster.replicas[0]
        cluster.isolate(node)
        await trio.sleep(15)
        for viewer, view in (node, "itself"), (cluster.master, "by-the-others"):
            assert states_in(await gossip(viewer)) == states_in(recorded(f"isolated-{role}-{view}", version))
        await trio.sleep(1800)
        later = recorded("isolated-follower-for-long" if role == "follower" else "isolated-leader-itself", "26.1")
        assert states_in(await gossip(node)) == states_in(later)


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_a_follower_that_is_cut_off_with_its_leader_matches_the_recordings(version, autojump_clock):
    async with open_cluster(5, port=None, version=version) as cluster:
        follower = cluster.replicas[0]
        cluster.isolate(cluster.master, follower)
        await trio.sleep(20)
        assert states_in(await gossip(follower)) == states_in(recorded("isolated-pair-itself", version))
