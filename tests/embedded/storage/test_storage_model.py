"""The SQLite storage behaves like the one in memory under random writes, removals, commits and crashes."""

from itertools import islice
from random import Random

import pytest

from tests.embedded.raw_client import new_event
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, make_event, make_record
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.embedded.storage.storage import Batch, MemoryStorage
from trio_extreme.embedded.versions import find_version

STREAMS = ["people", "orders", "ђурђевак", "$$people", "x" * 300]
TRANSACTIONS = [7, 8]
VERSION = find_version("4.1.1")


class Pair:
    """Both storages. `history` rebuilds the one in memory after a crash."""

    def __init__(self, path, random):
        self.path = path
        self.random = random
        self.file = SqliteStorage(path, VERSION)
        self.memory = MemoryStorage()
        self.history = []
        self.in_flight = None

    # Steps

    def write(self):
        """Add a random batch of events, tombstones and marks."""
        batch = Batch(self.memory)
        numbers = {stream: self.memory.last_number(stream) for stream in STREAMS}
        for stream in self.random.choices(STREAMS, k=self.random.randrange(5)):
            if numbers[stream] == WIDE_TOMBSTONE:
                continue
            is_tombstone = self.random.random() < 0.03
            numbers[stream] = WIDE_TOMBSTONE if is_tombstone else numbers[stream] + 1
            size = self.random.randrange(1, 500)
            batch.write(make_record(batch.end, size, make_event(stream, numbers[stream], new_event(), batch.end)))
        if self.random.random() < 0.3:
            batch.mark(self.random.randrange(1, 100), commits=self.random.random() < 0.5)
        self._add(batch)

    def write_in_transaction(self):
        batch = Batch(self.memory)
        for _ in range(self.random.randrange(1, 4)):
            batch.mark(100, self.random.choice(TRANSACTIONS), self.random.randbytes(3), commits=False)
        self._add(batch)

    def commit_transaction(self):
        positions = [mark.position for mark in self.memory.transaction(self.random.choice(TRANSACTIONS))]
        stream = self.random.choice(STREAMS)
        last = self.memory.last_number(stream)
        taken = {record.position for record in self.log(self.memory)}
        if last == WIDE_TOMBSTONE or taken.intersection(positions):
            return
        batch = Batch(self.memory)
        commit = batch.mark(60)
        for number, position in enumerate(positions, last + 1):
            event = make_event(stream, number, new_event(), position)
            batch.write(make_record(position, 100, event, (commit, batch.end)))
        self._add(batch)

    def remove(self):
        """Commit before and after, because removed events stay visible until then."""
        self.settle()
        self.commit()
        self.settle()
        records = [record for record in self.log(self.memory) if self._is_removable(record)]
        removed = self.random.sample(records, min(len(records), self.random.randrange(1, 4)))
        if removed:
            # It is not counted as a change, so it becomes a part of the last one.
            self.history[-1][1].extend(removed)
            self.memory.remove(removed)
            self.file.remove(removed)
        self.commit()
        self.settle()

    def _is_removable(self, record):
        last = self.memory.last_event(record.stream)
        if self.memory.last_number(record.stream) == WIDE_TOMBSTONE:
            return record.number != WIDE_TOMBSTONE
        return last is not None and record.number != last.number

    def commit(self):
        """Begin a commit; it is settled later, or at once, or lost in between."""
        if self.in_flight is None:
            self.in_flight = self.file.take()
            if self.random.random() < 0.5:
                self.file.commit(self.in_flight)

    def settle(self):
        if self.in_flight is not None:
            self.file.commit(self.in_flight)
            self.file.settle(self.in_flight)
            self.in_flight = None

    def crash(self):
        self.file.crash()
        self._rebuild_memory(self.file.written)

    def reopen(self):
        """Close or kill the storage, and open it again."""
        if self.random.random() < 0.5:
            self.file.close()
        else:
            if self.in_flight and self.in_flight.is_committed:
                self.file.settle(self.in_flight)
            self.file._resources.close()
            self._rebuild_memory(self.file.durable)
        self.in_flight = None
        self.file = SqliteStorage(self.path, VERSION)
        self.file.written = self.file.durable = len(self.history)

    def _add(self, batch):
        self.history.append((batch, []))
        self.memory.add(batch)
        self.file.add(batch)
        assert self.file.written == len(self.history)

    def _rebuild_memory(self, changes):
        del self.history[changes:]
        self.memory = MemoryStorage()
        for batch, removed in self.history:
            self.memory.add(batch)
            self.memory.remove(removed)

    # Observations

    @staticmethod
    def log(storage):
        return storage.forward(LogPosition(0, 0), 10_000)

    def observe(self, storage):
        random = Random(storage.end)
        positions = [LogPosition(0, 0), LogPosition(storage.end, storage.end)]
        positions += [LogPosition(*sorted(random.choices(range(storage.end + 1), k=2), reverse=True)) for _ in range(4)]
        positions += [LogPosition(record.commit, record.position) for record in self.log(storage)[:3]]
        positions += [LogPosition(record.commit_end, record.end) for record in self.log(storage)[-3:]]
        counts = [-1, 0, 1, 3, 1000]
        begin = random.randrange(storage.end + 1)
        return [
            (storage.end, storage.last, sorted(set(storage.streams("")))),
            [(storage.last_number(stream), storage.last_event(stream)) for stream in [*STREAMS, "none"]],
            [list(storage.events(stream, 0, 2**63 + 5)) for stream in [*STREAMS, "none"]],
            [list(storage.events(stream, 2, 4)) for stream in STREAMS],
            [storage.event(stream, 1) for stream in STREAMS],
            [list(storage.forward(position, random.choice(counts))) for position in positions],
            [list(storage.backward(position, random.choice(counts))) for position in positions],
            [list(storage.transaction(number)) for number in (0, *TRANSACTIONS)],
            [position for position in islice(range(begin, storage.end), 300) if storage.begins(position)],
        ]


STEPS = {
    Pair.write: 10,
    Pair.write_in_transaction: 3,
    Pair.commit_transaction: 3,
    Pair.remove: 1,
    Pair.commit: 4,
    Pair.settle: 4,
    Pair.crash: 2,
    Pair.reopen: 1,
}


def run_steps(path, seed):
    random = Random(seed)
    pair = Pair(path, random)
    try:
        for step in random.choices(list(STEPS), list(STEPS.values()), k=60):
            step(pair)
            assert pair.observe(pair.memory) == pair.observe(pair.file)
    finally:
        pair.file._resources.close()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_both_storages_agree(tmp_path, seed):
    run_steps(tmp_path / "node.db", seed)


@pytest.mark.long
def test_both_storages_agree_for_many_seeds(tmp_path, scale):
    for seed in range(1000, 1000 + scale * 200):
        run_steps(tmp_path / f"{seed}.db", seed)
