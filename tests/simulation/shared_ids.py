"""Days of a healthy group whose events share ids and have mixed sizes, over both protocols.

Nothing breaks. Replicas of a `GroupListener` are deployed while writes go on, some calls are slow, and some joins are
confirmed late. Every event must be handled, and none may be parked.
"""

from random import Random
from uuid import UUID

import trio

from tests.simulation.day import Day, wall_clock
from tests.soak.consumers import until
from tests.support.helpers import assert_nothing_left
from tests.support.service_user import ADMIN, USERS
from trio_extreme import ALL, START, Connection, GroupListener, NewEvent, PersistentEvent, PersistentSettings
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import Node, open_node
from trio_extreme.engine.engine import Engine
from trio_extreme.wire.commands import Command

VERSIONS = ("4.1.1", "23.10", "26.1", "26.2")
BURSTS = 6
BUFFER_BYTES = 200_000
PATIENCE = 120.0


def simulate_shared_ids(seed: int) -> Day:
    """Run the day of this seed. It counts shared ids, large events, stops and late joins."""
    return _SharedIdDay(seed).run()


class _SharedIdDay(Day):
    timeout = 600.0

    def __init__(self, seed: int) -> None:
        super().__init__(seed, "ids")
        self._node: Node
        self._stream = "account-0"
        self._written: set[tuple[str, int]] = set()
        self._handled: set[tuple[str, int]] = set()
        self._is_calm = False

    async def play(self) -> None:
        random = self.random_source("node")
        version = random.choice(VERSIONS)
        login = self.draw_login()
        async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as self._node:
            await self.provision(self._node, login)
            if self._node.settings.grpc and random.random() < 0.4:
                self._stream = ALL
            self._node.faults.delay(random.choice((0.001, 0.03)))
            async with open_engine(self._make_engine(login, "writer")) as conn:
                await conn.create_persistent(self._stream, "g", PersistentSettings(start_from=START), credentials=ADMIN)
                async with trio.open_nursery() as nursery:
                    for number in range(random.randint(1, 2)):
                        nursery.start_soon(self._deploy, login, f"replica {number}")
                    await self._write(conn, self.random_source("events"))
                    self._is_calm = True
                    with trio.move_on_after(PATIENCE):
                        await until(lambda: self._written <= self._handled)
                    nursery.cancel_scope.cancel()
                if lost := self._written - self._handled:
                    self.trace.problem(f"nobody has handled {sorted(lost)}")
                if (
                    await conn.last_number(f"$persistentsubscription-{self._stream}::g-parked", credentials=ADMIN)
                    is not None
                ):
                    self.trace.problem("events were parked")
                assert_nothing_left(conn)

    def _make_engine(self, login: str, name: str) -> Engine:
        settings = self._node.settings.replace(username=login, buffer_bytes=BUFFER_BYTES)
        random = self.random_source("client", of=name)
        return Engine(settings, self._node.connect, transport_for(settings), rng=random, now=wall_clock)

    async def _write(self, conn: Connection, random: Random) -> None:
        """Write bursts. One with small events and unique ids lets a window grow, and the next ones meet that window."""
        for burst in range(BURSTS):
            is_plain = burst == 0 or random.random() < 0.2
            sharing, large = (0, 0) if is_plain else (random.choice((0.1, 1)), random.choice((0, 0, 0.5)))
            events: dict[str, list[NewEvent]] = {}
            for _ in range(200 if burst == 0 else random.randint(1, 20)):
                event_id = UUID(bytes=random.randbytes(16))
                is_shared = random.random() < sharing
                self.counts["shared ids"] += is_shared
                for account in range(1 + is_shared):
                    is_large = random.random() < large
                    self.counts["large events"] += is_large
                    parts = {random.choice(("data", "metadata")): bytes(20_000 if is_large else 10)}
                    stream = f"account-{account if self._stream == ALL else 0}"
                    events.setdefault(stream, []).append(NewEvent("Booked", id=event_id, **parts))
            for stream, its_events in events.items():
                written = await conn.append(stream, its_events)
                self._written |= {(stream, number) for number in range(written.first, written.last + 1)}
            await trio.sleep(random.choice((0.1, 0.5, 2)))

    async def _deploy(self, login: str, name: str) -> None:
        """Run one listener after another, each until a graceful stop."""
        random = self.random_source("deploys", of=name)

        async def handle(event: PersistentEvent) -> None:
            await trio.sleep(2 if random.random() < 0.01 else 0.001)
            self._handled.add((event.stream, event.number))

        async with open_engine(self._make_engine(login, name)) as conn:
            while True:
                options = random.choice(({}, {}, {"concurrency": 3}, {"in_flight": 30}))
                self.trace.note(name, f"starts with {options}")
                if random.random() < 0.2:
                    self.counts["late joins"] += 1
                    self._node.faults.answer_late(1.5, Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION)
                listener = GroupListener(conn, self._stream, "g", handle, **options)
                async with trio.open_nursery() as nursery:
                    await nursery.start(listener.run)
                    await trio.sleep(random.uniform(0, 3))
                    if not self._is_calm:
                        self.trace.note(name, "stops")
                        self.counts["stops"] += 1
                        listener.stop()
