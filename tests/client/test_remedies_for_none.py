"""Errors about None, and about values that stand for it, name a value that works."""

import re
from math import inf

import pytest

import trio_extreme
from trio_extreme import InvalidArgument, NewAppend, NewEvent, Settings, WrongExpectedVersion


@pytest.mark.parametrize("name", ["max_attempts", "first_attempts"])
def test_infinite_attempts_are_written_as_none(name):
    with pytest.raises(InvalidArgument, match=f"^{name} must be .* None for no limit, not inf"):
        Settings(**{name: inf})
    assert getattr(Settings(**{name: None}), name) is None


@pytest.mark.parametrize("wrong", ["inf", "-2"])
@pytest.mark.parametrize(
    ("variable", "text", "name"),
    [
        ("TRIO_EXTREME_MAX_ATTEMPTS", "", "max_attempts"),
        ("TRIO_EXTREME_URL", "eventstore://db?max_attempts=", "max_attempts"),
        ("TRIO_EXTREME_URL", "esdb://db?maxDiscoverAttempts=", "first_attempts"),
        ("TRIO_EXTREME_URL", "ConnectTo=tcp://db;MaxDiscoverAttempts=", "first_attempts"),
    ],
)
def test_each_kind_of_address_accepts_the_value_that_its_error_suggests(variable, text, name, wrong):
    with pytest.raises(InvalidArgument) as raised:
        Settings.from_env({variable: text + wrong})
    [suggested] = re.findall(r"(\S+) for no limit", str(raised.value))
    assert getattr(Settings.from_env({variable: text + suggested}), name) is None


async def append(conn, expected):
    await conn.append("people", NewEvent("Born"), expected=expected)


async def append_many(conn, expected):
    await conn.append_many([NewAppend("people", NewEvent("Born"), expected)])


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@pytest.mark.parametrize("write", [append, append_many])
async def test_the_suggested_version_creates_a_new_stream_only_once(conn, write):
    with pytest.raises(InvalidArgument) as raised:
        await write(conn, await conn.last_number("people"))
    [name] = re.findall(r"pass (\w+)", str(raised.value))
    suggested = getattr(trio_extreme, name)
    await write(conn, suggested)
    with pytest.raises(WrongExpectedVersion):
        await append(conn, suggested)
    assert await conn.last_number("people") == 0
