"""A user or a projection that is not the same on both sides. The check reports it, and a cut-over lists its remedy."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Mismatch(Generic[T]):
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
