"""An empty append that passes a tombstone breaks every later scavenge, as on servers from 26.0.3."""

import json

import pytest
import trio

from tests.embedded.raw_client import new_events
from trio_extreme import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.embedded.storage.committer import run_inline


def append_nothing_after_a_hard_delete(node, expected):
    node.store.append("gone", ANY, new_events(3))
    node.store.delete("gone", ANY, hard=True)
    node.store.append("gone", expected, [])


async def scavenge(node):
    """Return the result and the error that a scavenge reports."""
    scavenging = node._service.scavenging
    scavenging.begin()
    await trio.sleep(1)
    report = json.loads(node.store.records(f"$scavenges-{scavenging.id}")[-1].event.data)
    return report["result"], report["error"]


async def assert_is_broken(node):
    assert list(node.store.appends_past_tombstones().values()) == ["gone"]
    result, error = await scavenge(node)
    assert (result, error.partition(".")[0]) == ("Errored", "eventNumber should be non negative")
    assert len(node.store.records("gone")) == 3


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_scavenges_fail_also_after_the_file_is_opened_again(autojump_clock, tmp_path, expected):
    options = {"port": None, "version": "26.1", "path": tmp_path / "db", "run_sync": run_inline}
    async with open_node(**options) as node:
        append_nothing_after_a_hard_delete(node, expected)
        await assert_is_broken(node)
        await assert_is_broken(node)
    async with open_node(**options) as node:
        await assert_is_broken(node)
        assert [node.store.begun(transaction) for transaction in range(3)] == [None] * 3


async def test_scavenges_fail_on_each_node_of_a_cluster(autojump_clock):
    async with open_cluster(port=None, version="26.1") as cluster:
        append_nothing_after_a_hard_delete(cluster.master, ANY)
        await trio.sleep(1)
        for node in cluster.nodes:
            await assert_is_broken(node)


@pytest.mark.parametrize(
    ("version", "expected"), [("26.1", 2), ("26.1", STREAM_EXISTS), ("23.10", ANY), ("23.10", NO_STREAM)]
)
async def test_a_refused_append_is_harmless(autojump_clock, version, expected):
    async with open_node(port=None, version=version) as node:
        append_nothing_after_a_hard_delete(node, expected)
        assert not node.store.appends_past_tombstones()
        assert (await scavenge(node), node.store.records("gone")) == (("Success", None), [])
