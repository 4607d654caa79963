"""Backups, `copy` and `copy --check` with the streams of snapshots."""

import pytest

from tests.cli.shell import run
from tests.support.accounts import accounts_on, deposit
from tests.support.moves import Move
from tests.support.snapshots import stored_in
from trio_extreme import Snapshots

pytestmark = [pytest.mark.slow, pytest.mark.node_options(projections=True)]

STATES = {"number": (int, 7), "text": (str, "7"), "nothing": (None, None), "object": (dict[int, float], {2: 1.0})}
"""The data of a snapshot can be any JSON value."""


def kind_on(conn, stream):
    declared, state = STATES[stream]
    return accounts_on(conn, evolve=lambda *_: state, snapshots=Snapshots("state", declared, version=1, every=1))


async def fill(conn):
    for stream in STATES:
        for _ in range(7):
            await kind_on(conn, stream).decide(stream, deposit(1))


async def read_snapshots(conn):
    return [(each.data, each.metadata) for stream in STATES for each in await stored_in(conn, stream)]


async def decide(conn):
    return [(await kind_on(conn, stream).decide(stream, deposit())).state for stream in STATES]


@pytest.mark.parametrize("way", ["copy", "restore"])
def test_snapshots_are_moved_and_checked(server, start_server, tmp_path, monkeypatch, way):
    for side in ("", "TARGET_"):
        monkeypatch.setenv(f"TRIO_EXTREME_{side}PASSWORD", "changeit")
    target = start_server(version="23.10", projections=True)
    server.call(fill)
    move = Move(way, server, target, tmp_path, grpc=False)
    assert move.cut_over().code == 0
    if way == "restore":
        assert run("verify", tmp_path / "my backup.jsonl").code == 0
    assert move.check() == {}
    assert len(server.call(read_snapshots)) == 4 * len(STATES)
    assert target.call(read_snapshots) == server.call(read_snapshots)
    assert target.call(decide) == [state for _, state in STATES.values()]
