"""Days of commands: three replicas pay into and out of a few accounts through cuts and elections, over TCP and gRPC.

A customer gives up on a command after a random time, and sends it again to any replica. Some commands go to two
replicas at once, and some are repeated long after their answer. Each event names its command, so the checks need
neither the event ids nor any code under test.
"""

from __future__ import annotations

import json
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import accumulate, count
from math import inf
from random import Random
from unittest.mock import patch

import trio

from tests.simulation.day import Day, wall_clock
from tests.simulation.elections import ELECTIONS, ROUTES, DayOfElections
from tests.support.helpers import assert_nothing_left
from trio_extreme import Aggregates, Decision, EventTypes, TooManyConflicts
from trio_extreme.embedded import User, open_cluster
from trio_extreme.operations.base import NO_ANSWER

_ACCOUNTS = ("account-0", "account-1", "account-2")


def simulate_commands(seed: int) -> Day:
    """Run the day of this seed: an even one over TCP, an odd one over gRPC."""
    return _CommandDay(seed).run()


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
    results: list[Decision] = field(default_factory=list)
    #: The states that it was refused at.
    refusals: list[list[int]] = field(default_factory=list)
    is_in_doubt: bool = False

    def decide(self, amounts: list[int]) -> list[Booked]:
        if sum(amounts) + self.amount < 0:
            raise Overdrawn(amounts)
        # The number of events depends on the state, so a repeat may decide otherwise.
        events = [Booked(self.name, self.amount), *[Booked(f"receipt of {self.name}", 0)] * (len(amounts) % 3)]
        amounts.clear()
        return events


class _CommandDay(DayOfElections):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, "decide")
        random = self.random_source("plan")
        self._is_grpc = seed % 2 == 1
        self._version = "26.1" if self._is_grpc else random.choice(("4.1.1", "23.10"))
        self._user = random.choice(("admin", "jane"))
        self._failover_time = random.choice((0.3, 0.5, 1.0))
        self._elections = random.choices(ELECTIONS, k=2)
        self._latencies = {client: random.uniform(0.002, 0.02) for client in "ABC"}
        self._routes = dict(zip("ABC", random.choices(ROUTES, (4, 1, 1), k=3), strict=True))
        self._lag = random.choice((0, 0.05, 0.1))
        self._cache_sizes = {"A": 1000, "B": random.choice((20, 1000)), "C": 0}
        self._replicas: list[Aggregates] = []
        self._commands: list[_Command] = []
        self._serials = count()
        # By stream, the last event number that any caller was told.
        self._acknowledged = dict.fromkeys(_ACCOUNTS, -1)
        self._is_over = False

    async def play(self) -> None:
        self.trace.note("plan", f"{self._version} as {self._user}, {self._routes}")
        async with AsyncExitStack() as stack:
            stack.enter_context(patch("trio_extreme.aggregates.conflicts.uniform", self.random_source("pauses").uniform))
            stack.enter_context(patch("trio_extreme.aggregates.ids.randbits", self.random_source("ids").getrandbits))
            self._cluster = await stack.enter_async_context(
                open_cluster(
                    port=None,
                    version=self._version,
                    users={"jane": User("changeit")},
                    failover_time=self._failover_time,
                    random=self.random_source("cluster"),
                    now=wall_clock,
                )
            )
            conns = [await stack.enter_async_context(self._connected(*each)) for each in self._routes.items()]
            self._replicas = [
                Aggregates(conn, EventTypes(Booked), initial=list, evolve=_evolve, cache_size=size)
                for conn, size in zip(conns, self._cache_sizes.values(), strict=True)
            ]
            for node in self._cluster.nodes:
                node.faults.delay(0.005)
                self._cluster.lag(node, self._lag)
            await self._work()
            for conn in conns:
                assert_nothing_left(conn)
            master = await self._cluster.wait_for_master()
            # Writes that are committed late must show.
            await trio.sleep(1)
            for stream in _ACCOUNTS:
                self._check(stream, [Booked(**json.loads(each.event.data)) for each in master.store.records(stream)])

    async def _work(self) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(self._act_as_customer, self.random_source("customer", of=str(number)))
            nursery.start_soon(self._cut, self.random_source("cuts"))
            random = self.random_source("elections")
            for kind in self._elections:
                await trio.sleep(random.uniform(0.2, 0.6))
                await self._elect(kind, random)
            await trio.sleep(0.5)
            self._is_over = True

    async def _cut(self, random: Random) -> None:
        while not self._is_over:
            await trio.sleep(random.uniform(0.2, 1.2))
            faults = (self._cluster.master or random.choice(self._cluster.nodes)).faults
            self.counts["cut"] += 1
            if random.random() < 0.5:
                faults.kill_connections()
            else:
                faults.drop_reply(kill=True)

    async def _act_as_customer(self, random: Random) -> None:
        while not self._is_over:
            earlier = [command for command in self._commands if command.has_id]
            if earlier and random.random() < 0.2:
                command = random.choice(earlier)
            else:
                name, amount = f"command-{next(self._serials)}", random.choice((3, 5, -4, -6))
                command = _Command(name, random.choice(_ACCOUNTS), amount, has_id=random.random() < 0.8)
                self._commands.append(command)
            async with trio.open_nursery() as nursery:
                for _ in range(random.choice((1, 1, 2)) if command.has_id else 1):
                    nursery.start_soon(self._insist, command, Random(random.random()))
            await trio.sleep(random.uniform(0, 0.05))

    async def _insist(self, command: _Command, random: Random) -> None:
        """Send a command until it is answered, or only once if it has no id."""
        while True:
            with trio.move_on_after(random.choice((inf, inf, random.uniform(0, 0.15)))) as scope:  # noqa: ASYNC912 - it sends
                try:
                    return await self._send(command, random.choice(self._replicas))
                except (*NO_ANSWER, TooManyConflicts) as error:
                    self.counts[type(error).__name__] += 1
            self.counts["cancelled"] += scope.cancelled_caught
            command.is_in_doubt = True
            if not command.has_id:
                return None

    async def _send(self, command: _Command, replica: Aggregates) -> None:
        stream, was_done = command.stream, bool(command.results)
        known = self._acknowledged[stream]
        try:
            result = await replica.decide(stream, command.decide, id=command.name if command.has_id else None)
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
