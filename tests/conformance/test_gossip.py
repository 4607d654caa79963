"""Gossip before, during and after a failover, compared with that of a real cluster."""

from __future__ import annotations

import json

import pytest

from tests.conformance.recorded import FOLDER
from tests.embedded.cluster.clustering import master_of, settle, small_cluster
from tests.embedded.web.visiting import document, get


def recorded(moment, version="4.1.1"):
    if version != "4.1.1":
        moment = moment.replace("master", "leader")
    return json.loads((FOLDER / "gossip" / f"{version}-{moment}.json").read_text())


def told(document):
    """Reduce gossip to each member's state, liveness, field names, and whether its epoch is the latest."""
    latest = max(member["epochNumber"] for member in document["members"])
    return sorted(
        (member["state"], member["isAlive"], member["epochNumber"] == latest, *member) for member in document["members"]
    )


async def gossip(node):
    return document(await get(node, "/gossip?format=json"))


@pytest.mark.parametrize("version", ["4.1.1", "20.10", "22.10", "23.10"])
async def test_gossip_during_a_failover(version, autojump_clock):
    """The recording "electing" is left out, because gossip between embedded nodes spreads at once."""
    async with small_cluster(version=version) as cluster:
        old, viewer = master_of(cluster), cluster.replicas[0]
        assert told(await gossip(viewer)) == told(recorded("three-alive", version))
        cluster.kill()
        assert told(await gossip(viewer)) == told(recorded("master-just-killed", version))
        await cluster.wait_for_master()
        await settle()
        assert told(await gossip(viewer)) == told(recorded("new-master", version))
        cluster.start(old)
        await settle()
        for node in cluster.nodes:
            assert told(await gossip(node)) == told(recorded("old-master-back", version))


async def test_the_members_say_the_same_of_themselves(autojump_clock):
    """All members share the log positions and the epoch, and each has its own id."""
    async with small_cluster() as cluster:
        for one in (recorded("three-alive"), await gossip(cluster.nodes[0])):
            members = one["members"]
            assert len({member["instanceId"] for member in members}) == 3
            for shared in ("epochId", "epochPosition", "writerCheckpoint", "chaserCheckpoint", "lastCommitPosition"):
                assert len({member[shared] for member in members}) == 1
            assert all(member["externalTcpIp"] == one["serverIp"] for member in members)
