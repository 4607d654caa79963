"""Calls of the library with their results on running servers (`calls/`), made to the embedded node.

A line is a call and what it returned or raised, with an arrow between them. Without an arrow it only prepares others.
Indented lines name versions with another result than the line above. Positions and texts of errors are left out.
"""

import re
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
import trio

import trio_extreme
from tests.conformance import calling
from tests.conformance.replay import open_recorded_node
from trio_extreme import open_admin, open_connection

CALLS = sorted((Path(__file__).parent / "calls").glob("*.txt"))
_LIBRARY = {name: getattr(trio_extreme, name) for name in trio_extreme.__all__}
_NAMES = _LIBRARY | vars(calling) | {"sleep": trio.sleep, "timedelta": timedelta, "replace": replace}
_ASSIGNMENT = re.compile(r"(\w+) = (.*)")


def read_calls(path, version):
    """Yield the calls with their results on this version, empty where none was noted."""
    for block in re.split(r"\n(?! )", path.read_text(encoding="utf-8").rstrip()):
        line, *others = block.split("\n    ")
        call, _, result = line.partition(" → ")
        yield call, dict(other.split(" → ", 1) for other in others).get(version, result)


@pytest.mark.slow
@pytest.mark.parametrize("version", ["20.10", "22.10", "23.10"])
@pytest.mark.parametrize("path", CALLS, ids=lambda path: path.stem)
async def test_calls_return_what_they_do_on_running_servers(path, version, autojump_clock):
    found = []
    async with (
        open_recorded_node(version, replica=False, projections=True) as (node, _),
        open_connection(node.settings, connect=node.connect) as conn,
        open_connection(node.settings.replace(username="", password=""), connect=node.connect) as anonymous,
        open_admin(node.settings, connect=node.connect) as admin,
    ):
        names = _NAMES | {"conn": conn, "anonymous": anonymous, "admin": admin}
        for call, recorded in read_calls(path, version):
            assignment = _ASSIGNMENT.fullmatch(call)
            try:
                value = await calling.outcome(eval(assignment[2] if assignment else call, names))  # noqa: S307 - our own file
            except trio_extreme.InvalidArgument as error:
                value = error
            if assignment:
                names[assignment[1]] = value
            elif recorded and recorded != calling.format_result(value):
                found.append(f"{call}: recorded {recorded}, here {calling.format_result(value)}")
    assert found == []
