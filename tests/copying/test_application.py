"""An application that moves, or is restored, while things are killed ends like one that stays where it is."""

from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest
import trio

from tests.copying.application import LISTENERS, Shop, persist
from tests.copying.conftest import Clock
from trio_extreme import START, open_connection, open_copier
from trio_extreme.cli import export
from trio_extreme.cli.moving.backups import _check_fields
from trio_extreme.cli.shared.event_json import parse_event
from trio_extreme.copying import move_checkpoints
from trio_extreme.copying.copier import open_admitted
from trio_extreme.copying.reading.backup import open_backup
from trio_extreme.copying.selection import Selection
from trio_extreme.copying.writing.admission import Admission
from trio_extreme.embedded import open_node

BACKLOG = 3
"""Steps that are written after the consumers have stopped."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize(
        ("kills", "seed"), [(5, 0), *(pytest.param(100, seed, marks=pytest.mark.long) for seed in (1, 2))]
    ),
    pytest.mark.versions("26.1"),
    pytest.mark.node_options(projections=True),
]


def connect(node):
    return open_connection(node.connection_string, connect=node.connect)


async def stay(seed, steps):
    """Return the result of a shop that never moves."""
    shop, clock = Shop(seed), Clock()
    async with open_node(port=None, projections=True, now=clock) as node, connect(node) as conn:
        await shop.set_up(conn, clock)
        async with shop.consuming(conn):
            await shop.write(conn, steps)
        result = await shop.result(conn)
    assert all(result.values())
    return result


async def kill(random, kills, nodes, work):
    """Run `work` once or twice at a time, and kill it or a node this often."""
    while kills > 0:
        for node in nodes:
            # Without latency, a mock clock only ever interrupts a copy that is idle.
            node.faults.delay(random.choice((0.003, 0.01, 0.03)))
        async with trio.open_nursery() as nursery:
            for _ in range(random.choice((1, 1, 2))):
                nursery.start_soon(work)
            await trio.sleep(random.uniform(0.2, 2))
            if kills > 1 and random.random() < 0.5:
                random.choice(nodes).faults.restart(random.uniform(0, 1))
                kills -= 1
                await trio.sleep(random.uniform(0.2, 2))
            nursery.cancel_scope.cancel()
            kills -= 1
    for node in nodes:
        node.faults.delay(0)


async def follow(source, target):
    async with connect(source) as old, connect(target) as new, open_copier(old, new):
        await trio.sleep_forever()


async def test_a_move_there_and_back(servers, kills, seed):
    shop, random, steps = Shop(seed), Random(seed), kills + 4
    await shop.set_up(servers.old, servers.old_clock)
    old, new = (servers.old, servers.old_node), (servers.new, servers.new_node)
    await shop.write(servers.old, steps)
    for (source, from_node), (target, to_node), share in ((old, new, kills - kills // 2), (new, old, kills // 2)):
        async with shop.consuming(source), trio.open_nursery() as nursery:
            nursery.start_soon(shop.write, source, steps, 0.3)
            await kill(random, share, (from_node, to_node), partial(follow, from_node, to_node))
        await shop.write(source, BACKLOG)
        async with open_copier(source, target) as copier:
            assert await copier.cut_over() == []
        await move_checkpoints(source, target, shop.checkpoints, LISTENERS)
    async with shop.consuming(servers.old):
        await shop.write(servers.old, BACKLOG)
    assert await shop.result(servers.old) == await stay(seed, 3 * (steps + BACKLOG))


@asynccontextmanager
async def restoring(backup, node):
    options = {"keep_order": True, "renumber": False, "emitted": False, "merge": False, "notice": len}
    async with (
        connect(node) as conn,
        open_admitted(backup, conn, Admission(selection=Selection(), **options), None) as copier,
    ):
        yield copier


async def test_a_restore(servers, kills, seed, monkeypatch):
    """The command line needs threads and sockets, so this calls what is below it."""
    shop, random, steps = Shop(seed), Random(seed), kills + 10
    await shop.set_up(servers.old, servers.old_clock)
    async with shop.consuming(servers.old):
        await shop.write(servers.old, steps)
    await shop.write(servers.old, BACKLOG)
    await trio.sleep(1)

    async def restore():
        async with restoring(backup, servers.new_node) as copier:
            assert await persist(copier.cut_over) == []

    async def write(lines):
        for line in lines.decode().splitlines():
            backup.add(*_check_fields(*parse_event(line)))

    with open_backup() as backup:
        monkeypatch.setattr(export, "write", write)
        await export._export_log(servers.old, START, None, exclude_system=False)
        backup.finish()
        await kill(random, kills, [servers.new_node], restore)
        await restore()
        await move_checkpoints(backup, servers.new, shop.checkpoints, LISTENERS)
    async with shop.consuming(servers.new):
        await shop.write(servers.new, steps)
    assert await shop.result(servers.new) == await stay(seed, 2 * steps + BACKLOG)
