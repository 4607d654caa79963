"""Commands tell "fine" from "unknown", and end at the address of a follower."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from tests.cli.simulated import GRPC, TCP, simulate
from tests.support.administering import http2_only
from trio_extreme import ALL, Acl, PersistentSettings, open_admin, open_connection
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.listeners.service.overview import Overview, PartitionView

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("url", [TCP, GRPC], ids=["tcp", "grpc"])]


def node_with(prepare=None):
    @asynccontextmanager
    async def scene():
        async with open_node(port=None, version="23.10") as node:
            if prepare:
                async with open_connection(TCP, connect=node.connect) as conn:
                    await prepare(node, conn)
            yield node.connect

    return scene


class AtFollower:
    """A cluster with a group, whose usual ports lead to a follower."""

    def __init__(self, *, reaches_leader):
        self._reaches_leader = reaches_leader

    @asynccontextmanager
    async def __call__(self):
        async with open_cluster(3, port=None, version="23.10") as cluster:
            cluster.resign(successor=cluster.nodes[1])
            leader = await cluster.wait_for_master()

            async def connect(host, port):
                if not self._reaches_leader and port in (leader.port, leader.http_port):
                    raise ConnectionRefusedError
                return await cluster.connect(host, port)

            async with open_connection(leader.settings, connect=cluster.connect) as conn:
                await conn.create_persistent("jobs", "g", PersistentSettings(max_retry_count=3))
            yield connect
            async with open_admin(leader.settings, connect=cluster.connect) as admin:
                self.settings = (await admin.group("jobs", "g")).settings


def test_group_commands_follow_the_redirect_of_a_follower(url):
    scene = AtFollower(reaches_leader=True)
    assert simulate(scene, "group update jobs g --message-timeout 7 --url", url, seconds=100).code == 0
    assert (scene.settings.max_retry_count, scene.settings.message_timeout) == (3, 7)


def test_keeping_settings_fails_with_the_remedy_if_the_leader_cannot_be_reached(url):
    scene = AtFollower(reaches_leader=False)
    result = simulate(scene, "group update jobs g --message-timeout 7 --url", url, seconds=100)
    assert (result.code, "the master's address in --url" in result.err) == (1, True)


@pytest.mark.parametrize("command", ["doctor --strict", "group info jobs g"])
def test_an_operator_is_told_that_zero_parked_events_are_unconfirmed(url, command):
    async def prepare(_, conn):
        await conn.create_persistent("jobs", "g")

    result = simulate(node_with(prepare), f"{command} --url", url.replace("admin", "ops"))
    assert (result.code, "parked" in result.err) == (0, True)
    assert simulate(node_with(prepare), f"{command} --url", url).err == ""


def test_a_state_that_cannot_be_read_is_unknown_and_fails_nothing(url, monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.web.node_pages.NodePages.info", lambda self, _: self._web.empty(404))
    result = simulate(node_with(), "doctor --strict --url", url)
    assert {line["step"]: line["result"] for line in result.json_lines()}["state"] == "unknown"


def test_an_unknown_lag_is_named_and_fails_nothing(url, monkeypatch, tmp_path):
    views = [PartitionView("board", None, "live", lag_seconds=0.0), PartitionView("mailer", None, "paused")]
    monkeypatch.setattr("trio_extreme.cli.health.load_overview", AsyncMock(return_value=Overview(views, {}, [])))
    (tmp_path / "models.db").touch()
    result = simulate(node_with(), "doctor --strict --max-lag 5 --url", url, "--sqlite", str(tmp_path / "models.db"))
    assert (result.code, result.err.rpartition("unknown: ")[2].strip()) == (0, "'mailer'")


def test_replaying_parked_events_needs_the_web_port_only_over_tcp(url):
    async def prepare(_, conn):
        await conn.create_persistent("jobs", "g")

    @asynccontextmanager
    async def scene():
        async with node_with(prepare)() as connect:
            yield http2_only(connect) if url == GRPC else without_web_port(connect)

    def without_web_port(connect):
        async def connect_to_tcp_port(host, port):
            if port == 2113:
                raise ConnectionRefusedError
            return await connect(host, port)

        return connect_to_tcp_port

    result = simulate(scene, "group replay-parked jobs g --url", url)
    assert (result.code, "?http_port=" in result.err) == ((0, False) if url == GRPC else (3, True))


def test_a_backup_fails_if_it_may_not_read_the_groups_on_the_log(url):
    async def prepare(node, conn):
        async with open_admin(TCP, connect=node.connect) as admin:
            await admin.create_user("jane", "changeit")
        await conn.update_metadata(ALL, acl=Acl(read=["jane"]))

    result = simulate(node_with(prepare), "export $all --url", url.replace("admin", "jane"))
    result.assert_fails(4, "$persistentSubscriptionConfig")
    assert simulate(node_with(prepare), "export $all --url", url).code == 0
