"""The members that gossip lists for a cluster, and the choice of the one to connect to."""

from collections import Counter
from collections.abc import Collection, Sequence
from random import Random
from typing import NamedTuple

from trio_extreme.model.nodes import Endpoint
from trio_extreme.model.spelling import Spelling

MAX_GOSSIP = 1024 * 1024
"""Bytes of a gossip document; a node takes less than a thousand."""

EXTERNAL_TCP = "EnableExternalTcp, off by default since 20.6"


_WRITE = {
    "Leader": 1,
    "Master": 1,
    "PreLeader": 2,
    "PreMaster": 2,
    "Follower": 3,
    "Slave": 3,
    "Clone": 4,
    "CatchingUp": 5,
    "PreReplica": 6,
    "ReadOnlyReplica": 7,
}
_READ = _WRITE | {"Follower": 1, "Slave": 1, "ReadOnlyReplica": 2, "Leader": 3, "Master": 3}
_REPLICA = _READ | {"ReadOnlyReplica": 0}
RANKS = {"write": _WRITE, "read": _READ, "replica": _REPLICA, "any": dict.fromkeys(_WRITE, 1)}
"""The preference for each state, by mode. The lowest number is best."""

_UNKNOWN = 8
"""The rank of states that are missing in the tables."""

NEVER = {
    *("Manager", "ShuttingDown", "Shutdown", "Initializing", "Unknown", "DiscoverLeader", "ResigningLeader"),
    *("ReadOnlyLeaderless", "PreReadOnlyReplica"),
}
"""States of nodes that accept no requests, or do not know the leader."""

LEADERLESS = {"Unknown", "PreReplica", "DiscoverLeader", "ReadOnlyLeaderless", "PreReadOnlyReplica"}
"""States in which a node gets no new events. It stays in one of them while it is cut off from its cluster."""


class Member(NamedTuple):
    """A node of the cluster. An endpoint is None if the node has no such port."""

    state: str
    is_alive: bool
    #: For TCP and for TCP with TLS.
    plain: Endpoint | None
    secure: Endpoint | None
    http: Endpoint | None
    #: Tells two processes apart that advertise the same endpoint. Empty unless the gossip came over gRPC.
    instance_id: bytes = b""

    @property
    def is_master(self) -> bool:
        """True if the node is the leader and alive. Gossip keeps the last state of dead nodes."""
        return self.is_alive and self.state in ("Master", "Leader")

    @property
    def is_read_only(self) -> bool:
        """True for a read-only replica, with or without a leader."""
        return self.state in ("ReadOnlyReplica", "PreReadOnlyReplica", "ReadOnlyLeaderless")

    def endpoint(self, *, tls: bool) -> Endpoint | None:
        """Return the endpoint for TCP, with TLS or without."""
        return self.secure if tls else self.plain


def is_usable(member: Member) -> bool:
    """True if a node accepts requests."""
    return member.is_alive and member.state not in NEVER


def choose(
    members: Sequence[Member], mode: str, rng: Random, *, tls: bool, avoid: Collection[Endpoint] = ()
) -> Member | None:
    """Return the best usable node that has a suitable port, or None. Ties are broken at random.

    Nodes in `avoid` come last, except in the mode "write": nothing can replace the leader.
    """

    def rank(member: Member) -> tuple[bool, int]:
        return mode != "write" and member.endpoint(tls=tls) in avoid, RANKS[mode].get(member.state, _UNKNOWN)

    usable = [member for member in members if is_usable(member) and member.endpoint(tls=tls)]
    best = min(map(rank, usable), default=None)
    return rng.choice([member for member in usable if rank(member) == best]) if usable else None


def unknown_states(members: Sequence[Member]) -> list[str]:
    """Return the states that are missing in the tables above."""
    return sorted({member.state for member in members} - NEVER - RANKS["write"].keys())


def explain_no_choice(members: Sequence[Member], *, tls: bool, spelling: Spelling | None = None) -> str:
    """Say why `choose` returned None."""
    other = (spelling or Spelling()).tls(on=not tls)
    if not members:
        return "its gossip lists no nodes"
    usable = [member for member in members if is_usable(member)]
    if usable and tls:
        return f"none of the {len(usable)} usable nodes has a secure TCP port; they may have one without TLS ({other})"
    if any(member.secure for member in usable):
        return f"the nodes only have TCP ports with TLS: set {other}"
    if usable:
        return (
            f"none of the {len(usable)} usable nodes has an external TCP port: enable it on the nodes ({EXTERNAL_TCP})"
        )
    states = Counter(member.state if member.is_alive else f"dead {member.state}" for member in members)
    return f"no node is usable: {', '.join(f'{count} {state}' for state, count in sorted(states.items()))}"
