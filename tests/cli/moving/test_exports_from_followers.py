"""An export from a follower has every acknowledged event, or fails."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.cli.shell import InThread
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import User, open_cluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("start_server"),
    pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"]),
    pytest.mark.parametrize(("login", "subject"), [("backup", "$all"), ("shop", "orders")]),
]

USERS = {"backup": User("secret", ("$admins",)), "shop": User("secret")}
BEHIND = "a node that may be behind"


class Scene:
    """A cluster whose follower has one event, and the export of one user."""

    def __init__(self, cluster, grpc, login, subject):
        self.cluster = cluster
        self.leader = cluster.master
        self.follower = cluster.replicas[0]
        self._grpc = grpc
        self._login = login
        self._subject = subject

    async def append(self, count):
        async with open_connection(self.leader.settings) as conn:
            await conn.append("orders", [NewEvent("Placed") for _ in range(count)])

    async def export(self, node, *options, seconds=30):
        """Return the exit code, the number of events, and the messages."""
        if self._grpc:
            url = f"esdb://{self._login}:secret@{node.host}:{node.http_port}?tls=false&defaultDeadline={seconds}000"
        else:
            url = f"eventstore://{self._login}:secret@{node.host}:{node.port}?operation_timeout={seconds}"
        with InThread("export", self._subject, "--url", url, *options) as command:
            result = await trio.to_thread.run_sync(command.finish)
        return result.code, result.out.count('"Placed"'), result.err


@asynccontextmanager
async def open_scene(grpc, login, subject):
    # For this long, a follower that is cut off keeps naming its leader.
    async with open_cluster(3, version="23.10", users=USERS, failover_time=600) as cluster:
        scene = Scene(cluster, grpc, login, subject)
        await scene.append(1)
        async with open_connection(scene.follower.settings) as conn, conn.subscribe("orders") as events:
            await anext(events)
        yield scene


async def test_it_waits_for_a_follower_that_lags(grpc, login, subject):
    async with open_scene(grpc, login, subject) as scene:
        scene.cluster.lag(scene.follower, 1)
        await scene.append(9)
        code, events, said = await scene.export(scene.follower)
    assert (code, events, BEHIND in said) == (0, 10, False)


async def test_it_fails_at_a_follower_that_stays_behind_and_its_remedy_works(grpc, login, subject):
    async with open_scene(grpc, login, subject) as scene:
        scene.cluster.isolate(scene.follower)
        await scene.append(9)
        code, events, said = await scene.export(scene.follower, seconds=3)
        assert (code, events) == (1, 1)
        assert f"{BEHIND}, because it has not caught up" in said
        code, events, said = await scene.export(scene.leader)
        assert (code, events, BEHIND in said) == (0, 10, False)


async def test_the_first_events_are_exported_without_the_leader(grpc, login, subject):
    async with open_scene(grpc, login, subject) as scene:
        scene.cluster.isolate(scene.follower)
        await scene.append(9)
        code, _, said = await scene.export(scene.follower, "--count", "1", seconds=3)
    assert (code, BEHIND in said) == (0, False)


async def test_it_saves_what_a_node_without_a_leader_has_and_fails(grpc, login, subject):
    async with open_scene(grpc, login, subject) as scene:
        for node in scene.cluster.nodes:
            if node is not scene.follower:
                scene.cluster.kill(node)
        code, events, said = await scene.export(scene.follower, seconds=3)
    assert (code, events) == (1, 1)
    assert f"{BEHIND}, because its leader cannot be asked" in said
