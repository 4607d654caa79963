"""The writes that are under way when a leader resigns, and what the next leader does with them.

On real servers they are at the end of the log, where no reader sees them until a majority has them. Here they stay
requests, and the next leader carries them out before any other write. Clients cannot tell the difference.
"""

from dataclasses import dataclass, field
from random import Random

from trio_extreme.embedded.requests.clients import Request
lazy from trio_extreme.embedded.cluster.peer import Peer


@dataclass
class Handover:
    """One call of `Cluster.resign`, until there is a leader again."""

    resigning: Peer
    #: The node that becomes the leader if it can.
    successor: Peer | None
    keep: bool | None
    late: float
    #: Oldest first.
    writes: list[Request] = field(default_factory=list)

    def surviving_writes(self, random: Random) -> list[Request]:
        """Return the writes that the next leader commits. A log is copied in order, so they are the oldest ones."""
        if self.keep is None:
            return self.writes[: random.choice((0, len(self.writes), random.randint(0, len(self.writes))))]
        return self.writes if self.keep else []
