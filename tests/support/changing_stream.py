"""A stream that changes while it is read, at moments that are drawn from a seed.

The node is not patched. The changes come from a second connection, after a random number of the scheduler's turns. A
step or a page takes several turns, so they fall between any two of them.
"""

from contextlib import asynccontextmanager
from datetime import timedelta
from random import Random

import trio
from trio.testing import MockClock

from tests.simulation.determinism import run_deterministically
from tests.support.turns import pass_turns
from trio_extreme import ANY, NewEvent, open_connection
from trio_extreme.embedded import open_node

NAME = "account"
MAX_AGE = 1_000_000


class ChangingStream:
    """Each event holds its own number as `amount`, so a state is a range of numbers."""

    def __init__(self, random):
        self.random = random
        self.time = 1_700_000_000
        self.first = 0
        self.end = 0
        self.is_deleted = False
        self.is_tombstoned = False
        #: The visible numbers at the start of `changing`, and after each change.
        self.states = []
        #: The time and the last number of each append.
        self.appends = []
        self.writer = None
        self._has_max_age = False

    async def limit_age(self):
        await self.writer.update_metadata(NAME, max_age=timedelta(seconds=MAX_AGE))
        self._has_max_age = True

    async def fill(self, count):
        """Append events before the changes begin, a second later than the previous ones."""
        self.time += 1
        await self._append(count)

    async def _append(self, count=None):
        numbers = range(self.end, self.end + (count or self.random.choice([1, 3, 40])))
        await self.writer.append(NAME, [NewEvent.json("Deposited", {"amount": number}) for number in numbers])
        self.end = numbers.stop
        self.is_deleted = False
        self.appends.append((self.time, numbers[-1]))

    async def _truncate(self):
        self.first = self.random.choice([self.end, self.random.randint(self.first, self.end)])
        await self.writer.update_metadata(NAME, truncate_before=self.first)

    async def _expire(self):
        if self._has_max_age:
            self.time = max(self.time, self.random.choice(self.appends)[0] + MAX_AGE + 0.5)
            self.first = max([self.first, *(last + 1 for time, last in self.appends if time + MAX_AGE < self.time)])

    async def _delete(self):
        self.is_tombstoned = self.random.random() < 0.2
        await self.writer.delete_stream(NAME, expected=ANY, hard=self.is_tombstoned)
        self.first = self.end
        self.is_deleted = True
        self._has_max_age = False

    async def _change(self):
        changes = [self._append, self._truncate, self._expire, self._delete]
        for _ in range(self.random.randint(1, 4)):
            await pass_turns(self.random.randrange(self.random.choice([5, 30, 120])))
            await (self._append if self.is_deleted else self.random.choice(changes))()
            if self.is_tombstoned:
                return
            self.states.append(range(self.first, self.end))

    @asynccontextmanager
    async def changing(self):
        """Append to the stream, truncate it, let it expire, delete it and recreate it during the block."""
        self.states = [range(self.first, self.end)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._change)
            await pass_turns(self.random.randrange(15))
            yield


def run_seeds(seeds, version, check):
    """Return the results of `check(conn, stream)` for each seed, each on a new node."""
    results = []

    async def main():
        stream = ChangingStream(Random(seed))
        page_size = stream.random.choice([20, 70, 500])
        async with (
            open_node(port=None, version=version, now=lambda: stream.time) as node,
            open_connection(node.settings, connect=node.connect) as stream.writer,
            open_connection(node.settings.replace(page_size=page_size), connect=node.connect) as conn,
        ):
            await stream.limit_age()
            with trio.fail_after(60):
                results.append(await check(conn, stream))

    for seed in seeds:
        try:
            run_deterministically(seed, MockClock(), main)
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise
    return results
