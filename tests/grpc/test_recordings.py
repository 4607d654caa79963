"""The embedded node answers as the recorded servers did. `UNMATCHED` lists all exceptions, with their reasons."""

import re
from dataclasses import replace
from random import Random

import pytest
import trio

from tests.conformance.replay import open_recorded_node
from tests.grpc.client import frame, open_client, proposed
from tests.grpc.replay import FOLDER, Labels, encode, load, replay, versions_of
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.embedded.grpc import http2
from trio_extreme.embedded.versions import ALL_VERSIONS
from trio_extreme.grpc.messages import streams

pytestmark = pytest.mark.slow

on_all_versions = pytest.mark.parametrize("version", ["22.10", "23.10", "26.1"])

SECURE = ("access", "operations", "users", "v2_access")
"""The servers of these conversations knew users."""
OWN_TESTS = ("cluster", "http2", "server_features", "starting", "starting_secure", "subscribe_slow")
OWN_TESTS += ("projections", "v2_cluster", "v2_limits")
NAMES = sorted({path.stem for path in FOLDER.iterdir()} - {*OWN_TESTS})

LEADS_FIRST = 2
"""A seed with which the first node of a cluster leads."""

LOG = "a server begins its log with events of its own"
COUNTS = "26.1 resets its counters every second, and the node never"
RATES = r".*(items_per_second|average_per_second|since_last_measurement)"
UNMATCHED = {
    "access": (r"call 50: .*", LOG),
    "read_all": (r"call 12: .*", LOG),
    "operations": (
        r"call (16|17|22)\b.*",
        "a server needs half a second to scavenge an empty log, which the node has done before the next call",
    ),
    "persistent_all": (RATES, COUNTS),
    "persistent_all_checkpoint": (
        rf"call 6: answer.event.event.stream_revision|{RATES}",
        f"a server also stores a checkpoint for events that the filter left out; {COUNTS}",
    ),
    "persistent_all_manage": (RATES, COUNTS),
    "persistent_all_park": (RATES, COUNTS),
    "persistent_info": (
        r"call 9: .*|.*(since_last_measurement|items_per_second|average_per_second)",
        f"call 9 also lists other groups of that server; {COUNTS}",
    ),
    "persistent_replay": (r".*count_since_last_measurement.*", COUNTS),
    "persistent_retries": (r".*count_since_last_measurement.*", COUNTS),
    "persistent_restart": (r"call 3: .*", "the groups of a server take a second to start again"),
    "server_features": (
        r"redaction|shutdown|resignnode|truncateparked",
        (
            "the node has no chunk files to redact; "
            "faults stop it and change leaders; and it truncates parked events only as 26.2, because 26.1.0 cannot"
        ),
    ),
    "starting": (r"Users/Details", "an insecure server never answers, and the node lists its users"),
    "subscribe_slow": (r"caught_up", "26.1 repeats it after each append, and the node says it once at the end"),
}
"""A pattern for the differences in each conversation, and their reason. test_services.py tests the node there."""


@pytest.mark.parametrize(("version", "name"), [(version, name) for name in NAMES for version in versions_of(name)])
async def test_the_node_answers_as_the_server_did(version, name, autojump_clock):
    async with open_recorded_node(version, replica=False, insecure=name not in SECURE) as (node, _):
        pattern, _ = UNMATCHED.get(name, ("$", ""))
        differences = await replay(version, name, node)
        assert [text for text in differences if not re.search(f": {pattern}", text, re.DOTALL)] == []


@on_all_versions
async def test_a_cluster_answers_as_the_servers_did(version, autojump_clock):
    """To a leader and to a follower, before and after the leader is killed."""
    async with open_cluster(port=None, version=version, insecure=True, random=Random(LEADS_FIRST)) as cluster:
        assert cluster.master is cluster.nodes[0]
        assert await replay(version, "cluster", *cluster.nodes) == []


async def test_a_cluster_appends_to_several_streams_as_the_servers_did(autojump_clock):
    async with open_cluster(port=None, version="26.1", insecure=True, random=Random(LEADS_FIRST)) as cluster:
        for node in cluster.nodes:
            node.host = "127.0.0.1"
        assert await replay("26.1", "v2_cluster", *cluster.nodes) == []


async def test_an_append_to_several_streams_has_the_limits_of_the_server(autojump_clock, monkeypatch):
    monkeypatch.setitem(ALL_VERSIONS, "26.1", replace(ALL_VERSIONS["26.1"], max_append=10_000, max_event=4000))
    async with open_node(port=None, version="26.1", insecure=True) as node:
        assert await replay("26.1", "v2_limits", node) == []


@on_all_versions
async def test_headers_and_trailers_are_those_of_the_server(version, client):
    """Dates, and the name of the runtime, are left out."""
    for line in load(version, "http2"):
        if ">" in line:
            request = client.connection.open_request(line[">"]["headers"])
            await request.send(bytes.fromhex(line[">"]["wire"]), end=True)
        elif "headers" in line.get("<", {}):
            await trio.sleep(1)
            assert request.headers == line["<"]["headers"]
        elif "trailers" in line.get("<", {}):
            while data := await request.receive():
                # Unlike 26.1, the node never compresses: grpcio's asyncio client sometimes fails to unzip.
                assert data[0] == 0
            assert request.trailers == line["<"]["trailers"]


@on_all_versions
async def test_the_node_names_the_methods_that_it_has(version):
    async with open_node(port=None, version=version) as node, open_client(node) as client:
        call = await client.ask("ServerFeatures/GetSupportedMethods")
    (answer,) = call.answers
    recorded = next(line["<"] for line in load(version, "server_features") if "<" in line)
    assert answer["event_store_server_version"] == node.version
    missing = [method for method in recorded["methods"] if method not in answer["methods"]]
    assert [method for method in answer["methods"] if method not in recorded["methods"]] == []
    assert [method for method in missing if not re.search(UNMATCHED["server_features"][0], str(method))] == []


@on_all_versions
@pytest.mark.parametrize("name", ["starting", "starting_secure"])
async def test_faults_give_the_answers_of_a_starting_server(version, name, autojump_clock):
    """These recordings are tables: each row is an answer in one phase, and a fault puts the node into that phase."""
    async with open_node(port=None, version=version, insecure=name == "starting") as node:
        phases = {"Unauthenticated": node.faults.starting, "Server Is Not Ready": node.faults.not_ready}
        for row in load(version, name):
            if "method" not in row or re.search(UNMATCHED.get(name, ["^$"])[0], row["method"]):
                continue
            if row.get("details") == "cannot connect":
                with node.faults.kill(), pytest.raises(ConnectionRefusedError):
                    await node.connect("node", node.http_port)
                continue
            if "details" in row:
                phases[row["details"]]()
            async with open_client(node, row.get("login")) as client:
                call = client.call(row["method"], metadata={"grpc-timeout": "2S"})
                data = frame(encode(row, call.method.request, Labels()))
                if row["method"] == "Streams/Append":
                    data += frame(streams.AppendReq(proposed_message=proposed()).SerializeToString())
                await call.request.send(data, end=True)
                await call.ended.wait()
            assert call.code == row["status"], row
            if "details" in row:
                assert call.status["grpc-message"] == row["details"]
            else:
                assert call.answers[0].keys() == row["<"].keys(), row
            node.faults.clear()


@on_all_versions
async def test_a_slow_consumer_is_dropped_or_gets_everything(version, node, monkeypatch):
    """To save time, there are a hundred times fewer events, and the client's window is smaller too."""
    monkeypatch.setattr(http2, "WINDOW", 65_536)
    async with open_client(node) as client:
        for number in (1, 2):
            first, *middle, last = [line for line in load(version, "subscribe_slow") if line.get("call") == number]
            call = client.call(first["method"], listen=False)
            await call.request.send(frame(encode(first, call.method.request, Labels())), end=True)
            await trio.sleep(1)
            for _ in range(20):
                await client.append("subscribe_slow", proposed(b"1" * 10_000))
            await trio.sleep(3)
            with trio.move_on_after(5):
                await call.listen()
            call.request.reset()
            numbers = [int(one["event"]["event"].get("stream_revision", 0)) for one in call.answers if "event" in one]
            assert numbers == list(range(len(numbers)))
            kinds = {kind for line in middle for kind in line.get("<", ())}
            assert {kind for one in call.answers for kind in one} == {"event", *kinds}
            if last["status"] == "ABORTED":
                assert (call.code, call.status["grpc-message"]) == ("ABORTED", last["details"])
            else:
                assert (call.status, len(numbers)) == (None, last["left_out"] // 100)
            if version == "26.1":
                assert call.answers[-1]["caught_up"]["stream_revision"] == str(numbers[-1])
