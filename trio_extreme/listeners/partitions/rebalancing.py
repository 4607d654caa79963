"""Rebalancing: which replica owns which partition.

Rule 1: an event is applied exactly once because its transaction moves its partition's row from the text that the
replica saw last. That alone keeps the model correct, whoever owns the partition. The locks only prevent wasted work.
Rule 2: a replica owns the partitions whose advisory locks it holds. It takes free ones up to its share, and releases
the others between two transactions. No replica takes a lock away from a living one.
Rule 3: replicas say what they want by holding shared locks: their key's version, their layout, and a halt. Each reads
all of them in `pg_locks`, and `plan` gives each its share of the same result.
Rule 4: all replicas work in the stored layout. It stays while any replica asks for it. While their keys differ, it
becomes a single partition, which suits every key.
Rule 5: one replica changes the layout. It takes all partitions, brings them up to the furthest one, and replaces all
rows in one transaction, unless one of them has moved.
Rule 6: during a halt, nobody has a share. A replica looks again between taking a lock and using it, so a halt is
complete as soon as all partitions are free.
"""

from typing import NamedTuple

from trio_extreme.listeners.layouts import SINGLE, Layout


class Census(NamedTuple):
    """The locks of a listener at one moment. A replica is known by the server's process id for its locks."""

    replicas: list[int]
    #: The replicas whose key suits the stored layout.
    suited: list[int]
    have_one_key: bool
    #: Whether a replica asks for the stored layout.
    is_layout_wanted: bool
    is_halted: bool
    #: The partitions that any replica owns.
    owned: set[int]


class Plan(NamedTuple):
    """The aim of one replica."""

    #: The number of partitions that it should own.
    share: int
    #: The layout that it should change to, if any.
    change: Layout | None = None


def plan(replica: int, asked: Layout, stored: Layout, census: Census) -> Plan:
    """Return the plan of a replica that asks for a layout."""
    if census.is_halted:
        return Plan(0)
    wanted = SINGLE if not census.have_one_key else stored if census.is_layout_wanted else asked
    if wanted != stored:
        # Without the stored key, a replica can still change a layout whose partitions are aligned.
        is_first = replica == min(census.suited or census.replicas)
        return Plan(stored.partitions, wanted) if is_first else Plan(0)
    share, rest = divmod(stored.partitions, len(census.replicas))
    return Plan(share + (sorted(census.replicas).index(replica) < rest))
