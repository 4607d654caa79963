"""Scavenges as servers from 22.10 do them: their points, their reports and their pages."""

import json

import pytest
import trio

from tests.embedded.raw_client import Server, new_events
from trio_extreme import ANY, AccessDenied, Credentials, open_connection
from trio_extreme.embedded import User, open_cluster, open_node
from trio_extreme.embedded.requests import scavenge_pass, scavenging
from trio_extreme.embedded.storage.committer import run_inline
from trio_extreme.net.headers import authorization
from trio_extreme.net.http import Request


def left(node, stream="s"):
    return [record.number for record in node.store.records(stream)]


def points(node):
    return [(record.type, record.event.data) for record in node.store.records("$scavengePoints")]


def reports(node, scavenge_id):
    return [json.loads(one.event.data).get("result") for one in node.store.records(f"$scavenges-{scavenge_id}")]


async def scavenge(node, seconds=1):
    control = node._service.scavenging
    control.begin()
    await trio.sleep(seconds)
    return control.id


@pytest.fixture
def slowly(monkeypatch):
    monkeypatch.setattr(scavenge_pass, "_PAGE", 2)
    monkeypatch.setattr(scavenging, "_PAUSE", 2)


@pytest.mark.parametrize(("version", "count"), [("20.10", 0), ("22.10", 2)])
def test_each_scavenge_of_a_single_node_appends_a_point(version, count):
    server = Server(version)
    for _ in range(2):
        server.service.scavenging.begin()
    assert points(server) == [("$scavengePoint", b"{}")] * count


@pytest.mark.parametrize(("how", "kept"), [("soft", [0, 1, 3]), ("limit", [0, 1, 3]), ("hard", [])])
def test_events_of_transactions_stay_unless_their_stream_is_hard_deleted(how, kept):
    server = Server("23.10")
    server.commit(server.begin("s", new_events(2)))
    server.write("s", new_events(2))
    if how == "limit":
        server.set_metadata("s", b'{"$maxCount":1}')
    else:
        server.delete("s", hard=how == "hard")
    server.service.scavenging.begin()
    assert left(server) == kept


@pytest.mark.parametrize(("later", "finally_left"), [("soft", [4]), ("hard", []), ("append", [5, 6, 7])])
async def test_a_follower_removes_only_what_was_hidden_before_the_last_point(autojump_clock, later, finally_left):
    async with open_cluster(port=None, version="26.1") as cluster:
        store, follower = cluster.master.store, cluster.replicas[0]
        store.append("s", ANY, new_events(5))
        store.append("$$s", ANY, [store.new_event("$metadata", b'{"$maxCount":3}')])
        await scavenge(cluster.master)
        if later == "append":
            store.append("s", ANY, new_events(3))
        else:
            store.delete("s", ANY, hard=later == "hard")
        await trio.sleep(1)
        assert reports(follower, await scavenge(follower)) == [None, "Success"]
        assert (left(follower)[:3], len(points(follower))) == ([2, 3, 4], 1)
        await scavenge(follower)
        assert (left(follower), len(points(follower))) == (finally_left, 2)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_file_remembers_whether_its_last_point_is_finished(autojump_clock, slowly, tmp_path, is_interrupted):
    options = {"port": None, "version": "23.10", "path": tmp_path / "db", "run_sync": run_inline}
    async with open_node(**options) as node:
        node.store.append("s", ANY, new_events(5))
        await scavenge(node, 1 if is_interrupted else 100)
    async with open_node(**options) as node:
        await trio.sleep(5)
        node.store.delete("s", ANY, hard=False)
        await scavenge(node, 100)
        assert (left(node), len(points(node))) == (([0, 1, 2, 3, 4], 1) if is_interrupted else ([4], 2))


async def test_a_master_without_a_majority_removes_nothing(autojump_clock):
    async with open_cluster(port=None, version="26.1") as cluster:
        master = cluster.master
        master.store.append("s", ANY, new_events(3))
        await trio.sleep(1)
        for replica in cluster.replicas:
            cluster.kill(replica)
        master.store.delete("s", ANY, hard=False)
        await scavenge(master, 10)
        assert left(master) == [0, 1, 2]


async def test_operators_may_read_the_reports_only_after_a_moment(autojump_clock):
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings.replace(username="ops"), connect=node.connect) as conn,
    ):
        # The client would retry a denial this soon after its login, because the node may just have started.
        await conn.ping()
        await trio.sleep(1)
        stream = f"$scavenges-{(await conn.scavenge()).scavenge_id}"
        with pytest.raises(AccessDenied):
            await conn.read_event(stream, 0)
        await trio.sleep(1)
        assert (await conn.read_event(stream, 0)).type == "$scavengeStarted"


@pytest.mark.parametrize(("seconds", "written"), [(24, [None, "Success"]), (26, [])])
async def test_a_follower_without_a_master_drops_its_reports(autojump_clock, seconds, written):
    async with open_cluster(port=None, version="26.1") as cluster:
        follower = cluster.replicas[0]
        await scavenge(cluster.master)
        cluster.isolate(follower)
        scavenge_id = await scavenge(follower, seconds)
        cluster.rejoin(follower)
        await trio.sleep(60)
        assert reports(follower, scavenge_id) == written


def get(node, page, user="ops"):
    header = ("authorization", authorization(Credentials(user, "changeit")).value)
    response = node.web.answer(Request("GET", f"/admin/scavenge/{page}", (header,)))
    return json.loads(response.body) if response.status == 200 else response.status


async def test_pages_show_the_running_scavenge_and_the_last_result(autojump_clock, slowly):
    nothing = {"scavengeId": "", "scavengeLink": ""}
    async with open_node(port=None, version="26.1", users={"jane": User("changeit")}) as node:
        node.store.append("s", ANY, new_events(5))
        scavenge_id = await scavenge(node)
        ours = {"scavengeId": scavenge_id, "scavengeLink": f"/admin/scavenge/{scavenge_id}"}
        assert (get(node, "current"), get(node, "last")) == (ours, ours | {"scavengeResult": "InProgress"})
        await trio.sleep(100)
        assert (get(node, "current"), get(node, "last")) == (nothing, ours | {"scavengeResult": "Success"})
        node.faults.restart()
        assert get(node, "last") == nothing | {"scavengeResult": "Unknown"}
        assert get(node, "current", "jane") == get(node, "last", "jane") == 401


@pytest.mark.parametrize(("version", "has_current"), [("20.10", False), ("23.10", True)])
async def test_older_versions_lack_pages(version, has_current):
    async with open_node(port=None, version=version) as node:
        assert (get(node, "current") != 404, get(node, "last")) == (has_current, 404)
