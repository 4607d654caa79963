"""`--from` with an ISO date or time."""

import json
import time

import pytest

from trio_extreme import NewEvent

MONDAY = 1_736_121_600
"""2025-01-06T00:00Z."""


@pytest.fixture
def clock():
    return [MONDAY - 1]


@pytest.fixture
def server_options(clock):
    return {"now": lambda: clock[0]}


@pytest.fixture(autouse=True)
def _sales(server, clock):
    for clock[0] in (MONDAY - 1, MONDAY, MONDAY + 3600):
        server.append("sales", NewEvent("Sold"))


@pytest.fixture(autouse=True)
def _far_from_greenwich():
    """Where the process can change its time zone, a time without an offset must not be taken for a local one."""
    set_zone = getattr(time, "tzset", lambda: None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        set_zone()
        yield
    set_zone()


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("read sales --from 2025-01-06", [1, 2]),
        ("read $all --from 2025-01-06T02:00+01:00", [2]),
        ("read $all --from 2030-01-01", []),
        ("read sales --from 20250106", []),
        ("watch sales --from 2025-01-06T00:00:00.000001Z --exit-at-end", [2]),
        ("watch $all --from 2025-01-06 --exit-at-end", [1, 2]),
        ("export sales --from 2025-01-06T01:00", [2]),
        ("export sales --from 2025-01-06t01:00", [2]),
        ("export sales --from 2030-01-01", []),
        ("export $all --from 2025-01-06", [1, 2]),
        ("export $all --from 2030-01-01", []),
    ],
)
def test_the_output_begins_with_the_first_event_from_then_on(admin, command, expected):
    code, out, _ = admin(command)
    lines = map(json.loads, out.splitlines())
    assert (code, [line["number"] for line in lines if line.get("stream") == "sales"]) == (0, expected)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("2025-01-06 --backwards", "leave out --backwards"),
        ("2025-13-06", "A time looks like"),
        ("2025-01-06+09:00", "A time looks like"),
        ("2025-01-06T08.30", "A time looks like"),
        ("2025-01-06T08:30,5", "A time looks like"),
    ],
)
def test_a_wrong_use_is_explained(cli, options, remedy):
    code, _, err = cli(f"read sales --from {options}")
    assert code == 2
    assert remedy in " ".join(err.split())
