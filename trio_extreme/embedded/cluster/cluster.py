"""A cluster of nodes in one process. Each has its own log, connections and pages, and one of them is the leader.

    async with open_cluster(3) as cluster:
        killed = cluster.kill()          # the leader
        ...                              # a second later, there is a new one
        cluster.start(killed)

Nodes do not vote. If the leader resigns or is missing for long enough, one of the nodes with the longest log is
appointed. As in a real cluster (docs/reference/embedded.md), a write is acknowledged when a majority of all nodes has
it, and without a majority there is no leader. So no acknowledged write is lost, whichever node dies.

All times are Trio's, and all randomness comes from one source. With a mock clock and a seed, every run is the same.
"""

import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from ssl import SSLContext
from uuid import UUID

import trio

from trio_extreme.embedded.cluster.gossip import Epoch, Member, as_seed
from trio_extreme.embedded.cluster.handover import Handover
from trio_extreme.embedded.cluster.log_copy import LogCopy
from trio_extreme.embedded.cluster.peer import Peer
from trio_extreme.embedded.cluster.routing import LATENCY, Router, reply_timeout
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.node import Node, Options, running
from trio_extreme.embedded.requests.acl import User, with_default_users
from trio_extreme.embedded.storage.log import Log
from trio_extreme.embedded.versions import find_version
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.cleartext import in_memory
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import as_str

logger = logging.getLogger("trio_extreme.embedded")

FAILOVER_TIME = 1.0
"""Seconds until there is another leader, as measured with real clusters on one machine."""
_DEAD_MEMBERS_KEPT = 30 * 60
_HIGHEST_PORT = 65_535


class Cluster:
    """A running cluster. `open_cluster` creates it."""

    def __init__(
        self, peers: Sequence[Peer], random: Random, failover_time: float, *, elected: bool = True, seed_host: str = ""
    ) -> None:
        self._peers = peers
        self._voters = [peer for peer in peers if not peer.service.is_read_only]
        self._seed_host = seed_host
        self._random = random
        self._failover_time = failover_time
        # A node's timers keep running during its faults.
        self._scheduler = peers[0].scheduler
        self._epochs = 0
        self._is_replicating = False
        self._master: Peer | None = None
        self._handover: Handover | None = None
        self._changed = trio.lowlevel.ParkingLot()
        # The nodes that are missing, as the others last saw them.
        self._last_seen: dict[Peer, Member] = {}
        self._quorum = len(self._voters) // 2 + 1
        # The running timeouts: of a node that may have lost its cluster, and under None of the next appointment.
        self._timeouts: dict[Peer | None, Callable[[], None]] = {}
        for peer in peers:
            router = Router(peer, self._scheduler, lambda: self._master)
            peer.service.admits, peer.node.web.ask_master = router.admits, router.ask_master
            peer.service.scavenging.find_history = router.find_scavenge_history
            peer.service.scavenging.is_confirmed = peer.committer.is_confirmed
            peer.node.members = partial(self._gossip, peer)
            peer.node.faults.watch = partial(self._update, peer)
            peer.copy.on_write = self._replicate_soon
        # The number of batches that a majority has.
        self._confirmed = len(peers[0].copy.journal)
        if elected:
            master = random.choice(self._voters)
            master.lead(self._next_epoch(0), self._confirmed)
            self._install(master)
            self._replicate()
        else:
            for peer in peers:
                peer.service.role, peer.service.has_users = State.DISCOVERING, False
                peer.service.forget_rules()
            self._set_timeouts()

    def __repr__(self) -> str:
        return f"<Cluster of {len(self._peers)}, master: {self.master!r}>"

    @property
    def nodes(self) -> Sequence[Node]:
        """All nodes, always in the same order."""
        return [peer.node for peer in self._peers]

    @property
    def master(self) -> Node | None:
        """The leader, which is the node that a majority follows, or None if there is none at the moment."""
        return None if self._master is None else self._master.node

    @property
    def replicas(self) -> Sequence[Node]:
        """The nodes that follow the leader."""
        return [peer.node for peer in self._peers if peer.is_present and not peer.leads]

    @property
    def settings(self) -> Settings:
        """Settings to connect as admin through the gossip of all nodes, so that the connection follows the leader."""
        first = self.nodes[0].settings
        return Settings(
            nodes=[node.settings.web_endpoint for node in self.nodes],
            grpc=first.grpc,
            tls=first.tls,
            username=first.username,
            password=first.password,
        )

    async def wait_for_master(self) -> Node:
        """Wait until there is a leader, and return it. Cancelling changes nothing."""
        await trio.lowlevel.checkpoint()
        while self._master is None:
            await self._changed.park()
        return self._master.node

    @in_memory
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
        """Kill a node, by default the leader, and return it. It keeps its log, as on a disk."""
        node = node or self.master
        if node is None:
            raise InvalidArgument("node: there is no master at the moment; name the node to kill")
        self._find(node).node.faults.kill()
        return node

    def resign(self, *, successor: Node | None = None, keep: bool | None = None, late: float = 0.0) -> Node:
        """Let the leader resign, and return it. Its connections stay open, and the election takes `failover_time`.

        Writes that reach it in the first tenth of that time are under way, and time out. Later ones are refused as not
        ready. Reads that require the leader are served without these writes, first by it and then by its successor,
        which is by default another node. The successor commits all of them with `keep=True`, none with False, and by
        default a random number of the oldest ones. It does so `late` seconds after the election, or before its first
        write if that comes sooner, and does not remember their event ids.

        Raises `InvalidArgument` if there is no leader.
        """
        master = self._master
        if master is None:
            raise InvalidArgument("there is no master that could resign; await `cluster.wait_for_master()` first")
        if not 0 <= late < float("inf"):
            raise InvalidArgument(f"late: must be a finite time of 0 seconds or more, not {late!r}")
        self._handover = handover = Handover(master, None if successor is None else self._find(successor), keep, late)
        logger.info("cluster: %r resigns", master)
        master.commit_inherited()
        self._replicate()
        self._resign(master)
        master.service.role, master.under_way = State.RESIGNING, handover.writes
        self._set_timeouts()
        steps = {0.1: self._time_out_writes, 0.4: self._forget_master, 0.5: self._nominate, 1.0: self._end_nomination}
        for share, step in steps.items():
            self._scheduler.after(share * self._failover_time, partial(step, handover))
        return master.node

    def start(self, node: Node) -> None:
        """Start a killed node again."""
        self._find(node).node.faults.start()

    def isolate(self, node: Node, *others: Node) -> None:
        """Cut a node off from the other nodes, alone or together with `others`. Clients still reach all of them.

        After `failover_time`, a leader calls itself `Unknown`, and a follower `PreReplica`. Both keep their connections
        and serve reads. After 30 minutes, a follower's gossip lists only the nodes that it reaches. A follower that is
        cut off together with the leader keeps calling itself a follower.

        Raises `InvalidArgument` if several nodes are given that are a majority. Isolate the remaining nodes instead.
        """
        island = [self._find(each) for each in dict.fromkeys((node, *others))]
        if len(island) > 1 and sum(peer in self._voters for peer in island) >= self._quorum:
            msg = f"others: {len(island)} of {len(self._peers)} nodes are a majority; isolate the remaining nodes"
            raise InvalidArgument(msg)
        for peer in island:
            peer.is_isolated = True
            peer.island = island
        # The followers go first, or they would see their master go missing.
        for peer in sorted(island, key=lambda peer: peer.leads):
            self._update(peer)

    def rejoin(self, node: Node) -> None:
        """End `isolate`."""
        peer = self._find(node)
        peer.is_isolated = False
        self._update(peer)

    def lag(self, node: Node, seconds: float) -> None:
        """Let a node, while it is a replica, show each write this many seconds late. 0 ends that.

        From version 26.0, such a node also needs this time to catch up when it starts. Meanwhile it denies every stream
        to everybody but admins.
        """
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
        if faults.is_away or peer.is_isolated:
            self._leave(peer)
        elif not peer.is_present:
            peer.is_present = True
            if peer.leads and peer.copy.epoch < self._epochs - 1:
                # Another master was appointed meanwhile.
                peer.resign()
            if self._master is not None:
                peer.follow(self._master)
                self._replicate_soon()
            elif peer.leads:
                self._install(peer)
        self._set_timeouts()

    def _leave(self, peer: Peer) -> None:
        if not peer.is_present:
            return
        peer.last_members = self._members(peer)
        self._last_seen[peer] = peer.node.member()
        logger.info("cluster: %r is missing", peer)
        peer.is_present, peer.missing_since = False, trio.current_time()
        peer.unnoticed_until = trio.current_time() + self._failover_time / 2
        if peer is self._master:
            self._master = None
            if not peer.node.store.version.demotes_dead_leaders:
                for follower in self._present():
                    follower.service.role = State.PRE_REPLICA

    def _set_timeouts(self) -> None:
        is_majority = len(self._present_voters()) >= self._quorum
        self._set_timeout(None, self._appoint, on=self._master is None and is_majority)
        for peer in self._peers:
            is_deserted = peer.leads and not (peer.is_present and is_majority)
            is_copying = peer.service.role in (State.CATCHING_UP, State.REPLICA)
            is_cut_off = peer.is_isolated and is_copying and not peer.reaches(peer.master)
            is_due = (is_deserted or is_cut_off) and not peer.node.faults.is_away
            self._set_timeout(peer, partial(self._notice_loss, peer), on=is_due)

    def _notice_loss(self, peer: Peer) -> None:
        if peer.leads:
            self._resign(peer)
        elif peer.follows:
            peer.service.role = State.PRE_REPLICA

    def _set_timeout(self, key: Peer | None, call: Callable[[], None], *, on: bool) -> None:
        """Make a call once this timeout has been `on` for the failover time without a break."""

        def expire() -> None:
            if self._timeouts.get(key) is expire:
                del self._timeouts[key]
                call()

        if not on:
            self._timeouts.pop(key, None)
        elif key not in self._timeouts:
            self._timeouts[key] = expire
            self._scheduler.after(self._failover_time, expire)

    def _present(self) -> Sequence[Peer]:
        return [peer for peer in self._peers if peer.is_present]

    def _present_voters(self) -> Sequence[Peer]:
        return [peer for peer in self._voters if peer.is_present]

    # The steps of an election after the master has resigned

    def _time_out_writes(self, handover: Handover) -> None:
        resigning = handover.resigning
        # A node that has died meanwhile answers nothing.
        if resigning.under_way is not None:
            resigning.under_way = None
            for request in handover.writes:
                reply_timeout(request, "CommitTimeout", "Request canceled by server")

    def _forget_master(self, handover: Handover) -> None:
        for peer in (handover.resigning, *self._present()):
            if peer.service.role is not State.DISCOVERING:
                peer.service.role = State.UNKNOWN

    def _nominate(self, handover: Handover) -> None:
        if len(self._present_voters()) >= self._quorum:
            handover.successor = successor = self._choose()
            for peer in self._present():
                peer.master = successor
                peer.service.role = State.PRE_MASTER if peer is successor else State.PRE_REPLICA

    def _end_nomination(self, handover: Handover) -> None:
        """Let a successor give up if it has not become the leader, because it lost its majority."""
        if handover.successor is not None and handover.successor.service.role is State.PRE_MASTER:
            handover.successor.service.role = State.UNKNOWN

    # The master

    def _choose(self) -> Peer:
        """Return the next leader: one of the nodes with the longest log."""
        present, handover = self._present_voters(), self._handover
        most = max(peer.copy.progress for peer in present)
        candidates = [peer for peer in present if peer.copy.progress == most]
        if handover is not None:
            if handover.successor in candidates:
                return handover.successor
            candidates = [peer for peer in candidates if peer is not handover.resigning] or candidates
        return self._random.choice(candidates)

    def _appoint(self) -> None:
        chosen = self._choose()
        handover, self._handover = self._handover, None
        chosen.lead(self._next_epoch(chosen.copy.journal[-1].batch.end), self._confirmed)
        chosen.service.store.begin_epoch()
        if chosen.node.store.version.demotes_dead_leaders:
            for peer, member in self._last_seen.items():
                if member.state is State.MASTER:
                    self._last_seen[peer] = member._replace(state=State.UNKNOWN)
        self._install(chosen)
        self._set_timeouts()
        if handover is not None:
            chosen.inherited = handover.surviving_writes(self._random)
            if handover.late:
                self._scheduler.after(handover.late, chosen.commit_inherited)
            else:
                chosen.commit_inherited()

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
        if len(self._present_voters()) >= self._quorum:
            self._confirmed = max(self._confirmed, len(master.copy.journal))
        master.committer.confirm(self._confirmed)
        for peer in followers:
            peer.confirmed = self._confirmed
            if peer.lag:
                self._scheduler.after(peer.lag, partial(peer.show, self._confirmed))
            else:
                peer.show(self._confirmed)

    # Gossip

    def _gossip(self, speaker: Peer) -> Sequence[Member]:
        """Return the nodes, and the seeds whose addresses no node advertises."""
        members = self._members(speaker)
        if self._seed_host in ("", speaker.node.endpoints.host):
            return members
        state = State.UNKNOWN if self._epochs else State.SEED
        return [*members, *(as_seed(member, self._seed_host, state) for member in members)]

    def _members(self, speaker: Peer) -> Sequence[Member]:
        """Return all nodes, as this one knows them."""
        if speaker.is_present:
            return [
                peer.node.member() if peer.is_present else self._last_seen[peer]._replace(is_alive=False)
                for peer in self._peers
            ]
        reached = [peer for peer in self._peers if peer is speaker or speaker.reaches(peer)]
        if speaker.follows and trio.current_time() >= speaker.missing_since + _DEAD_MEMBERS_KEPT:
            return [peer.node.member() for peer in reached]
        return [
            peer.node.member() if peer in reached else member._replace(is_alive=False)
            for peer, member in zip(self._peers, speaker.last_members, strict=True)
        ]


@asynccontextmanager
async def open_cluster(
    size: int = 3,
    *,
    port: int | None = 0,
    http_port: int = 0,
    host: str = "127.0.0.1",
    version: str = "4.1.1",
    users: Mapping[str, User] | None = None,
    tokens: Mapping[str, str] | None = None,
    tls: SSLContext | None = None,
    http_tls: SSLContext | None = None,
    insecure: bool = False,
    failover_time: float = FAILOVER_TIME,
    elected: bool = True,
    read_only_replicas: int = 0,
    seed_host: str = "",
    now: Callable[[], float] = time.time,
    random: Random | None = None,
) -> AsyncIterator[Cluster]:
    """Open `size` nodes in this process, one of them the leader, that fail over as real clusters do.

    The first node listens on `port` and `http_port`, and the others on the ports after these. 0 means free ports. With
    None, there are no sockets: `cluster.connect` leads to the nodes, by the ports from 1113 and 2113 on. That works
    with a mock clock.

    If the leader is killed, isolated or paused, another one is appointed after `failover_time` seconds, as long as a
    majority of all nodes is left. With `elected=False`, the first leader takes as long, and until then every password
    is refused, because a new cluster has no users. The logs are in memory, and a killed node keeps its own. The other
    arguments are those of `open_node`, and the end of the block does the same as there.

    The last `read_only_replicas` of the nodes copy the log, but never lead, and do not count for a majority. They need
    version 20.6 or later. With `seed_host`, the nodes know each other by that name, while they advertise `host`. The
    gossip then lists each node a second time, under that name and without an id.

    Raises `OSError` if a port cannot be used, and `InvalidArgument` for an invalid argument.
    """
    if size < 1:
        raise InvalidArgument(f"size: a cluster has at least one node, not {size}")
    if not 0 <= read_only_replicas < size or (read_only_replicas and not find_version(version).says_leader):
        msg = f"read_only_replicas: must be from 0 to {size - 1}, and 0 before version 20.6, not {read_only_replicas!r}"
        raise InvalidArgument(msg)
    if not 0 < failover_time < float("inf"):
        raise InvalidArgument(f"failover_time: {failover_time!r} must be a number of seconds above 0")
    for name, first in (("port", port or 0), ("http_port", http_port)):
        last = first and first + size - 1
        if not 0 <= first <= last <= _HIGHEST_PORT:
            msg = f"{name}: the nodes cannot use {first} to {last}; ports end at {_HIGHEST_PORT}, and 0 means free ones"
            raise InvalidArgument(msg)
    random = random or Random()  # noqa: S311 - ids and choices, not secrets
    host = as_str(host)
    users = with_default_users(users or {})
    options = Options(find_version(version), host, port, http_port, users, tokens or {}, tls, http_tls, insecure, now)
    genesis = LogCopy()
    Log(genesis)
    peers = [Peer(options, index, genesis, Random(random.getrandbits(64))) for index in range(size)]  # noqa: S311 - as above
    for peer in peers[size - read_only_replicas :]:
        peer.service.is_read_only = True
    async with running(*(peer.node for peer in peers)):
        yield Cluster(peers, random, failover_time, elected=elected, seed_host=as_str(seed_host))
