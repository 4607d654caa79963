"""The node's services where recordings cannot be replayed: see `UNMATCHED` in test_recordings.py."""

import trio

from tests.grpc.client import open_client, proposed
from tests.grpc.test_node import read
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.grpc.messages import monitoring, operations, projections, shared

EMPTY = shared.Empty()


async def test_a_scavenge_runs_once_and_can_be_stopped(autojump_clock):
    start = operations.StartScavengeReq(options={"thread_count": 1})
    async with open_node(port=None, version="23.10", insecure=True) as node, open_client(node) as client:
        # Fewer events are scavenged in one step.
        await client.append("people", *[proposed() for _ in range(1000)])
        (first,) = (await client.ask("Operations/StartScavenge", start)).answers
        (second,) = (await client.ask("Operations/StartScavenge", start)).answers
        assert second == {**first, "scavenge_result": "InProgress"}
        stop = operations.StopScavengeReq(options=first)
        assert (await client.ask("Operations/StopScavenge", stop)).answers == [{**first, "scavenge_result": "Stopped"}]
        assert (await client.ask("Operations/StopScavenge", stop)).code == "NOT_FOUND"


async def test_the_standard_projections_are_stopped_and_started(autojump_clock):
    async with (
        open_node(port=None, version="26.1", insecure=True, projections=True) as node,
        open_client(node) as client,
    ):

        async def statistics(**mode):
            call = await client.ask("Projections/Statistics", projections.StatisticsReq(options=mode))
            return {one["details"]["name"]: one["details"]["status"] for one in call.answers}

        await client.append("people-1", proposed())
        await trio.sleep(0.1)
        links = await client.ask("Streams/Read", read("$ce-people"))
        assert [one["event"]["event"]["data"] for one in links.answers] == ["0@people-1"]
        assert set((await statistics(continuous=EMPTY)).values()) == {"Running"}
        assert await statistics(transient=EMPTY) == {}
        await client.ask("Projections/Disable", projections.DisableReq(options={"name": "$by_category"}))
        assert await statistics(name="$by_category") == {"$by_category": "Stopped"}
        await client.ask("Projections/Enable", projections.EnableReq(options={"name": "$by_category"}))
        assert await statistics(name="$by_category") == {"$by_category": "Running"}
        state = await client.ask("Projections/State", projections.StateReq(options={"name": "$by_category"}))
        assert state.answers == [{"state": {}}]
        own = projections.CreateReq(options={"one_time": EMPTY, "query": "fromAll()"})
        assert (await client.ask("Projections/Create", own)).code == "UNIMPLEMENTED"


async def test_figures_are_those_of_the_web_interface():
    async with open_node(version="26.1", insecure=True) as node, open_client(node) as client:
        call = client.call("Monitoring/Stats")
        await call.send(monitoring.StatsReq(refresh_time_period_in_ms=5000), end=True)
        figures = (await call.next_answer())["stats"]
        assert figures["es-checksum"] == str(node.store.log.end)
        call.request.reset()


async def test_every_node_of_a_cluster_names_them_all(autojump_clock):
    async with open_cluster(port=None, version="26.1", insecure=True) as cluster:
        await trio.sleep(1)
        for node in cluster.nodes:
            async with open_client(node) as client:
                (answer,) = (await client.ask("Gossip/Read", EMPTY)).answers
            states = {one["http_end_point"]["port"]: one["state"] for one in answer["members"]}
            leads = cluster.master.http_port
            assert states == {port: "Leader" if port == leads else "Follower" for port in (2113, 2114, 2115)}
