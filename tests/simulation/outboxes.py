"""Days of an outbox in two replicas: deploys, crashes, lost connections, a failing mail service, and a faulty node.

No mail may be missed or out of order. A mail may be repeated only if the replica that had sent it has crashed or lost
its connection since. On each third day neither happens, so nothing is repeated.
"""

from dataclasses import dataclass, field
from functools import partial
from random import Random
from unittest.mock import patch

import trio

from tests.simulation.client import TRANSIENT_ERRORS
from tests.simulation.day import Day, wall_clock
from tests.soak.consumers import until
from tests.support.service_user import GROUP, USERS
from trio_extreme import ALL, Acl, Connection, Event, Filter, Handlers, NewEvent, Outbox, Settings, run_listeners
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import Node, open_node
from trio_extreme.engine.engine import Engine
from trio_extreme.listeners.outbox.turns import Turns

VERSIONS = ("4.1.1", "23.10", "26.1")
SOURCES: tuple[tuple[str, Filter | None], ...] = ((ALL, None), (ALL, Filter.by_stream("order-")), ("order-0", None))
MAILS = 40
STORM = 60.0
PATIENCE = 200.0


def simulate_outbox(seed: int) -> Day:
    """Run the day of this seed. It counts each kind of accident, and the repeated mails."""
    # The id of a replica has that of the process, and its length moves the positions in the log.
    with patch.object(Turns, "_replica", property(lambda turns: turns._token)):
        return _OutboxDay(seed).run()


@dataclass
class _Replica:
    node: Node
    conn: Connection | None = None
    is_cut_off: bool = False
    is_dead: bool = False
    streams: list[trio.abc.Stream] = field(default_factory=list)
    body: trio.CancelScope = field(default_factory=trio.CancelScope)

    async def connect(self, host: str, port: int) -> trio.abc.Stream:
        if self.is_cut_off:
            raise ConnectionRefusedError
        self.streams.append(await self.node.connect(host, port))
        return self.streams[-1]

    async def cut_off(self) -> None:
        self.is_cut_off = True
        while self.streams:
            await trio.aclose_forcefully(self.streams.pop())

    @property
    def session(self) -> object:
        """A value that changes when it crashes or loses its connection."""
        assert self.conn is not None
        return self.is_dead, self.conn.is_connected, self.conn._engine.current.servers


class _OutboxDay(Day):
    timeout = 600.0

    def __init__(self, seed: int) -> None:
        super().__init__(seed, "outbox")
        self._is_calm = seed % 3 == 0
        self._stream, self._filter = self.random_source("source").choice(SOURCES)
        # For each mail, in the order of the first deliveries: who has sent it last, and in which session.
        self._sent: dict[int, tuple[_Replica, object]] = {}
        self._started = 0

    async def play(self) -> None:
        random = self.random_source("node")
        version = random.choice(VERSIONS)
        with patch("trio_extreme.model.events._new_id", partial(self.random_source("ids").randbytes, 16)):
            async with open_node(port=None, version=version, users=USERS, random=random, now=wall_clock) as node:
                await self._play_on(node)
        if list(self._sent) != list(range(MAILS)):
            self.trace.problem(f"a mail was missed or out of order: {list(self._sent)}")

    async def _play_on(self, node: Node) -> None:
        settings = node.settings.replace(username=self.draw_login())
        await self.provision(node, settings.username)
        engine = Engine(node.settings, node.connect, transport_for(settings), self.random_source("admin"), wall_clock)
        async with open_engine(engine) as admin, trio.open_nursery() as nursery:
            await admin.update_metadata("outbox-email", acl=Acl(write_metadata=GROUP))
            await admin.append("order-0", NewEvent.json("Placed", -1))
            start = partial(nursery.start, self._run_replica, node, settings)
            replicas = [await start(), await start()]
            async with trio.open_nursery() as storm:
                storm.start_soon(self._write, admin)
                if self.seed % 3 == 2:
                    storm.start_soon(partial(node.faults.play, self.random_source("weather"), seconds=STORM, rate=0.2))
                random, end = self.random_source("accidents"), trio.current_time() + STORM
                while trio.current_time() < end:
                    await trio.sleep(random.uniform(0, 10))
                    replica = replicas.pop(random.randrange(2))
                    replicas.append(replica if await self._strike(replica, random) else await start())
            with trio.move_on_after(PATIENCE):
                await until(lambda: len(self._sent) >= MAILS, 0.5)
            await trio.sleep(15)
            for replica in replicas:
                replica.body.cancel()

    async def _strike(self, replica: _Replica, random: Random) -> bool:
        """Let something happen to a replica. Return whether it still runs."""
        accident = "deploy" if self._is_calm else random.choice(("deploy", "crash", "cut"))
        self.counts[accident] += 1
        self.trace.note("accident", accident)
        replica.is_dead = accident == "crash"
        if accident != "deploy":
            await replica.cut_off()
        if accident == "cut":
            await trio.sleep(random.choice((0.1, 2, 15)))
            replica.is_cut_off = False
        else:
            replica.body.cancel()
        return accident == "cut"

    async def _run_replica(self, node: Node, settings: Settings, task_status: trio.TaskStatus[_Replica]) -> None:
        self._started += 1
        random = self.random_source("replica", of=str(self._started))
        replica = _Replica(node)
        handlers = Handlers()
        handlers.on("Placed")(partial(self._mail, replica, random))
        engine = Engine(settings, replica.connect, transport_for(settings), random, wall_clock)
        async with open_engine(engine) as replica.conn:
            outbox = Outbox(replica.conn, "email", handlers, stream=self._stream, filter=self._filter)
            async with run_listeners(outbox, grace=30):
                task_status.started(replica)
                with replica.body:
                    await trio.sleep_forever()

    async def _mail(self, replica: _Replica, random: Random, event: Event) -> None:
        number = event.json()
        if replica.is_dead:
            return
        if random.random() < 0.1:
            self.counts["failures"] += 1
            raise OSError
        self.trace.note("mail", str(number))
        if (earlier := self._sent.get(number)) is not None:
            self.counts["repeats"] += 1
            if earlier[0].session == earlier[1]:
                self.trace.problem(f"mail {number} was repeated without a crash or a lost connection")
        self._sent[number] = replica, replica.session
        await trio.sleep(random.choices((0, 0.1, 1, 14), (4, 4, 3, 0.6))[0])

    async def _write(self, conn: Connection) -> None:
        random = self.random_source("writer")
        last = {"order-0": 0}
        for number in range(MAILS):
            stream = f"order-{random.randrange(12) if self._stream == ALL else 0}"
            events = [NewEvent.json("Placed", number), *[NewEvent("Paid") for _ in range(random.randrange(2))]]
            await trio.sleep(random.uniform(0, 2 * STORM / MAILS))
            while True:
                try:
                    last[stream] = (await conn.append(stream, events, expected=last.get(stream, -1))).last
                    break
                except TRANSIENT_ERRORS:
                    await trio.sleep(0.1)
