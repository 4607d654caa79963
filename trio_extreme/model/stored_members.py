"""Writes the custom members of stored metadata back as they are, for `metadata.py` and for copies.

Other clients store values that Python's `json` would change or reject: long decimals, `NaN`, `undefined`, and text that
is not UTF-8. A member that nobody has changed keeps all of these. Only white space, quotes, escapes and the base of
integers are normalized.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from trio_extreme.model.lenient_json import has_overflow, split_members, to_strict_json

_UNDECODED_BYTE = re.compile(r"[\udc80-\udcff]")
_CONTROL = re.compile(r"[\x00-\x1f]")


@dataclass(frozen=True, slots=True, eq=False)
class StoredMember:  # noqa: PLW1641 - its value can be a list
    """A member of a JSON object. Two are equal if their values are, however they are spelled."""

    value: Any
    #: The key, a colon and the value.
    text: bytes

    def __eq__(self, other: object) -> bool:
        # `json` returns one object for each NaN, and in a list an object equals itself.
        return isinstance(other, StoredMember) and [self.value] == [other.value]

    def holds(self, value: object) -> bool:
        """Return whether this is still the stored value. Unlike `==`, this tells 1 from True."""
        try:
            return json.dumps(value) == json.dumps(self.value)
        except (TypeError, ValueError, RecursionError):
            return False


def read_members(data: bytes) -> dict[str, StoredMember]:
    """Return the members of an object that is known to be valid lenient JSON."""
    members = {}
    for tokens in split_members(data.decode("utf-8-sig", "surrogateescape")):
        text = b"".join(map(_encode_token, tokens))
        ((key, value),) = json.loads(to_strict_json("{" + text.decode(errors="replace") + "}")).items()
        members[key] = StoredMember(value, text)
    return members


def _encode_token(token: str) -> bytes:
    if _UNDECODED_BYTE.search(token):
        escaped = _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", token)
        return escaped.encode(errors="surrogateescape")
    return dump(json.loads(token, strict=False)) if token.startswith('"') else token.encode()


def dump(members: object) -> bytes:
    """Return JSON as servers write it. Raises `TypeError`, `ValueError` or `RecursionError` if that is impossible."""
    text = json.dumps(members, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
    # JSON can express half of a surrogate pair as an escape, UTF-8 cannot.
    return text.encode(errors="backslashreplace")


def dump_members(members: Mapping[str, object]) -> bytes:
    """Like `dump`, for an object whose values can be instances of `StoredMember`."""
    texts = [one.text if isinstance(one, StoredMember) else dump({key: one})[1:-1] for key, one in members.items()]
    return b"{%s}" % b",".join(texts)


def warn_of_overflow(stream: str, data: bytes, warn: Callable[[str], object]) -> None:
    """Warn if metadata that is about to be written takes effect on newer servers only."""
    if has_overflow(data.decode("utf-8-sig", "replace")):
        warn(
            f"the metadata of stream {stream!r} has a number as large as 1e999, so a server of version 5.0 ignores all "
            "of it, including its ACL; remove that key, for example with `trio-extreme meta set --remove`"
        )
