"""Days of commands: three replicas pay into and out of a few accounts through cuts and elections, over TCP and gRPC.

A customer gives up on a command after a random time, and sends it again to any replica. Some commands go to two
replicas at once, and some are repeated long after their answer. Each event names its command, so the checks need
neither the event ids nor any code under test. Some functions load an account or send a command themselves, and new
accounts are hard-deleted while a command refuses. caused_commands.py adds transfers and redelivered events, and `KINDS`
lists what else a day has.
"""

import json
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, count, pairwise
from math import inf
from random import Random
from unittest.mock import patch

import trio

from tests.simulation.caused_commands import WALLETS, Workflow
from tests.simulation.day import LOGINS, Day, wall_clock
from tests.simulation.elections import ELECTIONS, ROUTES, DayOfElections
from tests.simulation.stalled_commands import STALLED, StallCheck
from tests.support.helpers import assert_nothing_left
from tests.support.no_answer import NO_ANSWER
from tests.support.service_user import ADMIN, USERS
from trio_extreme import ANY, Aggregates, Connection, Decision, EventTypes, StreamDeleted, TooManyConflicts
from trio_extreme.embedded import Node, open_cluster
from trio_extreme.net.nursery import open_plain_nursery

_ACCOUNTS = ("account-0", "account-1", "account-2")
_TIMEOUT = 10
"""The `operation_timeout` of the replicas."""

KINDS = ("rough", "hanging", "healthy", "outage")
"""Each two seeds have the next kind of day.

- rough: cuts and elections. Over gRPC, a node may also start slowly
- hanging: the same, and a function takes minutes. Others may wait for each other through tasks that they start
- healthy: nothing fails, and a queue of slow functions takes minutes. Nothing may be logged
- outage: after a rough day, all nodes die while commands keep coming
"""


def simulate_commands(seed: int) -> Day:
    """Run the day of this seed: an even one over TCP, an odd one over gRPC."""
    return _CommandDay(seed).run()


def kind_of(seed: int) -> str:
    return KINDS[seed // 2 % len(KINDS)]


@dataclass
class Booked:
    command: str
    amount: int


class Overdrawn(Exception):
    """Has the state that the refusal rests on."""


def _evolve(amounts: list[int], event: Booked) -> list[int]:
    amounts.append(event.amount)
    return amounts


@dataclass
class _Command:
    name: str
    stream: str
    amount: int
    has_id: bool
    #: Awaited in its function, with the name of the replica.
    first: Callable[[str], Awaitable[None]] | None = None
    results: list[Decision] = field(default_factory=list)
    #: The states that it was refused at.
    refusals: list[list[int]] = field(default_factory=list)
    is_in_doubt: bool = False

    async def decide(self, replica: str, amounts: list[int]) -> list[Booked]:
        if self.first is not None:
            await self.first(replica)
        if sum(amounts) + self.amount < 0:
            raise Overdrawn(amounts)
        # The number of events depends on the state, so a repeat may decide otherwise.
        events = [Booked(self.name, self.amount), *[Booked(f"receipt of {self.name}", 0)] * (len(amounts) % 3)]
        amounts.clear()
        return events


async def _in_child_task(function: Callable[[], Awaitable[None]]) -> None:
    async with open_plain_nursery() as nursery:
        nursery.start_soon(function)


class _CommandDay(DayOfElections):
    timeout = 900.0

    def __init__(self, seed: int) -> None:
        super().__init__(seed, "decide")
        random = self.random_source("plan")
        self._is_grpc = seed % 2 == 1
        self._version = "26.1" if self._is_grpc else random.choice(("4.1.1", "23.10"))
        self._user = random.choice(LOGINS)
        self._failover_time = random.choice((0.3, 0.5, 1.0))
        self._elections = random.choices(ELECTIONS, k=2)
        self._latencies = {client: random.uniform(0.002, 0.02) for client in "ABC"}
        self._routes = dict(zip("ABC", random.choices(ROUTES, (4, 1, 1), k=3), strict=True))
        self._lag = random.choice((0, 0.05, 0.1))
        self._cache_sizes = {"A": 1000, "B": random.choice((20, 1000)), "C": 0}
        self._kind = kind_of(seed)
        if self._kind == "healthy":
            # A stream that is too long for the cache is logged.
            self._cache_sizes["B"] = 1000
        # If functions send commands only for later accounts, there can be no cycle.
        self._has_cycles = random.random() < 0.6
        self._replicas: dict[str, Aggregates] = {}
        self._loaded: list[tuple[str, list[int]]] = []
        self._stalls = StallCheck(self.trace)
        self._commands: list[_Command] = []
        self._serials = count()
        # By stream, the last event number that any caller was told.
        self._acknowledged = dict.fromkeys(_ACCOUNTS, -1)
        self._is_over = False

    async def play(self) -> None:
        self.trace.note("plan", f"{self._kind}: {self._version} as {self._user}, {self._routes}")
        self.counts[self._kind] += 1
        async with AsyncExitStack() as stack:
            stack.enter_context(
                patch("trio_extreme.aggregates.conflicts.uniform", self.random_source("pauses").uniform)
            )
            stack.enter_context(patch("trio_extreme.aggregates.ids.randbits", self.random_source("ids").getrandbits))
            self._cluster = await stack.enter_async_context(
                open_cluster(
                    port=None,
                    version=self._version,
                    users=USERS,
                    failover_time=self._failover_time,
                    random=self.random_source("cluster"),
                    now=wall_clock,
                )
            )
            await self.provision(self._cluster.master, self._user)
            conns = {
                name: await stack.enter_async_context(self._connected(name, route, operation_timeout=_TIMEOUT))
                for name, route in self._routes.items()
            }
            self._replicas = {
                name: Aggregates(conns[name], EventTypes(Booked), initial=list, evolve=_evolve, cache_size=size)
                for name, size in self._cache_sizes.items()
            }
            workflow = Workflow(self._replicas, Booked, self.counts, transfers=self._is_grpc)
            for node in self._cluster.nodes:
                node.faults.delay(0.005)
                self._cluster.lag(node, self._lag)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._stalls.run)
                await self._work(conns["A"], workflow)
                if self._kind == "healthy":
                    await self._queue_slow_functions(self.random_source("queue"))
                elif self._kind == "outage":
                    await self._lose_all_nodes(self.random_source("outage"))
                nursery.cancel_scope.cancel()
            self.counts["stall reported"] += self._stalls.reported
            if self._kind == "healthy" and self.trace.warnings:
                self.trace.problem(f"a healthy day has logged: {self.trace.warnings[0]}")
            for conn in conns.values():
                assert_nothing_left(conn)
            master = await self._cluster.wait_for_master()
            # Writes that are committed late must show.
            await trio.sleep(1)
            self._check_streams(master, workflow)
            for node in self._cluster.nodes:
                for stream in node.store.appends_past_tombstones().values():
                    self.trace.problem(f"an empty append to {stream} would break every scavenge")

    async def _work(self, conn: Connection, workflow: Workflow) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(self._act_as_customer, self.random_source("customer", of=str(number)))
            nursery.start_soon(self._erase_new_accounts, conn, self.random_source("deletes"))
            nursery.start_soon(workflow.run, conn, self.random_source("workflow"), lambda: self._is_over)
            if self._has_cycles:
                nursery.start_soon(self._pay_in_a_circle, self.random_source("circle"))
            if self._kind == "hanging":
                nursery.start_soon(self._hang, self.random_source("hang"))
            if self._kind == "healthy":
                await trio.sleep(1)
            else:
                nursery.start_soon(self._cut, self.random_source("cuts"))
                random = self.random_source("elections")
                for kind in self._elections:
                    await trio.sleep(random.uniform(0.2, 0.6))
                    await self._elect(kind, random)
                await self._start_slowly(usual_lag=self._lag)
            await trio.sleep(0.5)
            self._is_over = True

    # --- faults

    async def _cut(self, random: Random) -> None:
        while not self._is_over:
            await trio.sleep(random.uniform(0.2, 1.2))
            faults = (self._cluster.master or random.choice(self._cluster.nodes)).faults
            self.counts["cut"] += 1
            if random.random() < 0.5:
                faults.kill_connections()
            else:
                faults.drop_reply(kill=True)

    async def _hang(self, random: Random) -> None:
        """Send a command whose function waits for something that comes only after minutes."""
        await trio.sleep(random.uniform(0.5, 2))
        until = trio.current_time() + STALLED + random.uniform(15, 40)
        command = self._new_command(random.choice(_ACCOUNTS), 1, first=lambda _: trio.sleep_until(until))  # noqa: ASYNC105 - it is awaited
        await self._insist(command, random)

    async def _queue_slow_functions(self, random: Random) -> None:
        async def work(seconds: list[float], _: str) -> None:
            # Only once, because a second attempt on a follower would keep the turn for over a minute.
            await trio.sleep(seconds.pop() if seconds else 0)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                command = self._new_command(_ACCOUNTS[0], 1, first=partial(work, [random.uniform(42, 55)]))
                nursery.start_soon(self._send, command, "A")

    async def _lose_all_nodes(self, random: Random) -> None:
        """Check that each command gets its error in time, however many wait before it."""

        async def send(command: _Command) -> None:
            await trio.sleep(random.uniform(0, _TIMEOUT))
            began = trio.current_time()
            with suppress(*NO_ANSWER):
                await self._send(command, "A")
            if (seconds := trio.current_time() - began) > _TIMEOUT + 1:
                self.trace.problem(f"{command.name} has waited {seconds:.0f} s for an absent server")

        for node in self._cluster.nodes:
            node.faults.kill()
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(send, self._new_command(random.choice(_ACCOUNTS[:2]), 1))
        for node in self._cluster.nodes:
            node.faults.start()

    async def _erase_new_accounts(self, conn: Connection, random: Random) -> None:
        """Hard-delete accounts without events, each at some moment of a command that stores nothing."""

        async def delete(stream: str) -> None:
            await trio.sleep(random.uniform(0, 0.15))
            with suppress(*NO_ANSWER, StreamDeleted):
                await conn.delete_stream(stream, expected=ANY, hard=True, credentials=ADMIN)
                deleted.add(stream)

        async def decide(stream: str, amounts: list[int]) -> list[Booked]:
            await trio.sleep(random.uniform(0, 0.1))
            if stream in deleted:
                stale.add(stream)
            if random.random() < 0.5:
                raise Overdrawn(amounts)
            return []

        deleted: set[str] = set()
        stale: set[str] = set()
        while not self._is_over:
            stream = f"erased-{next(self._serials)}"
            async with trio.open_nursery() as nursery:
                nursery.start_soon(delete, stream)
                try:
                    with suppress(Overdrawn):
                        await self._replicas[random.choice("ABC")].decide(stream, partial(decide, stream))
                except (*NO_ANSWER, StreamDeleted) as error:
                    self.counts[type(error).__name__] += 1
                else:
                    if stream in stale:
                        self.trace.problem(f"a decision for {stream} was confirmed after its hard delete")

    # --- commands

    def _new_command(
        self, stream: str, amount: int, *, has_id: bool = True, first: Callable[[str], Awaitable[None]] | None = None
    ) -> _Command:
        self._commands.append(_Command(f"command-{next(self._serials)}", stream, amount, has_id, first))
        return self._commands[-1]

    def _draw_nested_call(self, stream: str, random: Random) -> Callable[[str], Awaitable[None]] | None:
        """Return what the function of a command does before it decides, if anything."""
        choice, is_in_child = random.random(), random.random() < 0.5
        targets = _ACCOUNTS if self._has_cycles else _ACCOUNTS[_ACCOUNTS.index(stream) + 1 :]
        if choice < 0.15:
            return partial(self._load_nested, random.choice(_ACCOUNTS), is_in_child)
        if choice < 0.3 and targets:
            # A cycle through another task is only logged, so it belongs to the days that may hang.
            is_in_child &= self._kind == "hanging" or not self._has_cycles
            command = self._new_command(random.choice(targets), 1)
            return partial(self._send_nested, command, random.choice((None, None, *"ABC")), is_in_child)
        return None

    async def _load_nested(self, stream: str, is_in_child: bool, replica: str) -> None:
        async def load() -> None:
            state, _ = await self._replicas[replica].load(stream)
            self._loaded.append((stream, state))
            self.counts["nested load"] += 1

        await (_in_child_task(load) if is_in_child else load())

    async def _send_nested(self, command: _Command, other: str | None, is_in_child: bool, replica: str) -> None:
        self.counts["nested command"] += 1
        send = partial(self._decide, command, other or replica)
        if is_in_child:
            with trio.move_on_after(STALLED + 10):
                await _in_child_task(send)
        else:
            await send()

    async def _pay_in_a_circle(self, random: Random) -> None:
        """Let each of some accounts pay the next at the same time, which chance seldom brings about."""

        async def pay(payment: _Command, other: str, replica: str) -> None:
            await trio.sleep(0.2)
            await self._send_nested(payment, other, is_in_child=False, replica=replica)

        async def send(command: _Command, replica: str) -> None:
            with suppress(*NO_ANSWER, TooManyConflicts):
                await self._send(command, replica)

        places = [(stream, random.choice("ABC")) for stream in random.sample(_ACCOUNTS, random.choice((2, 3)))]
        async with trio.open_nursery() as nursery:
            for (source, replica), (target, other) in pairwise([*places, places[0]]):
                first = partial(pay, self._new_command(target, 1), other)
                nursery.start_soon(send, self._new_command(source, -1, first=first), replica)

    async def _act_as_customer(self, random: Random) -> None:
        while not self._is_over:
            earlier = [command for command in self._commands if command.has_id]
            if earlier and random.random() < 0.2:
                command = random.choice(earlier)
            else:
                stream, amount = random.choice(_ACCOUNTS), random.choice((3, 5, -4, -6))
                first = self._draw_nested_call(stream, random)
                command = self._new_command(stream, amount, has_id=random.random() < 0.8, first=first)
            async with trio.open_nursery() as nursery:
                for _ in range(random.choice((1, 1, 2)) if command.has_id else 1):
                    nursery.start_soon(self._insist, command, Random(random.random()))
            await trio.sleep(random.uniform(0, 0.05))

    async def _insist(self, command: _Command, random: Random) -> None:
        """Send a command until it is answered, or only once if it has no id."""
        while True:
            with trio.move_on_after(random.choice((inf, inf, random.uniform(0, 0.15)))) as scope:  # noqa: ASYNC912 - it sends
                try:
                    return await self._send(command, random.choice("ABC"))
                except (*NO_ANSWER, TooManyConflicts) as error:
                    self.counts[type(error).__name__] += 1
            self.counts["cancelled"] += scope.cancelled_caught
            if not command.has_id:
                return None

    async def _send(self, command: _Command, replica: str) -> None:
        try:
            with self._stalls.pending(replica, command.stream):
                await self._decide(command, replica)
        except RuntimeError as error:
            if "cannot wait for itself" not in str(error):
                raise
            self.counts["cycle"] += 1
            if not self._has_cycles:
                self.trace.problem(f"{command.name} was refused for a cycle that does not exist")

    async def _decide(self, command: _Command, replica: str) -> None:
        stream, was_done = command.stream, bool(command.results)
        known, function = self._acknowledged[stream], partial(command.decide, replica)
        try:
            result = await self._replicas[replica].decide(stream, function, id=command.name if command.has_id else None)
        except (*NO_ANSWER, trio.Cancelled):
            command.is_in_doubt = True
            raise
        except Overdrawn as refusal:
            self.counts["refused"] += 1
            self.trace.note("refused", command.name)
            command.refusals.append(refusal.args[0])
            if was_done or len(refusal.args[0]) <= known:
                self.trace.problem(f"{command.name} was refused on a stale state")
        else:
            self.counts["repeated" if was_done else "acknowledged"] += 1
            self.trace.note("acknowledged", f"{command.name} as {stream}/{result.first}")
            command.results.append(result)
            self._acknowledged[stream] = max(self._acknowledged[stream], result.number)

    def _check_streams(self, master: Node, workflow: Workflow) -> None:
        stored = {
            stream: [Booked(**json.loads(each.event.data)) for each in master.store.records(stream)]
            for stream in (*_ACCOUNTS, *WALLETS)
        }
        for problem in workflow.problems({wallet: stored[wallet] for wallet in WALLETS}):
            self.trace.problem(problem)
        for stream in _ACCOUNTS:
            events = stored[stream]
            self._check(stream, events)
            amounts = [event.amount for event in events]
            if any(state != amounts[: len(state)] for loaded, state in self._loaded if loaded == stream):
                self.trace.problem(f"a function has loaded a wrong state of {stream}")

    def _check(self, stream: str, events: list[Booked]) -> None:
        amounts = [event.amount for event in events]
        if min(accumulate(amounts), default=0) < 0:
            self.trace.problem(f"{stream} is overdrawn")
        stored = Counter(event.command for event in events)
        for command in (command for command in self._commands if command.stream == stream):
            if stored[command.name] > 1:
                self.trace.problem(f"{command.name} is stored {stored[command.name]} times")
            if stored[command.name] and not (command.results or command.is_in_doubt):
                self.trace.problem(f"{command.name} is stored, although it was refused")
            if sum(result.position is not None for result in command.results) > 1:
                self.trace.problem(f"{command.name} has got a position twice")
            for result in command.results:
                own = [event for event in events if event.command.removeprefix("receipt of ") == command.name]
                if not own or not own == list(result.events) == events[result.first : result.last + 1]:
                    self.trace.problem(f"{command.name} was acknowledged, but its events are not there")
                if result.state != amounts[: result.number + 1]:
                    self.trace.problem(f"{command.name} has returned a wrong state")
            if any(state != amounts[: len(state)] for state in command.refusals):
                self.trace.problem(f"{command.name} was refused on a wrong state")
