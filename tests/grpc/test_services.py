"""The node's services where recordings cannot be replayed: see `UNMATCHED` in test_recordings.py."""

import pytest
import trio

from tests.grpc.client import open_client, proposed, read_options
from trio_extreme.embedded import open_cluster, open_node


@pytest.mark.parametrize("version", ["23.10"])
async def test_a_scavenge_runs_once_and_can_be_stopped(client):
    # Fewer events are scavenged in one step.
    await client.append("people", *[proposed() for _ in range(1000)])
    (first,) = (await client.ask("Operations/StartScavenge", thread_count=1)).answers
    (second,) = (await client.ask("Operations/StartScavenge", thread_count=1)).answers
    assert second == {**first, "scavenge_result": "InProgress"}
    assert (await client.ask("Operations/StopScavenge", **first)).answers == [{**first, "scavenge_result": "Stopped"}]
    assert (await client.ask("Operations/StopScavenge", **first)).code == "NOT_FOUND"


async def test_the_standard_projections_are_stopped_and_started(autojump_clock):
    async with (
        open_node(port=None, version="26.1", insecure=True, projections=True) as node,
        open_client(node) as client,
    ):

        async def statistics(**mode):
            call = await client.ask("Projections/Statistics", **mode)
            return {one["details"]["name"]: one["details"]["status"] for one in call.answers}

        await client.append("people-1", proposed())
        await trio.sleep(0.1)
        links = await client.ask("Streams/Read", **read_options("$ce-people"))
        assert [one["event"]["event"]["data"] for one in links.answers] == ["0@people-1"]
        assert set((await statistics(continuous={})).values()) == {"Running"}
        assert await statistics(transient={}) == {}
        await client.ask("Projections/Disable", name="$by_category")
        assert await statistics(name="$by_category") == {"$by_category": "Stopped"}
        await client.ask("Projections/Enable", name="$by_category")
        assert await statistics(name="$by_category") == {"$by_category": "Running"}
        state = await client.ask("Projections/State", name="$by_category")
        assert state.answers == [{"state": {}}]


async def test_statistics_are_those_of_the_web_interface(node, client):
    call = client.call("Monitoring/Stats")
    await call.send({"refresh_time_period_in_ms": 5000}, end=True)
    assert (await call.next_answer())["stats"]["es-checksum"] == str(node.store.log.end)


async def test_the_gossip_of_each_node_lists_the_whole_cluster(autojump_clock):
    async with open_cluster(port=None, version="26.1", insecure=True) as cluster:
        await trio.sleep(1)
        for node in cluster.nodes:
            async with open_client(node) as client:
                (answer,) = (await client.ask("Gossip/Read")).answers
            states = {one["http_end_point"]["port"]: one["state"] for one in answer["members"]}
            leader = cluster.master.http_port
            assert states == {port: "Leader" if port == leader else "Follower" for port in (2113, 2114, 2115)}


async def test_a_follower_sends_a_change_of_a_user_to_the_leader(autojump_clock):
    async with open_cluster(port=None, version="26.1", insecure=True) as cluster:
        follower = cluster.replicas[0]
        end = follower.store.log.end
        async with open_client(follower) as client:
            for method, options in (("Create", {"login_name": "jane"}), ("Disable", {"login_name": "ops"})):
                call = await client.ask(f"Users/{method}", **options)
                assert call.status["leader-endpoint-port"] == str(cluster.master.http_port)
        assert follower.store.log.end == end
