"""The result type for a user account or a projection that differs between the source and the target of a copy.

`users.py` and `definitions.py` compare the servers, and return a `Mismatch` for each name that differs.
`find_differences` reports its text. After a cut-over, the command line uses both versions to print the commands that
make the target match the source.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Mismatch[T]:
    """The source's and the target's user or projection of one name; None on the side that lacks it."""

    name: str
    ours: T | None
    theirs: T | None
    #: A sentence about it.
    text: str
    #: False if the two cannot be compared, or are not meant to be the same.
    is_difference: bool = True


def describe_absence(subject: str, ours: object | None) -> str:
    """Return the sentence about something that only one side has."""
    return f"{subject} is {'only on the target' if ours is None else 'not on the target'}"
