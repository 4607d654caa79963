"""The states of a node in its cluster. Servers have others, but a node of this package is never in one of those."""

from __future__ import annotations

from enum import Enum

from trio_extreme.embedded.versions import ServerVersion


class State(Enum):
    """The values are the names up to 5.x and from 20.6 on (docs/internals/protocol.md, 5)."""

    #: It is starting.
    INITIALIZING = ("Initializing", "Initializing")
    #: It has started and looks for a master.
    DISCOVERING = ("Unknown", "DiscoverLeader")
    #: It lost its cluster and knows no master.
    UNKNOWN = ("Unknown", "Unknown")
    #: It knows the master, but has received nothing from it yet.
    PRE_REPLICA = ("PreReplica", "PreReplica")
    #: It has started, and copies what it has missed.
    CATCHING_UP = ("CatchingUp", "CatchingUp")
    #: It copies the master's log.
    REPLICA = ("Slave", "Follower")
    #: It was elected, but accepts no writes yet.
    PRE_MASTER = ("PreMaster", "PreLeader")
    MASTER = ("Master", "Leader")
    #: It was the master, and still serves the reads that require one.
    RESIGNING = ("Unknown", "ResigningLeader")

    def name_at(self, version: ServerVersion) -> str:
        """Return the name that this server uses."""
        return self.value[version.says_leader]
