"""With a file, states and emitted events survive a kill, and nothing is emitted twice."""

import json
import sys
from pathlib import Path
from random import Random
from subprocess import PIPE, Popen

import pytest
import trio

from tests.support.administering import admin_of
from trio_extreme import ANY, NewEvent, open_connection
from trio_extreme.embedded import open_node, run_inline

QUERY = """fromCategory('order').foreachStream().when({
    $init: () => ({n: 0}),
    $any: (s, e) => { if (++s.n % 3 == 0) emit('thirds', 'Third', {stream: e.streamId, n: s.n, id: Math.random()}); },
})"""
STREAMS = [f"order-{number}" for number in range(4)]
SERVE = "from tests.embedded.projections.own.test_persisted import *; trio.run(write_for_ever, sys.argv[1])"


def events(count):
    return [NewEvent("placed", b"1") for _ in range(count)]


async def check(node):
    """Compare the states and the output with the events that the log has."""
    await node.wait_for_projections()
    async with open_connection(node.settings, connect=node.connect) as conn, admin_of(node, "http") as admin:
        emitted = [json.loads(event.data) async for event in conn.read_stream("thirds")]
        for stream in STREAMS:
            count = await conn.last_number(stream) + 1
            assert await admin.projection_state("p", partition=stream) == {"n": count}
            assert [one["n"] for one in emitted if one["stream"] == stream] == list(range(3, count + 1, 3))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))])
async def test_crashes_at_any_moment(tmp_path, seed, autojump_clock):
    random = Random(seed)

    async def slow_disk(function, *arguments):
        await trio.sleep(0.005)
        return function(*arguments)

    options = {"port": None, "version": "23.10", "path": tmp_path / "node.db", "projections": True}
    async with open_node(**options, run_sync=slow_disk) as node:
        async with admin_of(node, "http") as admin:
            await admin.create_projection("p", QUERY, emit=True)
        for _ in range(6):
            async with open_connection(node.settings, connect=node.connect) as conn:
                for stream in STREAMS:
                    await conn.append(stream, events(random.randint(1, 4)))
            await trio.sleep(random.uniform(0, 0.015))
            node.faults.restart()
        await check(node)


async def test_a_state_that_was_shown_survives_although_its_events_do_not(tmp_path, autojump_clock):
    options = {"port": None, "version": "23.10", "path": tmp_path / "node.db", "projections": True}
    async with open_node(**options, run_sync=run_inline) as node, admin_of(node, "http") as admin:
        await admin.create_projection("p", "fromStream('a').when({$init: () => 0, $any: n => n + 1})")
        await admin.create_projection("deleted", "fromAll().when({})")
        await admin.delete_projection("deleted")
        async with open_connection(node.settings, connect=node.connect) as conn:
            await conn.append("a", events(2))
            await node.wait_for_projections()
            assert await admin.projection_state("p") == 2
            await conn.delete_stream("a", expected=ANY)
    async with open_node(**options, run_sync=run_inline) as node, admin_of(node, "http") as admin:
        assert await admin.projection_state("p") == 2
        await node.wait_for_projections()
        assert [(one.name, one.status) for one in await admin.projections()][5:] == [("p", "Running")]


async def write_for_ever(path):
    async with (
        open_node(port=None, version="23.10", path=path, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        admin_of(node, "http") as admin,
    ):
        await admin.ensure_projection("p", QUERY, emit=True)
        while True:
            for stream in STREAMS:
                await conn.append(stream, events(5))
            sys.stdout.write("\n")
            sys.stdout.flush()


@pytest.mark.long
async def test_real_kills(tmp_path):
    path = tmp_path / "node.db"

    def run_and_kill(rounds):
        with Popen([sys.executable, "-c", SERVE, str(path)], cwd=Path(__file__).parents[4], stdout=PIPE) as process:
            for _ in range(rounds):
                assert process.stdout.readline()
            process.kill()

    for rounds in (30, 3, 17, 8):
        await trio.to_thread.run_sync(run_and_kill, rounds)
    async with open_node(port=None, version="23.10", path=path, projections=True) as node:
        await check(node)
