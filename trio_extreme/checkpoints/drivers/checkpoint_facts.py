"""What a store remembers about a checkpoint's table and row, to notice that a restore has replaced either."""

from dataclasses import dataclass, field
from typing import NamedTuple

from trio_extreme.checkpoints.drivers.outside_writes import OutsideWrites


class Table(NamedTuple):
    """The table of one checkpoint."""

    #: Its number in the catalog. A table that replaces it has another.
    id: int
    schema: str
    has_key: bool
    #: The number from which the locks are computed: that of the first table on the search path.
    lock_id: int = 0
    #: The schema in which `setup` creates tables, if there is one.
    current_schema: str | None = None


@dataclass
class CheckpointFacts:
    """The facts that a store has seen about one checkpoint. It outlasts a connection."""

    table: Table | None = None
    has_row: bool = False
    #: A connection has got past `setup`, so the next one is no start of a release.
    is_set_up: bool = False
    #: The last connection was lost, so the next one continues its work.
    is_interrupted: bool = False
    #: It was reported to be in another schema than the tables of its read model.
    has_warned: bool = False
    #: For each row whose last transaction may have had a stale plan, the text from which that moved it.
    stale_plans: dict[str | None, str | None] = field(default_factory=dict)
    outside_writes: OutsideWrites = field(default_factory=OutsideWrites)
