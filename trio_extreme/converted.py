"""Links the result of `as_str` to the user's object, so that public attributes can return that object."""

from __future__ import annotations

from typing import Self, TypeVar, cast

_T = TypeVar("_T", bound="str | None")


class Converted(str):
    """The characters of `given`, which is a string that is formatted as another text."""

    __slots__ = ("given",)
    given: str

    def __new__(cls, given: str) -> Self:
        converted = super().__new__(cls, str.__str__(given))
        converted.given = given
        return converted

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        # Earlier releases do not have this class, and the class of `given` may not support pickling.
        return str, (str.__str__(self),)


def as_given(value: _T) -> _T:
    """Return the user's own object. Programs compare enum members with `is`, and read their attributes."""
    return cast("_T", value.given) if isinstance(value, Converted) else value
