"""Edge cases of the pages about the node, groups and projections. The recordings cover the rest."""

import json
import os
import re
from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import append, connect_raw, new_event, read_stream
from tests.embedded.web.visiting import ADMIN, ask, basic, document
from trio_extreme import NewEvent, open_admin, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.cluster.gossip import encode_time
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.versions import VERSIONS, find_version
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

PROTOCOL = (Path(__file__).parents[3] / "docs/internals/protocol.md").read_text("utf-8")


def shape(value):
    """Return the keys of a document in order, with the types of their values."""
    if isinstance(value, dict):
        return [(key, shape(inner)) for key, inner in value.items()]
    return [shape(value[0])] if isinstance(value, list) else type(value)


@pytest.mark.parametrize("version", VERSIONS)
async def test_gossip_has_the_documented_shape(version):
    old, new = map(json.loads, re.findall(r"```json\n(.+?)```", PROTOCOL.partition("Gossip shapes")[2], re.DOTALL))
    expected = shape(new if VERSIONS[version].says_leader else old)
    if version == "23.10":
        expected[0][1][0].append(("esVersion", str))
    async with open_node(port=None, version=version, gossip_on_single_node=True) as node:
        assert shape(document(ask(node.web, "/gossip?format=json"))) == expected


def test_states_have_their_documented_names():
    listed = re.search(r"State names: ≤5 ([^.]+)\. 20\.6\+: ([^.]+)\.", PROTOCOL)
    for version, names in zip(("4.1.1", "20.10"), listed.groups(), strict=True):
        known = {state.name_at(find_version(version)) for state in State}
        assert known <= set(names.split(", "))


@pytest.mark.parametrize(
    ("microseconds", "text"),
    [
        (0, "1970-01-01T00:00:00Z"),
        (1_500_000, "1970-01-01T00:00:01.5Z"),
        (1_614_852_672_000_001, "2021-03-04T10:11:12.000001Z"),
        (1_614_852_670_000_000, "2021-03-04T10:11:10Z"),
    ],
)
def test_times_are_written_without_trailing_zeros(microseconds, text):
    assert encode_time(microseconds) == text


async def test_info_reports_a_node_that_is_not_ready(node):
    with node.faults.not_ready():
        assert document(ask(node.web, "/info"))["state"] == "initializing"
    assert document(ask(node.web, "/info"))["state"] == State.MASTER.name_at(node.store.version).lower()


async def test_statistics_count_the_bytes_of_open_and_closed_connections(autojump_clock):
    async with open_node(port=None, now=lambda: 1_614_852_000) as node:
        raw = await connect_raw(node)
        await raw.ask(Command.IDENTIFY_CLIENT, schema.IdentifyClient(version=1, connection_name="my-app"))
        await raw.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(1_000_000))]))
        await raw.send(Command.READ_STREAM_EVENTS_FORWARD, read_stream("people"))
        await wait_all_tasks_blocked()
        (one,) = document(ask(node.web, "/stats/tcp"))
        assert (one["remoteEndPoint"], one["clientConnectionName"]) == ("memory", "my-app")
        assert one["totalBytesReceived"] > 1_000_000 > one["pendingSendBytes"] > one["totalBytesSent"] > 0
        totals = {"receivedBytesTotal": one["totalBytesReceived"], "sentBytesTotal": one["totalBytesSent"]}
        tcp = {"connections": 1, "pendingSend": one["pendingSendBytes"], **totals}
        assert document(ask(node.web, "/stats")) == {
            "proc": {"startTime": "2021-03-04T10:00:00Z", "id": os.getpid(), "tcp": tcp},
            "es": {"checksum": node.store.log.end, "checksumNonFlushed": node.store.log.end},
        }
        await raw.stream.aclose()
        await wait_all_tasks_blocked()
        assert document(ask(node.web, "/stats/tcp")) == []
        assert document(ask(node.web, "/stats"))["proc"]["tcp"] == {"connections": 0, "pendingSend": 0, **totals}


@pytest.mark.parametrize("number", ["-1", "x", "9223372036854775807", "1" * 5000, "0" * 5000, "\u0661"])
async def test_an_invalid_stop_at_is_refused(number, autojump_clock):
    async with open_node(port=None, version="20.10") as node:
        target = f"/subscriptions/jobs/group/replayParked?stopAt={number}"
        assert ask(node.web, target, basic(*ADMIN), method="POST").status == 400


async def test_the_progress_of_a_stopped_projection_falls_behind(autojump_clock):
    async with (
        open_node(port=None, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        open_admin(node.settings, connect=node.connect) as admin,
    ):
        await conn.append("people-1", NewEvent("born"))
        await trio.sleep(1)
        await admin.disable_projection("$streams")
        await conn.append("people-2", [NewEvent("born") for _ in range(100)])
        await trio.sleep(1)
        assert 0 < (await admin.projection("$streams")).progress < 20
        await admin.enable_projection("$streams")
        await trio.sleep(1)
        assert (await admin.projection("$streams")).progress == 100
