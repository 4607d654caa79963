"""A cluster of nodes in one process. Each has its own log, connections and pages, and one of them is the master.

    async with open_cluster(3) as cluster:
        killed = cluster.kill()          # the master
        ...                              # a second later, there is a new one
        cluster.start(killed)

There is no election. If the master is missing for long enough, one of the nodes with the longest log is appointed.
Clients cannot tell the difference. As in a real cluster (docs/embedded.md), a write is acknowledged when a majority of
all nodes has it, and without a majority there is no master. So no acknowledged write is lost, whichever node dies.

All times are Trio's, and all randomness comes from one source. With a mock clock and a seed, every run is the same.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from uuid import UUID

import trio

from trio_extreme.embedded.cluster.forwarding import Forwarded
from trio_extreme.embedded.cluster.gossip import Epoch, Member
from trio_extreme.embedded.cluster.peer import Peer
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.network.scheduler import Scheduler
from trio_extreme.embedded.node import Node
from trio_extreme.embedded.requests.clients import Request
from trio_extreme.errors import InvalidArgument

logger = logging.getLogger("trio_extreme.embedded")

LATENCY = 0.001
"""Seconds from one node to another."""


class _Timeout:
    """Calls a function when a condition has been true for some time."""

    def __init__(self, scheduler: Scheduler, seconds: float, call: Callable[[], None]) -> None:
        self._scheduler = scheduler
        self._seconds = seconds
        self._call = call
        self._period: object = None

    def set(self, *, on: bool) -> None:
        """Say whether the condition is true."""
        if not on:
            self._period = None
        elif self._period is None:
            period = self._period = object()

            def expire() -> None:
                if self._period is period:
                    self._period = None
                    self._call()

            self._scheduler.after(self._seconds, expire)


class Cluster:
    """A running cluster. `open_cluster` creates it."""

    def __init__(self, size: int, make_node: Callable[[int, Cluster], Peer], random: Random, failover: float) -> None:
        self._random = random
        self._scheduler = Scheduler()
        self._epochs = 0
        # The number of batches that a majority has.
        self._confirmed = 0
        self._is_replicating = False
        self._master: Peer | None = None
        self._changed = trio.lowlevel.ParkingLot()
        # The nodes that are missing, as the others last saw them.
        self._last_seen: dict[Peer, Member] = {}
        self._peers = [make_node(index, self) for index in range(size)]
        self._quorum = size // 2 + 1
        self._appointment = _Timeout(self._scheduler, failover, self._appoint)
        self._resignations = {
            peer: _Timeout(self._scheduler, failover, partial(self._resign, peer)) for peer in self._peers
        }
        for peer in self._peers:
            peer.node.members = partial(self._members, peer)
            peer.node.faults.watch = partial(self._update, peer)
            peer.copy.written = self._replicate_soon

    def __repr__(self) -> str:
        return f"<Cluster of {len(self._peers)}, master: {self.master!r}>"

    @property
    def nodes(self) -> Sequence[Node]:
        """All nodes, always in the same order."""
        return [peer.node for peer in self._peers]

    @property
    def master(self) -> Node | None:
        """The node that a majority follows, or None if there is none at the moment."""
        return None if self._master is None else self._master.node

    @property
    def replicas(self) -> Sequence[Node]:
        """The nodes that follow the master."""
        return [peer.node for peer in self._peers if peer.is_present and not peer.leads]

    async def wait_for_master(self) -> Node:
        """Wait until there is a master, and return it. Cancelling changes nothing."""
        await trio.lowlevel.checkpoint()
        while self._master is None:
            await self._changed.park()
        return self._master.node

    async def connect(self, host: str, port: int) -> trio.abc.Stream:
        """Return a stream in memory to the node with this port. The host is ignored, as in `Node.connect`.

        Raises `ConnectionRefusedError` if no node has this port, and when `Node.connect` does.
        """
        for node in self.nodes:
            if port in (node.port, node.http_port):
                return await node.connect(host, port)
        await trio.lowlevel.checkpoint()
        raise ConnectionRefusedError(f"nothing listens at {host}:{port}: no node of the cluster has this port")

    # Faults

    def kill(self, node: Node | None = None) -> Node:
        """Kill a node, by default the master, and return it. It keeps its log, as on a disk."""
        node = node or self.master
        if node is None:
            raise InvalidArgument("node: there is no master at the moment; name the node to kill")
        self._find(node)
        node.faults.kill()
        return node

    def start(self, node: Node) -> None:
        """Start a killed node again."""
        self._find(node)
        node.faults.start()

    def isolate(self, node: Node) -> None:
        """Cut a node off from the other nodes. Clients still reach all of them."""
        self._set_isolated(node, is_isolated=True)

    def rejoin(self, node: Node) -> None:
        """End `isolate`."""
        self._set_isolated(node, is_isolated=False)

    def _set_isolated(self, node: Node, *, is_isolated: bool) -> None:
        peer = self._find(node)
        peer.is_isolated = is_isolated
        self._update(peer)

    def lag(self, node: Node, seconds: float) -> None:
        """Let a node, while it is a replica, show each write this many seconds late. 0 ends that."""
        if not 0 <= seconds < float("inf"):
            raise InvalidArgument(f"seconds: a replica cannot lag by {seconds!r}; use 0 or a positive number")
        peer = self._find(node)
        peer.lag = seconds
        if not seconds:
            peer.show(peer.confirmed)

    def _find(self, node: Node) -> Peer:
        for peer in self._peers:
            if peer.node is node:
                return peer
        raise InvalidArgument(f"node: {node!r} is not in this cluster; use one of `cluster.nodes`")

    # Missing nodes

    def _update(self, peer: Peer) -> None:
        """React to a change of a node or of its network."""
        faults = peer.node.faults
        if peer.deaths != faults.deaths:
            peer.deaths = faults.deaths
            self._leave(peer)
            peer.die()
        is_reachable = not (faults.is_away or peer.is_isolated)
        if is_reachable and not peer.is_present:
            self._join(peer)
        elif not is_reachable:
            self._leave(peer)
        self._set_timeouts()

    def _leave(self, peer: Peer) -> None:
        if not peer.is_present:
            return
        peer.memory = self._members(peer)
        self._last_seen[peer] = peer.node.member()
        logger.info("cluster: %r is missing", peer)
        peer.is_present = False
        if peer is self._master:
            self._master = None
            if not peer.node.store.version.demotes_dead_leaders:
                for follower in self._present():
                    follower.role = State.PRE_REPLICA

    def _join(self, peer: Peer) -> None:
        peer.is_present = True
        if peer.leads and peer.copy.epoch < self._epochs - 1:
            # Another master was appointed meanwhile.
            peer.resign()
        if self._master is not None:
            peer.follow(self._master)
            self._replicate_soon()
        elif peer.leads:
            self._install(peer)

    def _set_timeouts(self) -> None:
        is_majority = len(self._present()) >= self._quorum
        self._appointment.set(on=self._master is None and is_majority)
        for peer, resignation in self._resignations.items():
            is_followed = peer.is_present and is_majority
            resignation.set(on=peer.leads and not is_followed and not peer.node.faults.is_away)

    def _present(self) -> Sequence[Peer]:
        return [peer for peer in self._peers if peer.is_present]

    # The master

    def begin(self) -> None:
        """Choose the first master, when the log is empty."""
        chosen = self._random.choice(self._peers)
        self._confirmed = len(chosen.copy.journal)
        chosen.lead(self._next_epoch(0), self._confirmed)
        self._install(chosen)
        self._replicate()

    def _appoint(self) -> None:
        """Choose the next master: one of the nodes with the longest log."""
        present = self._present()
        most = max(peer.copy.age for peer in present)
        chosen = self._random.choice([peer for peer in present if peer.copy.age == most])
        chosen.lead(self._next_epoch(chosen.copy.journal[-1].batch.end), self._confirmed)
        chosen.service.store.begin_epoch()
        if chosen.node.store.version.demotes_dead_leaders:
            for peer, member in self._last_seen.items():
                if member.state is State.MASTER:
                    self._last_seen[peer] = member._replace(state=State.UNKNOWN)
        self._install(chosen)
        self._set_timeouts()

    def _next_epoch(self, position: int) -> Epoch:
        epoch = Epoch(position, self._epochs, UUID(bytes=self._random.randbytes(16), version=4))
        self._epochs += 1
        return epoch

    def _install(self, master: Peer) -> None:
        self._master = master
        logger.info("cluster: %r is the master", master)
        for peer in self._present():
            if peer is not master:
                peer.follow(master)
        self._replicate_soon()
        self._changed.unpark_all()

    def _resign(self, peer: Peer) -> None:
        """Let a master resign that no majority has followed for a while."""
        if peer is self._master:
            self._master = None
        peer.resign()

    # The log

    def _replicate_soon(self) -> None:
        if not self._is_replicating:
            self._is_replicating = True
            self._scheduler.after(LATENCY, self._replicate)

    def _replicate(self) -> None:
        self._is_replicating = False
        master = self._master
        if master is None:
            return
        followers = [peer for peer in self._present() if peer is not master]
        for peer in followers:
            peer.catch_up(master)
        counts = sorted((len(peer.copy.journal) for peer in self._present()), reverse=True)
        if len(counts) >= self._quorum:
            self._confirmed = max(self._confirmed, counts[self._quorum - 1])
        master.committer.confirm(self._confirmed)
        for peer in followers:
            peer.confirmed = self._confirmed
            if peer.lag:
                self._scheduler.after(peer.lag, partial(peer.show, self._confirmed))
            else:
                peer.show(self._confirmed)

    def forward(self, peer: Peer, request: Request) -> None:
        """Forward a client's request from a replica to the master."""
        deaths = peer.deaths
        forwarded = Forwarded(request, peer.service.store.version, self._scheduler.after, lambda: peer.deaths == deaths)

        def arrive() -> None:
            master = self._master
            if master is None or not peer.is_present:
                return

            def pass_on(answer: Callable[[], None]) -> None:
                master.committer.call_when_durable(partial(self._scheduler.after, LATENCY, answer))

            forwarded.perform(master.service.perform, pass_on)

        self._scheduler.after(LATENCY, arrive)

    # Gossip

    def _members(self, speaker: Peer) -> Sequence[Member]:
        """Return all nodes, as this one knows them."""
        if speaker.is_present:
            return [
                peer.node.member() if peer.is_present else self._last_seen[peer]._replace(is_alive=False)
                for peer in self._peers
            ]
        if not speaker.memory:
            return [speaker.node.member()]
        return [
            speaker.node.member() if peer is speaker else member._replace(is_alive=False)
            for peer, member in zip(self._peers, speaker.memory, strict=True)
        ]

    async def run(self, *, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        """Run until the reported scope is cancelled. It is shielded from outside cancellation, as the nodes are."""
        with trio.CancelScope() as scope:
            task_status.started(scope)
            await trio.lowlevel.checkpoint_if_cancelled()
            scope.shield = True
            await self._scheduler.run()
