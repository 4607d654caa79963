"""The names of the rows that belong to a listener in a store of checkpoints. They are stored data.

The checkpoint is under the listener's own name, and so is that of partition 0. The other partitions are under
`NAME:partition:1` and so on. `translate` keeps its marker under `NAME:moved`, and the check of a
listener that may have been renamed is under `NAME:first-pass`.
"""

import re
from typing import NamedTuple

MOVED = ":moved"
"""The end of a marker's name."""

FIRST_PASS = ":first-pass"  # noqa: S105 - no password
"""The end of the name of the row that `sql/first_pass.py` keeps."""

_PARTITION = ":partition:"
_OF_PARTITION = re.compile(rf"(.*){_PARTITION}([1-9][0-9]{{0,2}})", re.DOTALL)


class RowOwner(NamedTuple):
    """The listener and the partition that a row belongs to."""

    listener: str
    #: None for a row that is no checkpoint.
    partition: int | None


def row_prefix(name: str) -> str:
    """Return the beginning of the row names of all partitions but the first."""
    return name + _PARTITION


def row_name(name: str, partition: int) -> str:
    return f"{row_prefix(name)}{partition}" if partition else name


def owner_of(row: str, known: str | None = None) -> RowOwner:
    """Return the owner of a row. A listener may have any name, so `known` is taken for a listener's in any case."""
    if row != known:
        if row.endswith((MOVED, FIRST_PASS)):
            return RowOwner(row.rpartition(":")[0], None)
        if match := _OF_PARTITION.fullmatch(row):
            return RowOwner(match[1], int(match[2]))
    return RowOwner(row, 0)
