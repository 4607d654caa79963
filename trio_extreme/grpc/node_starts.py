"""Remembers from the gossip since when the node behind a session has had its users and its rules for access.

A node that starts lacks its rules until it first leads or follows. With a new disk, it also lacks its users until it
has copied them. `ServerWatch` reports each gossip that it reads, and the session compares refusals with the result.

Rule 1: a process keeps what it has loaded, even if it loses its leader. So each instance id is judged only once.
Rule 2: if the gossip shows which node is ours, only that node counts. Otherwise every live node does.
Rule 3: a balancer may lead the gossip to one node, and the next call to another. So among several nodes, an accepted
login is not enough: each has surely copied the users only when it leads or follows.
Rule 4: a refusal proves nothing until `SETTLING` after the gossip in which the node first looked ready.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from math import inf

import trio

from trio_extreme.engine.gossip import Member
from trio_extreme.model.nodes import Endpoint

SETTLING = 0.25
"""Seconds for which a node may still refuse after it looks ready. The longest recorded time is 0.06."""

_STARTED = ("Leader", "Follower", "ReadOnlyReplica")


class NodeStarts:
    """The processes that may answer the calls of one session. `endpoint` is the address that our node advertises."""

    def __init__(self, endpoint: Endpoint | None) -> None:
        self._endpoint = endpoint
        # By instance id, the time from which its refusals count. Infinite until it has looked ready.
        self._has_rules: dict[bytes, float] = {}
        self._has_users: dict[bytes, float] = {}
        self._has_copied: dict[bytes, float] = {}

    @property
    def has_rules_since(self) -> float:
        """The time from which a denial cannot come from a start, as far as the last gossip shows."""
        return max(self._has_rules.values(), default=-inf)

    @property
    def has_users_since(self) -> float:
        """The same for a refused password."""
        # If any node has accepted the login, the cluster had the user, so the others have it once they have copied it.
        return max((min(self._has_users.values(), default=-inf), *self._has_copied.values()))

    def begin(self, members: Sequence[Member]) -> None:
        """Take the first gossip of a session. It is read before any request, with the default credentials."""
        self.note(members, is_logged_in=True)
        self._has_users = dict.fromkeys(self._has_users, -inf)
        self._has_copied = {each: -inf if since < inf else inf for each, since in self._has_copied.items()}

    def note(self, members: Sequence[Member], *, is_logged_in: bool) -> None:
        """Take a gossip. Without `is_logged_in`, the server has refused the default credentials for it."""
        alive = [member for member in members if member.is_alive]
        ours = [member for member in alive if member.http == self._endpoint] or alive
        instances = {member.instance_id for member in ours}
        # Without a live leader, a state may be out of date.
        has_leader = any(member.is_master for member in alive)
        started = {member.instance_id for member in ours if has_leader and member.state in _STARTED}
        self._has_rules = _update(self._has_rules, instances, started)
        self._has_users = _update(self._has_users, instances, instances if is_logged_in else ())
        self._has_copied = _update(self._has_copied, instances if len(instances) > 1 else (), started)


def _update(known: dict[bytes, float], instances: Collection[bytes], ready: Collection[bytes]) -> dict[bytes, float]:
    settled = trio.current_time() + SETTLING
    return {each: min(known.get(each, inf), settled if each in ready else inf) for each in instances}
