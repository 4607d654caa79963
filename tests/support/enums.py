"""Members of a `(str, Enum)` class, which f-strings turn into their names."""

from enum import Enum


def member(value):
    """Return a member that equals `value`, and is formatted as `Names.MEMBER`."""
    return Enum("Names", {"MEMBER": value}, type=str).MEMBER
