"""Writes the custom members of stored metadata back as they are, for `metadata.py` and for copies.

Other clients store values that Python's `json` would change or reject: long decimals, `NaN`, `undefined`, and text that
is not UTF-8. A member that nobody has changed keeps all of these. Only white space, quotes, escapes and the base of
integers are normalized.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from trio_extreme.model.lenient_json import has_overflow, split_members, to_strict_json

_UNDECODED_BYTE = re.compile(r"[\udc80-\udcff]")
_CONTROL = re.compile(r"[\x00-\x1f]")


@dataclass(frozen=True, slots=True, eq=False)
class StoredMember:  # noqa: PLW1641 - its value can be a list
    """A member of a JSON object. It is compared by its value, however that is spelled."""

    value: Any
    #: The key, a colon and the value.
    text: bytes

    def __eq__(self, other: object) -> bool:
        # `json` returns one object for each NaN, and in a list an object equals itself.
        return [self.value] == [other.value if isinstance(other, StoredMember) else other]

    def holds(self, value: object) -> bool:
        """Return whether this is still the stored value. Unlike `==`, this tells 1 from True."""
        try:
            return json.dumps(value) == json.dumps(self.value)
        except TypeError, ValueError, RecursionError:
            return False


def is_ordinary(data: bytes) -> bool:
    """Return whether `dump` would write each value of this JSON back unchanged. This check is fast."""
    try:
        json.loads(data.decode(), parse_float=_check_spelling, parse_constant=_check_spelling)
    except ValueError, RecursionError:
        return False
    return True


def _check_spelling(number: str) -> None:
    if repr(float(number)) != number:
        raise ValueError(number)


# One update of metadata reads the same members several times.
@lru_cache(maxsize=2)
def read_unusual_members(data: bytes) -> Mapping[str, StoredMember]:
    """Return the members that `dump` would change. The object must be valid lenient JSON."""
    members: dict[str, StoredMember] = {}
    for tokens in split_members(data.decode("utf-8-sig", "surrogateescape")):
        if is_ordinary(b"{%s}" % "".join(tokens).encode(errors="surrogateescape")):
            # Of two members with one key, the last one counts.
            members.pop(json.loads(tokens[0]), None)
            continue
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
    if StoredMember not in map(type, members.values()):
        return dump(members)
    texts = [one.text if isinstance(one, StoredMember) else dump({key: one})[1:-1] for key, one in members.items()]
    return b"{%s}" % b",".join(texts)


def warn_of_overflow(stream: str, data: bytes, warn: Callable[[str], object]) -> None:
    """Warn if metadata that is about to be written takes effect on newer servers only."""
    if not is_ordinary(data) and has_overflow(data.decode("utf-8-sig", "replace")):
        warn(
            f"the metadata of stream {stream!r} has a number as large as 1e999, so a server of version 5.0 ignores all "
            "of it, including its ACL; remove that key, for example with `trio-extreme meta set --remove`"
        )
