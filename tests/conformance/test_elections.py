"""A program that appends, subscribes and shares a group, while its cluster loses one master after another."""

from random import Random

import pytest
import trio

from trio_extreme import NO_STREAM, NewEvent, PersistentSettings, Settings, open_connection
from trio_extreme.embedded import open_cluster
from trio_extreme.embedded.versions import VERSIONS

SOON = 1.0
"""Seconds after an election in which an append has to succeed."""


class Program:
    """Any error in it ends the test: an `OutcomeUnknown` would say that the new master was not asked."""

    def __init__(self, connection, nursery):
        self._connection = connection
        self._wrote = trio.lowlevel.ParkingLot()
        self.orders = 0
        self.written = 0
        self.read = []
        self.handled = set()
        for task in (self._order, self._append, self._read, self._handle):
            nursery.start_soon(task)

    async def _order(self):
        """Create streams, which must not be there yet."""
        while True:
            await self._connection.append(f"order-{self.orders}", NewEvent("placed"), expected=NO_STREAM)
            self.orders += 1
            await trio.sleep(0.07)

    async def _append(self):
        """Append to one stream at its end."""
        while True:
            expected = self.written - 1 if self.written else NO_STREAM
            await self._connection.append("log", NewEvent("noted"), expected=expected)
            self.written += 1
            self._wrote.unpark_all()
            await trio.sleep(0.05)

    async def _read(self):
        async with self._connection.subscribe("log") as events:
            async for event in events:
                self.read.append(event.number)

    async def _handle(self):
        async with self._connection.subscribe_persistent("log", "group") as events:
            async for event in events:
                self.handled.add(event.number)
                await events.ack(event)

    async def wait_for_append(self):
        await self._wrote.park()


@pytest.mark.parametrize(
    ("version", "changes"), [("23.10", 4), *(pytest.param(version, 20, marks=pytest.mark.long) for version in VERSIONS)]
)
@pytest.mark.slow
async def test_a_program_outlives_its_masters(version, changes, autojump_clock):
    random = Random(version)
    async with open_cluster(3, port=None, version=version, random=random) as cluster:
        nodes = [node.settings.web_endpoint for node in cluster.nodes]
        settings = Settings(nodes=nodes, username="admin", password="changeit")
        async with open_connection(settings, connect=cluster.connect) as connection, trio.open_nursery() as nursery:
            await connection.create_persistent("log", "group", PersistentSettings(start_from=0))
            program = Program(connection, nursery)
            for change in range(changes):
                await trio.sleep(random.uniform(0, 2))
                old = await cluster.wait_for_master()
                old.faults.restart(3, graceful=change % 2 == 0)
                # A graceful stop takes a moment.
                await trio.sleep(0.2)
                assert await cluster.wait_for_master() is not old
                with trio.fail_after(SOON):
                    await program.wait_for_append()
                await trio.sleep(2)
            nursery.cancel_scope.cancel()
        numbers = list(range(program.written))
        async with open_connection(settings, connect=cluster.connect) as connection:
            assert [event.number async for event in connection.read_stream("log")][: len(numbers)] == numbers
    assert program.read[: len(numbers)] == numbers[: len(program.read)]
    assert program.handled >= set(numbers[:-5])
    assert program.orders > changes
