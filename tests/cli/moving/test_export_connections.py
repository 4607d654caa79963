"""An export from a follower asks the leader about all its streams over one connection."""

import pytest
import trio

from tests.cli.shell import InThread
from trio_extreme import NewAppend, NewEvent, open_connection
from trio_extreme.embedded import open_cluster
from trio_extreme.engine.engine import Engine

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("start_server")]

STREAMS = [f"orders-{number}" for number in range(100)]


@pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"])
async def test_a_hundred_streams_of_a_lagging_follower_need_two_connections(grpc, monkeypatch):
    def run(engine, original=Engine.run, **options):
        engines.append(engine)
        return original(engine, **options)

    engines = []
    async with open_cluster(3, version="23.10") as cluster:
        node = cluster.replicas[0]
        async with open_connection(cluster.master.settings) as conn:
            await conn.append_many([NewAppend(stream, NewEvent("Placed")) for stream in STREAMS[:-1]])
            cluster.lag(node, 2)
            await conn.append(STREAMS[-1], NewEvent("Placed"))
        monkeypatch.setattr(Engine, "run", run)
        url = f"esdb://admin:changeit@{node.host}:{node.http_port}?tls=false"
        if not grpc:
            url = f"eventstore://admin:changeit@{node.host}:{node.port}"
        with InThread("export", *STREAMS, "--url", url) as command:
            result = await trio.to_thread.run_sync(command.finish)
    assert (result.code, result.out.count('"Placed"')) == (0, len(STREAMS))
    assert len(engines) == 2
