"""`/health/live`, which the health checks of containers ask."""

import json
from pathlib import Path

import pytest

from tests.embedded.web.visiting import ask, basic
from trio_extreme.embedded import open_node


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_the_node_answers_as_the_server_did(version, autojump_clock):
    recording = Path(__file__).with_name("recordings") / f"health-{version}.jsonl"
    async with open_node(port=None, version=version, projections=True) as node:
        for line in map(json.loads, recording.read_text("utf-8").splitlines()[1:]):
            login = [basic(*line["login"].split(":"))] if line["login"] else []
            response = ask(node.web, line["path"], *line["headers"].items(), *login, method=line["method"])
            assert (response.status, dict(response.headers)) == (line["status"], line["answer_headers"]), line
            # The recorded 26.1 was built from source, and calls itself a prerelease.
            answer = json.dumps(line["answer"]).replace("-prerelease", ".0")
            assert json.loads(response.body or '""') == json.loads(answer)


@pytest.mark.parametrize(("version", "ready", "not_ready"), [("5.0", 404, 404), ("20.10", 204, 503)])
async def test_a_node_is_live_when_it_is_ready(version, ready, not_ready, autojump_clock):
    async with open_node(port=None, version=version) as node:
        assert ask(node.web, "/health/live", ("accept", "text/html")).status == ready
        with node.faults.not_ready():
            assert ask(node.web, "/health/live").status == not_ready
