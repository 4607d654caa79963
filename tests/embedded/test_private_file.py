"""Only its owner can read a node's file, and a scavenge leaves no bytes of its events there."""

import os
import sqlite3
import stat
import sys
from contextlib import asynccontextmanager, closing

import pytest
import trio

from trio_extreme import ANY, NewEvent, open_connection
from trio_extreme.embedded import open_node

ADDRESS = b"12 Example Street"


@pytest.fixture
def path(tmp_path):
    usual = os.umask(0o022)
    yield tmp_path / "shop.db"
    os.umask(usual)


@asynccontextmanager
async def connected(path):
    async with open_node(port=None, path=path) as node, open_connection(node.settings, connect=node.connect) as conn:
        await conn.append("orders", NewEvent("Placed"))
        yield conn


def modes(path):
    return {stat.S_IMODE(path.with_name(path.name + end).stat().st_mode) for end in ("", "-wal", "-shm")}


def holders(path):
    return [file.name for file in path.parent.iterdir() if file.suffix != ".lock" and ADDRESS in file.read_bytes()]


async def erase(conn):
    await conn.delete_stream("person-1", expected=ANY, hard=True)
    await conn.scavenge()
    with trio.fail_after(20):
        while any([event.data == ADDRESS async for event in conn.read_all()]):  # noqa: ASYNC110 - nothing announces it
            await trio.lowlevel.checkpoint()
    # Its answer comes after the commit of the scavenge.
    await conn.append("orders", NewEvent("Placed"))


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")
@pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o640, 0o640)])
async def test_new_and_public_files_become_private(path, before, after):
    async with connected(path):
        assert modes(path) == {0o600}
    path.chmod(before)
    async with connected(path):
        assert modes(path) == {after}


async def test_scavenged_events_leave_the_file_and_its_log(path):
    async with connected(path) as conn:
        await conn.append("person-1", NewEvent("Moved", ADDRESS))
        assert holders(path)
        await erase(conn)
        assert holders(path) == []


async def test_a_reader_of_the_file_only_delays_that(path, monkeypatch):
    monkeypatch.setattr("trio_extreme.embedded.storage.sqlite_file._BUSY_TIMEOUT", 0.05)
    async with connected(path) as conn:
        await conn.append("person-1", NewEvent("Moved", ADDRESS))
        with closing(sqlite3.connect(path)) as reader:
            reader.executescript("BEGIN; SELECT count(*) FROM events;")
            await erase(conn)
        await conn.append("orders", NewEvent("Placed"))
        assert holders(path) == []
