"""In a seeded history, each built-in index yields what its filter finds in the log.

The histories stay within the documented limits: the first event is never scavenged, and no batch ends inside a
transaction.
"""

from random import Random

import pytest

from tests.support.indexes import FILTERS, GENERATIONS, connect, follow, in_log, open_with_tcp, read, shrink_batches
from tests.support.listening import Seen, listen, running
from tests.support.scavenged import scavenge
from trio_extreme import ALL, ANY, Filter, MemoryCheckpoints, NewEvent, Position

pytestmark = pytest.mark.usefixtures("autojump_clock")

BATCH = 6
SEEDS = [0, *(pytest.param(seed, marks=[pytest.mark.slow, pytest.mark.long]) for seed in range(1, 25))]


class History:
    """Appends, flushes and scavenges at random."""

    def __init__(self, node, tcp, random, *, transactions):
        self._node = node
        self._tcp = tcp
        self._random = random
        self._streams = []
        self._actions = [self.append] * 4 + [self._restart, self._scavenge] + [self._transact] * 2 * transactions

    async def advance(self):
        for action in self._random.choices(self._actions, k=5):
            await action()

    async def append(self):
        await self._tcp.append(self._name_stream(), self._make_events())

    def _name_stream(self):
        category = self._random.choice(["order", "order", "order", "orders", "$order"])
        self._streams.append(f"{category}-{self._random.getrandbits(40)}")
        return self._streams[-1]

    def _make_events(self):
        count = self._random.choice([1, 2, 3 * BATCH])
        return [NewEvent(type_) for type_ in self._random.choices(["Placed", "Paid", "$note"], [6, 2, 1], k=count)]

    async def _restart(self):
        self._node.faults.restart()
        await self._tcp.ping()

    async def _scavenge(self):
        self._random.shuffle(self._streams)
        for _ in range(min(2, len(self._streams))):
            await self._tcp.delete_stream(self._streams.pop(), expected=ANY, hard=True)
        await scavenge(self._tcp)

    async def _transact(self):
        async with self._tcp.transaction(self._name_stream(), expected=ANY) as transaction:
            for _ in range(self._random.randint(1, 2)):
                await transaction.write(self._make_events())
                await self.append()


async def compare_reads(node, tcp, name, random):
    index = Filter.by_index(name)
    expected = await in_log(tcp, name)
    start = random.choice(expected)
    at = expected.index(start)
    page_size = random.choice([None, 2, 7])
    count = random.choice([None, 1, BATCH + 1])
    commit = Position(start.commit, 0)
    for way, options, wanted in (
        (read, {}, expected),
        (read, {"backwards": True, "count": count}, expected[::-1][:count]),
        (read, {"start": start, "count": count}, expected[at:][:count]),
        (read, {"start": start, "backwards": True}, expected[:at][::-1]),
        (read, {"start": commit}, [position for position in expected if position > commit]),
        (follow, {"after": start}, expected[at + 1 :]),
    ):
        async with connect(node) as conn:
            assert await way(conn, index, page_size=page_size, **options) == wanted, (name, page_size, options)


async def resume_listener(node, history, name, checkpoints, handled):
    """Run a listener in a new process, and check that it handles exactly the events that are new to it."""
    seen = Seen()
    async with connect(node) as conn:
        listener = listen(conn, seen, ALL, filter=Filter.by_index(name), checkpoints=checkpoints, name=name)
        async with running(listener):
            await history.append()
            await listener.catch_up()
        assert seen.checkpoints == [one for one in await in_log(conn, name) if (name, one) not in handled], name
    handled.update((name, one) for one in seen.checkpoints)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("transactions", [False, True], ids=["small batches", "transactions"])
@pytest.mark.parametrize("version", GENERATIONS)
async def test_an_index_has_the_events_of_its_filter(version, transactions, seed, monkeypatch, autojump_clock):
    random = Random(seed)
    shrink_batches(monkeypatch, 2000 if transactions else BATCH, flush=5 * BATCH)
    checkpoints = MemoryCheckpoints()
    handled = set()
    async with open_with_tcp(version) as (node, tcp):
        await tcp.append("order-first", NewEvent("Placed"))
        history = History(node, tcp, random, transactions=transactions)
        for compared in random.sample(list(FILTERS), 3):
            await history.advance()
            await compare_reads(node, tcp, compared, random)
            for name in FILTERS:
                await resume_listener(node, history, name, checkpoints, handled)
