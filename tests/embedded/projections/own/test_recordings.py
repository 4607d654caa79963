"""The node runs projections as the recorded servers did. `UNMATCHED` lists all exceptions, with their reasons."""

import json
import re

import pytest
import trio

from tests.conformance.pages import _WebClient, page_differences
from tests.grpc import replay
from tests.grpc.client import as_recorded, open_client
from tests.support.recorded_projections import VERSIONS, conversations, load
from trio_extreme.embedded import open_node
from trio_extreme.grpc.messages import streams

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

STANDARD = ("$streams", "$stream_by_category", "$by_category", "$by_event_type", "$by_correlation_id")
IDS = {"19": "7", "21": "6", "22": "7", "23": "8"}
"""The servers had run other projections before, so the node gives other ids."""
SYNTAX = r"stateReason is .SyntaxError: unexpected token.*\(line 1:12\)., recorded 'Unexpected end of input"
UNMATCHED = {
    "access": {},
    "definition": {},
    "emit": {},
    "event": {},
    "faults": {
        SYNTAX: "the engines word their errors differently",
        r"stateReason is 'ReferenceError: fromNowhere is not defined \(line 1:1\)', recorded 'fromNowh": "likewise",
        r"(?s)stateReason is 'The throws.*faults-a: 1.*on purpose \(line 1:.*recorded .*Handler": "it has no Jint",
        r"progress is \d\d\.\d+, recorded 99\.": "it depends on the rest of the log",
    },
    "output": {},
    "sources": {r"position is 'C:(\d+)/P:\1; In: -1; ', recorded 'C:~p2/P:~p2; In: -1; '": "no answer has shown ~p2"},
    "projections": {
        SYNTAX: "the engines word their errors differently",
        r"details\.(name|effectiveName) is '\$\w+', recorded '\$": "the order of the standard projections varies",
        r"call 41: answer.details.(version is '1'|partitionsCached is 2|progress is None|\w+ is 'C:0/P:0')": (
            "the standard projections of a node run from its start, so this test has to stop them"
        ),
        "lastCheckpoint is 'projections: 2', recorded 'projections: -1'": (
            "the node writes the names of new partitions with a checkpoint, like all output"
        ),
        "call 61.*": "a server may still be restarting, and the node never is",
    },
}
"""For each conversation, patterns of differences and their reasons."""


def prepare(line):
    """Fill in what a line leaves out, and what depends on other conversations."""
    event = line.get("<", {}).get("event", {}).get("event", {})
    if event.get("data", "").endswith(" bytes)"):
        event["data"] = as_recorded(streams.ReadResp.FromString(bytes.fromhex(line["wire"])))["event"]["event"]["data"]
    if "custom_metadata" in event:
        event["custom_metadata"] = re.sub(r'(?<="\$v":")\d+', lambda old: IDS[old[0]], event["custom_metadata"])
    details = line.get("<", {}).get("details")
    if isinstance(details, dict):
        details["coreProcessingTime"] = "~sometimes"
    return line


@pytest.mark.parametrize(("version", "name"), conversations(*UNMATCHED))
async def test_the_node_answers_over_grpc_as_the_server_did(version, name, tmp_path):
    if name == "projections":
        lines = [{"append": "projections", "events": [{"data": "{}"}] * 3}, *replay.load(version, name)]
    else:
        lines = load(version, f"grpc_projection_{name}")
    path = tmp_path / "prepared.jsonl"
    path.write_text("\n".join(json.dumps(prepare(line)) for line in lines))
    async with open_node(port=None, version=version, insecure=name != "access", projections=True) as node:
        async with open_client(node, "admin:changeit") as client:
            for standard in STANDARD:
                await client.ask("Projections/Disable", name=standard, write_checkpoint=True)
        differences = await replay.replay(version, path, node)
    unknown = [text for text in differences if not any(re.search(known, text) for known in UNMATCHED[name])]
    assert not unknown, "\n".join(unknown)


@pytest.mark.parametrize("version", VERSIONS)
async def test_the_node_answers_over_http_as_the_server_did(version):
    differences = []
    async with open_node(port=None, version=version, projections=True) as node:
        client = _WebClient(node)
        for line in load(version, "http_own_projection"):
            await trio.sleep(0.1)
            differences += page_differences(line, await client.ask(line))
    assert len(differences) == 1
    assert re.match(r"answer.stateReason: recorded 'Unexpected end of input.*, here .SyntaxError", differences[0])
