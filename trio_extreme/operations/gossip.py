"""Reads gossip, in which a node lists the members of its cluster, and chooses the one to connect to.

Anybody could answer at the address that was asked, so every value is checked.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Sequence
from random import Random
from typing import Any, NamedTuple

from trio_extreme.errors import ProtocolError
from trio_extreme.model.nodes import Endpoint
from trio_extreme.operations.base import read_endpoint

TARGET = "/gossip?format=json"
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
"""States of nodes that accept no requests, or do not know the master."""

_MAX_SHOWN = 40


class Member(NamedTuple):
    """A node of the cluster. An endpoint is None if the node has no such port."""

    state: str
    is_alive: bool
    #: For TCP and for TCP with TLS.
    plain: Endpoint | None
    secure: Endpoint | None
    http: Endpoint | None

    @property
    def is_master(self) -> bool:
        """True if the node is the master and alive. Gossip keeps the last state of dead nodes."""
        return self.is_alive and self.state in ("Master", "Leader")

    def endpoint(self, *, tls: bool) -> Endpoint | None:
        """Return the endpoint for TCP, with TLS or without."""
        return self.secure if tls else self.plain


def read_gossip(body: bytes) -> list[Member]:
    """Return the members in a document.

    Raises `ProtocolError` if it is no gossip; invalid members are left out.
    """
    try:
        document = json.loads(body)
    # RecursionError comes from thousands of nested brackets.
    except (ValueError, RecursionError) as error:
        raise ProtocolError("the answer is not valid JSON") from error
    members = document.get("members") if isinstance(document, dict) else None
    if not isinstance(members, list):
        raise ProtocolError("the answer is JSON without a list of members")
    return [_read_member(member) for member in members if isinstance(member, dict)]


def _read_member(fields: dict[str, Any]) -> Member:
    state = fields.get("state")
    return Member(
        state[:_MAX_SHOWN] if isinstance(state, str) and state.isprintable() else "Unknown",
        fields.get("isAlive") is True,
        read_endpoint(fields.get("externalTcpIp"), fields.get("externalTcpPort")),
        read_endpoint(fields.get("externalTcpIp"), fields.get("externalSecureTcpPort")),
        read_endpoint(fields.get("httpEndPointIp"), fields.get("httpEndPointPort"))
        or read_endpoint(fields.get("externalHttpIp"), fields.get("externalHttpPort")),
    )


def is_usable(member: Member) -> bool:
    """True if a node accepts requests."""
    return member.is_alive and member.state not in NEVER


def choose(
    members: Sequence[Member], mode: str, rng: Random, *, tls: bool, avoid: Collection[Endpoint] = ()
) -> Member | None:
    """Return the best usable node that has a suitable port, or None. Ties are broken at random.

    Nodes in `avoid` come last, except in the mode "write": nothing can replace the master.
    """

    def rank(member: Member) -> tuple[bool, int]:
        return mode != "write" and member.endpoint(tls=tls) in avoid, RANKS[mode].get(member.state, _UNKNOWN)

    usable = [member for member in members if is_usable(member) and member.endpoint(tls=tls)]
    best = min(map(rank, usable), default=None)
    return rng.choice([member for member in usable if rank(member) == best]) if usable else None


def unknown_states(members: Sequence[Member]) -> list[str]:
    """Return the states that are missing in the tables above."""
    return sorted({member.state for member in members} - NEVER - RANKS["write"].keys())


def explain_no_choice(members: Sequence[Member], *, tls: bool) -> str:
    """Say why `choose` returned None."""
    if not members:
        return "its gossip lists no nodes"
    usable = [member for member in members if is_usable(member)]
    if usable and tls:
        return f"none of the {len(usable)} usable nodes has a secure TCP port; they may have one without TLS (tls=None)"
    if any(member.secure for member in usable):
        return "the nodes only have TCP ports with TLS: set tls=True"
    if usable:
        return (
            f"none of the {len(usable)} usable nodes has an external TCP port: enable it on the nodes ({EXTERNAL_TCP})"
        )
    states = Counter(member.state if member.is_alive else f"dead {member.state}" for member in members)
    return f"no node is usable: {', '.join(f'{count} {state}' for state, count in sorted(states.items()))}"
