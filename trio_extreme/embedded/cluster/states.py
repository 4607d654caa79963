"""The states of a node in its cluster. Servers have others, but a node of this package is never in one of those."""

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
    #: A read-only replica reports these three instead. Servers have such nodes from 20.6 on.
    READ_ONLY_LEADERLESS = ("Unknown", "ReadOnlyLeaderless")
    PRE_READ_ONLY = ("PreReplica", "PreReadOnlyReplica")
    READ_ONLY = ("Clone", "ReadOnlyReplica")
    #: The gossip lists a seed like this until the first election. It is no node.
    SEED = ("Manager", "Manager")

    def of_read_only(self) -> State:
        """Return what a read-only replica reports in this state. It does not show whether it has caught up."""
        if self in (State.CATCHING_UP, State.REPLICA):
            return State.READ_ONLY
        return State.PRE_READ_ONLY if self is State.PRE_REPLICA else State.READ_ONLY_LEADERLESS

    def name_at(self, version: ServerVersion) -> str:
        """Return the name that this server uses."""
        return self.value[version.says_leader]
