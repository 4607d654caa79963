"""Days on which streams are soft-deleted and recreated again and again, over both protocols.

After each recreation, the node says for a moment that the stream is missing, and skips some pushes. Connections are cut
at random, often in that moment. A stream is deleted only when its consumers have everything, so they must see each
event.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

import trio

from tests.simulation.day import Day, wall_clock
from tests.soak.consumers import until
from tests.support.helpers import assert_nothing_left
from tests.support.service_user import ADMIN, USERS
from trio_extreme import ANY, Aggregates, Connection, Event, EventTypes, Listener, MemoryCheckpoints, NewEvent
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import Node, open_node
from trio_extreme.engine.engine import Engine

VERSIONS = ("3.9.4", "4.1.1", "23.10", "26.1", "26.2")
STREAMS = ("cart-1", "cart-2", "cart-3")
ROUNDS = 8
LONGEST_MOMENT = 0.041
"""The most seconds for which a real server has hidden a recreated stream."""
PATIENCE = 30.0


def simulate_recreations(seed: int) -> Day:
    """Run the day of this seed. It counts recreations, those with skipped pushes, and cuts."""
    return _RecreationDay(seed).run()


@dataclass
class Added:
    """The only type of event."""


_TYPES = EventTypes(Added)


class _RecreationDay(Day):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, "recreate")
        self._node: Node
        # The fault is made for the size of one append.
        self._recreating = trio.Lock()

    async def play(self) -> None:
        random = self.random_source("node")
        version = random.choice(VERSIONS)
        login = self.draw_login()
        async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as self._node:
            await self.provision(self._node, login)
            async with open_engine(self._make_engine(login)) as conn:
                async with trio.open_nursery() as nursery:
                    for stream in STREAMS:
                        nursery.start_soon(self._use, conn, stream)
                assert_nothing_left(conn)

    def _make_engine(self, login: str) -> Engine:
        settings = self._node.settings.replace(username=login, reconnect_delay=0.005)
        random = self.random_source("client")
        return Engine(settings, self._node.connect, transport_for(settings), rng=random, now=wall_clock)

    async def _use(self, conn: Connection, stream: str) -> None:
        subscribed: list[int] = []
        handled: list[int] = []

        async def subscribe() -> None:
            async with conn.subscribe(stream) as events:
                async for event in events:
                    subscribed.append(event.number)  # noqa: PERF401 - the loop never ends

        async def handle(event: Event) -> None:
            handled.append(event.number)

        last = (await conn.append(stream, NewEvent.json("Added", {}))).last
        random = self.random_source("writer", of=stream)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(subscribe)
            # The day itself must find a gap, which would otherwise stop the listener.
            nursery.start_soon(Listener(conn, stream, handle, checkpoints=MemoryCheckpoints(), whole_history=False).run)
            for _ in range(ROUNDS):
                if not await self._wait_for(stream, last, (subscribed, handled)):
                    break
                await conn.delete_stream(stream, expected=ANY, credentials=ADMIN)
                await trio.sleep(random.uniform(0, 0.5))
                last = await self._recreate(conn, stream, last, random)
            else:
                await self._wait_for(stream, last, (subscribed, handled))
            nursery.cancel_scope.cancel()

    async def _recreate(self, conn: Connection, stream: str, hidden: int, random: Random) -> int:
        """Append to a stream that was deleted after the number `hidden`, and return its new last number."""
        count = random.randint(1, 100)
        # Servers always push the last event.
        skipped = range(*sorted((random.randrange(count), random.randrange(count))))
        self.trace.note("weather", f"{count} events recreate {stream}, without {skipped}")
        self.counts["recreations"] += 1
        self.counts["with skipped pushes"] += bool(skipped)
        events = [NewEvent.json("Added", {}) for _ in range(count)]
        async with self._recreating:
            self._node.faults.delay_recreation(random.uniform(0, LONGEST_MOMENT), skipped=skipped)
            last = (await conn.append(stream, events, expected=hidden)).last
        if random.random() < 0.3:
            self.counts["cuts"] += 1
            self._node.faults.kill_connections()
        counting = Aggregates(conn, _TYPES, initial=int, evolve=lambda total, _: total + 1, whole_history=False)
        if (found := await counting.load(stream)) != (count, last):
            self.trace.problem(f"a command found {found} in {stream}, which has {count} events up to {last}")
        return last

    async def _wait_for(self, stream: str, last: int, consumers: Sequence[list[int]]) -> bool:
        with trio.move_on_after(PATIENCE):
            await until(lambda: all(last in numbers for numbers in consumers))
        wanted = list(range(last + 1))
        for numbers in consumers:
            if numbers != wanted:
                self.trace.problem(f"a consumer of {stream} lacks {sorted(set(wanted) - set(numbers))}, or has more")
                return False
        return True
