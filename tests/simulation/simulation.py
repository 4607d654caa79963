"""One run: a day in which everything breaks, as a function of its seed.

There are a node, a network, one or two clients and their workloads. A storm is followed by a calm, in which everything
must recover in time, and by checks against the node's events. All of it runs in one thread and is repeatable.

| module | contents |
|---|---|
| `determinism` | Trio's order of tasks and all random choices, from the seed |
| `plan`, `selection` | the server, the settings, the faults, and the workloads |
| `network_faults`, `network` | which faults hit connections, and how |
| `client`, `frame_checker`, `ledger` | calls, frames and results of the library's connection |
| `workloads`, `writers`, `transactions`, `readers` | workloads that end |
| `consumers`, `subscribers`, `filters`, `group_consumers` | subscriptions, their filters, and consumers of a group |
| `scavenges`, `scavenged_reads`, `joins` | scavenges, the appends that break them, and joins that are answered late |
| `group_checker`, `oracle`, `checker`, `spying` | the node's groups and events, and the checks |
| `trace`, `day` | the log of a run; running a day of any kind, and its report |
| `clusters`, `listening`, `disk` | days of a cluster, of listeners, and of a node with a file |
| `elections`, `election_ledger` | short days on which several writers share a stream while the master changes |
| `recreations`, `deploys` | days on which soft-deleted streams are recreated, and days of a service with dead letters |
| `erasing` | hard deletes and scavenges for the days of clusters and of a proxy |
| `planting`, `bugs_*`, `seeds`, `pinning`, `situations` | planted bugs, and the seeds that find them |

If a seed fails, `python -m tests.simulation --seed N` shows the frames around the problem, and `--trace` the whole day.
In a trace `A3 →` is a frame that client A sends on its third connection, `A3 ⇒` one that reaches the node, and `A3 ⇐`
one that arrives at the client. `!!!` marks a problem. After the fix, add the seed to `seeds`, and a bug to `bugs_*`.

A new workload is a class with a `run` method, added in `selection`. It writes through `Client`, so that the
ledger knows its events. If that changes the days of the seeds, run `python -m tests.simulation --pin`.
"""

import traceback
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from random import Random
from unittest.mock import patch

import trio

from tests.simulation.checker import check_everything, check_nothing_is_left
from tests.simulation.client import Client
from tests.simulation.consumers import Consumer
from tests.simulation.day import Day, wall_clock
from tests.simulation.determinism import Stalls
from tests.simulation.disk import Disk, file
from tests.simulation.filters import EVENTS
from tests.simulation.group_checker import GroupChecker
from tests.simulation.group_consumers import Team
from tests.simulation.joins import answer_joins_late, check_consumers_have_left, watching_joins
from tests.simulation.ledger import Ledger
from tests.simulation.network import Network
from tests.simulation.network_faults import NetworkFaults
from tests.simulation.oracle import Oracle
from tests.simulation.plan import make_plan, over_grpc
from tests.simulation.readers import Watcher
from tests.simulation.scavenged_reads import delay_subscriptions, watching_scavenged_reads
from tests.simulation.scavenges import scavenge_at_random
from tests.simulation.selection import select_workloads
from tests.simulation.workloads import Context, Workload
from tests.simulation.writers import LastAppend
from tests.support.service_user import USERS
from trio_extreme import Settings
from trio_extreme.embedded import Node, open_node
from trio_extreme.embedded.faults import PLAYED
from trio_extreme.embedded.versions import find_version
from trio_extreme.wire.commands import Command

_MORE_OFTEN = ("restart", "drop_reply", "drop_reply", "restart", "kill_connections", "answer_late")
"""These faults are drawn more often, because they leave outcomes unknown."""
_QUIET = 10.0
"""Seconds to wait at the end, so that late duplicates show."""


def simulate(seed: int, kind: str = "") -> Day:
    """Run the day of this seed. With the kind "persist" the node keeps its log in a file; "grpc" is over gRPC."""
    day = NodeDay(seed, kind)
    with (
        patch("trio_extreme.operations.filtering.CHECKPOINT_INTERVAL", EVENTS),
        patch("trio_extreme.reading.filtered.CHECKPOINT_INTERVAL", EVENTS),
        GroupChecker(day.trace).watching(),
        watching_scavenged_reads(day.trace),
    ):
        return day.run()


class NodeDay(Day):
    timeout = 1000.0

    def __init__(self, seed: int, kind: str) -> None:
        super().__init__(seed, kind)
        self._plan = over_grpc(seed) if kind == "grpc" else make_plan(seed)
        self._login = self.draw_login()
        self._stalls = Stalls(self.clock)
        self._ledger = Ledger(self.trace)
        self._names = iter("ABCDEFGHIJ")
        self._clients = [self._client(settings) for settings in self._plan.settings]
        self._tcp_clients = self._clients
        if kind == "grpc":
            # For explicit transactions, if the server has them.
            has_tcp = find_version(self._plan.version).has_tcp
            self._tcp_clients = [self._client(make_plan(seed).settings[0])] if has_tcp else []
        self._everybody = list(dict.fromkeys((*self._clients, *self._tcp_clients)))
        self._consumers: list[Consumer] = []
        self._teams: list[Team] = []
        self._node: Node
        self._oracle: Oracle
        self._network: Network
        # For tasks that outlive the workload that started them.
        self._helpers: trio.Nursery

    async def play(self) -> None:
        async with self._open_node() as self._node:
            await self.provision(self._node, self._login)
            self._oracle = Oracle(self._node.store)
            faults = NetworkFaults(partial(self.random_source, of="weather"), self._plan.calm_at)
            self._network = Network(self._node.connect, faults, self.trace)
            async with self._network.running() as nursery, AsyncExitStack() as connections:
                if self._plan.fault_rate:
                    nursery.start_soon(self._break_node)
                for client in self._everybody:
                    await connections.enter_async_context(self._connected(client))
                with watching_joins(self._node, nursery, self._plan.calm_at, self.trace):
                    await self._act()
                await check_consumers_have_left(self._node, self._teams, self.trace)
                for client in self._everybody:
                    client.check_idle()
                await connections.aclose()
                await check_nothing_is_left(self._node, self.trace)
            check_everything(self._ledger, self._consumers, self._oracle, self.trace)

    @asynccontextmanager
    async def _open_node(self) -> AsyncIterator[Node]:
        with ExitStack() as stack:
            async with open_node(
                port=None,
                version=self._plan.version,
                users=USERS if self._login in USERS else None,
                path=stack.enter_context(file()) if self.kind == "persist" else None,
                now=wall_clock,
                random=self.random_source("node"),
                run_sync=Disk(self.random_source("disk"), self._plan.calm_at),
            ) as node:
                yield node

    async def _act(self) -> None:
        async with trio.open_nursery() as self._helpers:
            writers, self._consumers, self._teams, workers = select_workloads(
                self.seed, self._node.store.version, self._context, scavenges=self._plan.scavenge_rate > 0
            )
            for client in self._clients:
                watcher = Watcher(self._context(self.random_source("watcher"), client), "changes")
                self._helpers.start_soon(self._guard, watcher)
            async with trio.open_nursery() as consuming:
                for consumer in (*self._consumers, *workers):
                    consuming.start_soon(self._guard, consumer)
                await self._storm(writers)
                await self._calm()
                consuming.cancel_scope.cancel()
            for worker in workers:
                worker.check_acks_sent()
            for problem in (problem for team in self._teams for problem in team.problems(self._node)):
                self.trace.problem(problem)
            self._helpers.cancel_scope.cancel()

    def _client(self, settings: Settings) -> Client:
        return Client(
            next(self._names),
            settings.replace(username=self._login),
            calm_at=self._plan.calm_at,
            stalls=self._stalls,
            ledger=self._ledger,
            trace=self.trace,
        )

    def _connected(self, client: Client) -> AbstractAsyncContextManager[Client]:
        return client.connected(self._network, self.random_source(f"client {client.name}"), wall_clock)

    def _open_client(self, random: Random) -> AbstractAsyncContextManager[Client]:
        return self._connected(self._client(random.choice(self._plan.settings)))

    def _context(self, random: Random, client: Client | None = None, *, over_tcp: bool = False) -> Context:
        client = client or random.choice(self._tcp_clients if over_tcp else self._clients)
        return Context(
            client,
            self._everybody,
            random,
            self._helpers,
            self._node,
            self._oracle,
            self._plan.calm_at,
            self._open_client,
        )

    async def _guard(self, workload: Workload) -> None:
        """Run a workload. If it fails, record that and let the others continue."""
        try:
            await workload.run()
        except Exception:  # noqa: BLE001 - whatever it is, it is reported with its seed
            self.trace.problem(f"{workload!r} ended with\n{traceback.format_exc()}")

    # --- the storm

    async def _storm(self, writers: list[Workload]) -> None:
        """Wait until the faults have ended and the writers have finished."""
        async with trio.open_nursery() as nursery:
            for writer in writers:
                nursery.start_soon(self._guard, writer)
            if self._plan.stall_rate:
                nursery.start_soon(self._stand_still)
            if self.kind == "grpc":
                nursery.start_soon(self._act_like_a_proxy)
            if self._plan.crash_on is not None:
                nursery.start_soon(self._crash_on, self._plan.crash_on)
            if self._plan.scavenge_rate:
                nursery.start_soon(self._scavenge)
            if self._plan.late_join_rate and self._teams:
                nursery.start_soon(self._answer_joins_late)
            await trio.sleep_until(self._plan.calm_at)
            self.trace.note("", "calm")
            for consumer in self._consumers:
                consumer.note_due()

    async def _break_node(self) -> None:
        await self._node.faults.play(
            self.random_source("faults"),
            seconds=self._plan.calm_at,
            rate=self._plan.fault_rate,
            longest=self._plan.longest_fault,
            names=(*PLAYED, *_MORE_OFTEN),
        )

    async def _scavenge(self) -> None:
        random, rate = self.random_source("scavenges"), self._plan.scavenge_rate
        if self.kind == "grpc":
            delay_subscriptions(self._node, self.random_source("late subscriptions"), self._plan.calm_at)
        with trio.move_on_at(self._plan.calm_at):
            await scavenge_at_random(lambda: [self._node], rate, random, self.trace, self.counts)

    async def _answer_joins_late(self) -> None:
        with trio.move_on_at(self._plan.calm_at):
            await answer_joins_late(self._node, self._plan.late_join_rate, self.random_source("late joins"))

    async def _act_like_a_proxy(self) -> None:
        """Now and then, ask the clients to leave, or reset one of their calls."""
        random, faults = self.random_source("proxy"), self._node.faults
        rate = random.choice((0.1, 0.5, 2.0))
        with trio.move_on_at(self._plan.calm_at):
            while True:
                await trio.sleep(random.expovariate(rate))
                fault = random.choice((faults.go_away, faults.reset_call))
                self.counts[fault.__name__] += 1
                fault()

    async def _crash_on(self, command: Command) -> None:
        """Let the node carry out a request, lose its answer, and crash soon after."""
        random, faults = self.random_source("ambush"), self._node.faults
        with trio.move_on_at(self._plan.calm_at):
            while True:
                await trio.sleep(random.expovariate(0.5))
                faults.drop_reply(command, kill=random.random() < 0.3)
                if random.random() < 0.7:
                    await trio.sleep(random.uniform(0, 3))
                    faults.restart()
        faults.clear()

    async def _stand_still(self) -> None:
        """Block the event loop for some seconds, now and then."""
        random = self.random_source("stalls")
        while True:
            await trio.sleep(random.expovariate(self._plan.stall_rate))
            seconds = random.uniform(0, 6)
            if trio.current_time() + seconds >= self._plan.calm_at:
                return
            self.trace.note("", f"the program stands still for {seconds:.3f} s")
            self._stalls.stall(seconds)

    # --- the calm

    async def _calm(self) -> None:
        """Let the consumers catch up, and check that each receives one more event."""
        await self._wait_for_consumers(at_the_end=False)
        await trio.sleep_until(self._plan.calm_at + max(client.bound for client in self._clients))
        streams = dict.fromkeys(["sole", *(consumer.stream for consumer in self._consumers)])
        for stream in streams:
            if stream.isalpha() and not self._oracle.is_hard_deleted(stream):
                await self._guard(LastAppend(self._context(self.random_source(f"curtain {stream}")), stream))
        await self._wait_for_consumers(at_the_end=True)
        await trio.sleep(_QUIET)

    async def _wait_for_consumers(self, *, at_the_end: bool) -> None:
        """Wait until every consumer has received all its events, or for far too long."""
        began = trio.current_time()
        patience = max([client.bound for client in self._clients] + [team.patience for team in self._teams])
        while self._is_behind(at_the_end=at_the_end):
            await trio.sleep(0.25)
            waited = trio.current_time() - began
            if waited > patience + sum(consumer.busy(began, trio.current_time()) for consumer in self._consumers):
                return

    def _is_behind(self, *, at_the_end: bool) -> bool:
        return any(consumer.is_behind(at_the_end=at_the_end) for consumer in self._consumers) or any(
            team.is_busy(self._node) or team.missing(self._node.store) for team in self._teams
        )
