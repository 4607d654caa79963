"""What the node remembers about its secondary indexes between reads. `Store` replaces it at each restart.

The entries themselves come from the log. `grpc/indexes.py` updates this state when an index is read, so that writes
cost nothing extra.
"""

from dataclasses import dataclass, field

from trio_extreme.embedded.storage.records import LogPosition


@dataclass
class IndexState:
    """The state of all secondary indexes of one node."""

    #: Entries before this position are in the server's table. Later entries are in its memory.
    flushed: LogPosition
    #: The prepare position of the first event of each explicit transaction, by the position of its commit.
    transactions: dict[int, int] = field(default_factory=dict)
    #: `transactions` is complete before this commit position.
    searched: int = 0
