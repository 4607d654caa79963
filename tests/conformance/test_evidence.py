"""Each field of the table of versions names its evidence, and a named recording really depends on the field."""

from dataclasses import replace
from itertools import pairwise
from typing import get_type_hints

import pytest

from tests.conformance.pages import PageRecording
from tests.conformance.recorded import VERSIONS, load
from tests.support.recorded_differences import find_differences, unexpected
from trio_extreme.embedded.versions import ALL_VERSIONS, SEEN, SOURCES, ServerVersion, find_version

HINTS = get_type_hints(ServerVersion, include_extras=True)
EVIDENCE = {field: hint.__metadata__[0] for field, hint in HINTS.items() if hasattr(hint, "__metadata__")}
NOT_COMPARED = {
    "send_limit": "depends on the speed of the socket",
    "heartbeat_interval": "the same in every version",
    "heartbeat_timeout": "the same in every version",
    "refuses_early_logins": "recorded as a table, not as a conversation",
    "demotes_dead_leaders": "checked by test_gossip.py",
    "denial": "texts may differ in a replay",
    "pushes_first": "the order of different correlation ids may differ in a replay",
}
REPLAYED = [
    field
    for field, name in EVIDENCE.items()
    if not name.startswith((SEEN, SOURCES, "grpc_")) and field not in NOT_COMPARED
]


def test_every_behaviour_names_its_evidence():
    assert HINTS.keys() - EVIDENCE.keys() == {"name", "short", "summary", "web"}


# The subscription in the recording of 23.10 was anonymous, and so refused.
@pytest.mark.parametrize("version", VERSIONS[:-1])
def test_the_order_of_pushes_and_answers_is_the_recorded_one(version):
    commands = [frame.command for frame in load(version, EVIDENCE["pushes_first"]).answers]
    pushed_first = commands.index("StreamEventAppeared") < commands.index("WriteEventsCompleted")
    assert find_version(version).pushes_first is pushed_first


@pytest.mark.long
@pytest.mark.parametrize("field", REPLAYED)
async def test_a_recording_does_not_match_with_the_value_of_a_neighbouring_version(field, monkeypatch, autojump_clock):
    scenario = EVIDENCE[field]
    values = {name: getattr(find_version(name), field) for name in VERSIONS}
    old, new = next((old, new) for old, new in pairwise(VERSIONS) if values[old] != values[new])
    for name, other in ((new, old), (old, new)):
        version = find_version(name)
        monkeypatch.setitem(ALL_VERSIONS, version.short, replace(version, **{field: values[other]}))
        page = scenario.removeprefix("http_")
        recording = load(name, scenario) if page == scenario else PageRecording(name, page)
        if unexpected(str(recording), await find_differences(recording)):
            return
    pytest.fail(f"{scenario} matches with either value of {field}")
