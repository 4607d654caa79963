"""The pages about the node itself."""

import json
import os
import re
from pathlib import Path

import pytest

from tests.embedded.talk import Desk, new_events
from tests.embedded.web.visiting import ask, document, pages_of
from trio_extreme.embedded.cluster.gossip import encode_time
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.versions import VERSIONS, find_version

ROOT = Path(__file__).parents[2]
PROTOCOL = (ROOT.parent / "docs" / "protocol.md").read_text()


def shape(value):
    """Return the keys of a document in order, with the types of their values."""
    if isinstance(value, dict):
        return [(key, shape(inner)) for key, inner in value.items()]
    return [shape(value[0])] if isinstance(value, list) else type(value)


def told_by(version):
    return document(ask(pages_of(Desk(version)), "/gossip?format=json"))


def documented():
    section = PROTOCOL.partition("Gossip shapes")[2]
    for text in re.findall(r"```json\n(.+?)```", section, re.DOTALL):
        yield json.loads(text)


@pytest.mark.parametrize("version", VERSIONS)
def test_gossip_has_the_form_that_the_protocol_page_shows(version):
    old, new = documented()
    expected = shape(new if VERSIONS[version].says_leader else old)
    if version == "23.10":
        expected[0][1][0].append(("esVersion", str))
    assert shape(told_by(version)) == expected


def test_states_have_names_that_the_protocol_page_lists():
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
def test_a_time(microseconds, text):
    assert encode_time(microseconds) == text


def test_a_node_that_starts_says_so():
    desk = Desk()
    desk.service.set_ready(ready=False)
    assert document(ask(pages_of(desk), "/info"))["state"] == "initializing"
    desk.service.set_ready(ready=True)
    assert document(ask(pages_of(desk), "/info"))["state"] == "master"


def test_statistics():
    desk = Desk()
    desk.write("people", new_events(3))
    web = pages_of(desk)
    told = document(ask(web, "/stats"))
    assert told["proc"] == {
        "startTime": "2021-03-04T10:00:00Z",
        "id": os.getpid(),
        "tcp": {"connections": 1, "receivedBytesTotal": 150, "sentBytesTotal": 2500, "pendingSend": 30},
    }
    assert told["es"] == {"checksum": desk.store.log.end, "checksumNonFlushed": desk.store.log.end}
    (connection,) = document(ask(web, "/stats/tcp"))
    assert connection["remoteEndPoint"] == "10.0.0.9:4711"
    assert (connection["clientConnectionName"], connection["totalBytesSent"]) == ("my-app", 2000)
