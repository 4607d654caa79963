"""Whenever a node is killed, the power fails or the disk is full, every acknowledged event is in its file."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import trio

from tests.embedded.raw_client import append, connect_raw, new_event
from tests.embedded.storage.disk import Disk
from tests.embedded.storage.persisting import open_file
from trio_extreme.embedded import StorageError, open_node, run_inline
from trio_extreme.embedded.storage.sqlite_writer import Writer
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.slow

STREAMS = 5


@pytest.fixture(autouse=True)
def frequent_checkpoints(monkeypatch):
    """SQLite copies the write-ahead log into the file every few appends, and not every 4 MB."""
    initialize = Writer.__init__

    def initialize_with_small_log(self, path, db):
        initialize(self, path, db)
        db.execute("PRAGMA wal_autocheckpoint = 30")

    monkeypatch.setattr(Writer, "__init__", initialize_with_small_log)


async def ask(node, command, message):
    """Return the answer, or None if the node ends before it comes."""
    with suppress(trio.BrokenResourceError, ConnectionRefusedError):
        return await (await connect_raw(node)).ask(command, message)


async def write(path, random, acknowledged):
    """Run concurrent appends and a scavenge, and record the acknowledged appends."""

    async def append_some(node, stream):
        for _ in range(random.randrange(1, 12)):
            events = [new_event(data=random.randbytes(random.choice((10, 500, 9000)))) for _ in range(3)]
            reply = await ask(node, Command.WRITE_EVENTS, append(stream, events))
            if reply is None:
                return
            acknowledged.append((stream, reply.message.first_event_number, [event.event_id for event in events]))

    async with open_node(port=None, path=path, run_sync=run_inline, random=random) as node:
        async with trio.open_nursery() as nursery:
            for stream in random.sample(range(STREAMS), 3):
                nursery.start_soon(append_some, node, f"stream-{stream}")
        # The last event of stream-4 is the only one that must stay.
        metadata = new_event("$metadata", b'{"$maxCount":1}')
        await ask(node, Command.WRITE_EVENTS, append("$$stream-4", [metadata]))
        await ask(node, Command.SCAVENGE_DATABASE, b"")


def check(path, acknowledged):
    """Assert that the file has every acknowledged append, and no partial one."""
    with open_file(path) as store:
        found = {f"stream-{number}": store.records(f"stream-{number}") for number in range(STREAMS)}
        for stream, first, ids in acknowledged:
            if stream != "stream-4":
                assert [record.id for record in found[stream][first : first + len(ids)]] == ids
            assert store.last_number(stream) >= first + len(ids) - 1
        for stream, records in found.items():
            assert (store.last_number(stream) + 1) % 3 == 0
            assert stream == "stream-4" or [record.number for record in records] == list(range(len(records)))
            assert all(store.storage.begins(record.commit) for record in records)


async def crash(folder, seed):
    """Return the files and the acknowledged appends for a crash before each disk operation."""
    random, disk = Random(seed), Disk()
    acknowledged, crashes = [], []

    def take_snapshot():
        files = disk.after_kill() if random.random() < 0.5 else disk.after_power_cut(random)
        crashes.append((files, len(acknowledged)))

    disk.on_operation = take_snapshot
    with disk.in_use():
        for _ in range(3):
            await write(folder / "node.db", random, acknowledged)
    # Before that, the file is not complete, and has another name.
    complete = next(index for index, (files, _) in enumerate(crashes) if str(folder / "node.db") in files)
    return [(files, acknowledged[:count]) for files, count in crashes[complete:]]


def check_crash(files, acknowledged, folder):
    folder.mkdir()
    for name, content in files.items():
        (folder / Path(name).name).write_bytes(content)
    check(folder / "node.db", acknowledged)


async def fill_disk(path, seed):
    """Write until the disk is full at a random moment, then check the file."""
    random, disk = Random(seed), Disk()
    acknowledged = []
    full = random.randrange(20, 600)

    def fill():
        disk.is_full = disk.operations >= full

    disk.on_operation = fill
    with disk.in_use(), suppress(StorageError):
        for _ in range(3):
            await write(path, random, acknowledged)
    check(path, acknowledged)
    return disk.is_full


async def test_a_crash_loses_nothing_that_was_acknowledged(tmp_path, autojump_clock):
    crashes = await crash(tmp_path, seed=1)
    for index, (files, acknowledged) in enumerate(Random(1).sample(crashes, 50)):
        check_crash(files, acknowledged, tmp_path / str(index))


async def test_a_full_disk_loses_nothing_that_was_acknowledged(tmp_path, autojump_clock):
    assert sum([await fill_disk(tmp_path / f"{seed}.db", seed) for seed in range(10)]) > 4


@pytest.mark.long
async def test_thousands_of_crashes(tmp_path, autojump_clock):
    count = 0
    for seed in range(1000, 1100):
        folder = tmp_path / str(seed)
        folder.mkdir()
        for files, acknowledged in await crash(folder, seed):
            check_crash(files, acknowledged, folder / str(count))
            count += 1
        if count >= 2000:
            break
    assert count >= 2000


@pytest.mark.long
async def test_many_full_disks(tmp_path, autojump_clock, scale):
    seeds = range(1000, 1000 + scale * 400)
    assert sum([await fill_disk(tmp_path / f"{seed}.db", seed) for seed in seeds]) > len(seeds) / 2
