"""The end of a checkpoint's text, which says what its listener has left out. It is stored data: formats 2 and 5.

Format 2 is the mark of the filter. Format 5 follows it, in a transactional store, if there is something to record:
`41@people;41=…;format=5{"functions":{"0":"3f9A1c"}}`. `docs/reference/stored-formats.md` lists the keys of the JSON.

The upgrade steps remove format 5 with SQL, so it must be the last part of a text.
"""

import json
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from hashlib import sha256
from typing import Any, NamedTuple

from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Position

FORMAT_5 = ";format=5"

NOT_PASSED = 999
"""The number of functions of a type that is known to have had no event. It is above every real number."""

_DIGEST_LENGTH = 6


class EarlierFilter(NamedTuple):
    """A filter whose events were all passed, up to a checkpoint."""

    filter: Filter | None
    until: Position


class KeySample(NamedTuple):
    """An event of a partition: its checkpoint, and the digests of its id and of its key."""

    checkpoint: Any
    id: str
    key: str


@dataclass(frozen=True)
class Coverage:
    """The events that one checkpoint has passed, and how many functions they got."""

    #: The hash of the filter, or "" without one.
    mark: str = ""
    #: None without a filter, and if only its hash was stored.
    filter: Filter | None = None
    #: The most recent comes first.
    earlier: tuple[EarlierFilter, ...] = ()
    #: By the digest of a type, the fewest functions that any of its events got.
    functions: Mapping[str, int] = frozendict()
    #: The same for all other types. None unless `functions` has become too long, and lacks types that were passed.
    others: int | None = None
    #: The digest of a release that may continue despite its gaps.
    accepted: str = ""
    key: KeySample | None = None

    @property
    def knows_filter(self) -> bool:
        return self.filter is not None or not self.mark

    @cached_property
    def record(self) -> str:
        """The part of the text that is in format 5, which may be empty."""
        by_count: dict[int, str] = {}
        for key, count in sorted(self.functions.items()):
            by_count[count] = by_count.get(count, "") + key
        fields = {
            "filter": _list_filter(self.filter),
            "earlier": [[_list_filter(each.filter), str(each.until)] for each in self.earlier],
            "functions": by_count,
            "others": self.others,
            "accepted": self.accepted,
            "key": self.key and [str(self.key.checkpoint), self.key.id, self.key.key],
        }
        fields = {name: value for name, value in fields.items() if value or value == 0}
        # Without a semicolon in the JSON, a filter cannot look like the beginning of the record.
        return FORMAT_5 + json.dumps(fields, separators=(",", ":")).replace(";", r"\u003b") if fields else ""

    @cached_property
    def text(self) -> str:
        """The part of a stored text after the event reference."""
        return self.mark + self.record

    def without_positions(self) -> Coverage:
        """Return it for a copy of the log. To translate an old position, the target would be read back to there."""
        is_position = self.key is not None and isinstance(self.key.checkpoint, Position)
        return replace(self, earlier=(), key=None if is_position else self.key)

    def rewound(self, last: Any) -> Coverage:
        """Return it for a log that has lost its events after a checkpoint."""
        earlier = tuple(each._replace(until=min(each.until, last)) for each in self.earlier)
        return replace(self, earlier=earlier, key=self.key if self.key and self.key.checkpoint <= last else None)


def digest(name: str) -> str:
    """Return a short hash. The record is written with each event, so it does not have whole names."""
    return urlsafe_b64encode(sha256(name.encode(errors="surrogatepass")).digest()).decode()[:_DIGEST_LENGTH]


def split_record(text: str, stream: str | None = None) -> tuple[str, str]:
    """Return a stored text without its part in format 5, and that part. The name of `stream` may end like one."""
    head, separator, fields = text.rpartition(FORMAT_5)
    if not separator or not fields.startswith("{") or ";" in fields or text.partition("@")[2] == stream:
        return text, ""
    return head, separator + fields


# A standby loads every checkpoint of the active replica, and their records rarely differ.
@lru_cache(512)
def parse_coverage(mark: str, record: str, where: str) -> Coverage:
    """Return the coverage of a filter's mark and a part in format 5. `where` names the checkpoint in errors."""
    if not record:
        return Coverage(mark)
    try:
        fields = json.loads(record.removeprefix(FORMAT_5))
        earlier = [
            EarlierFilter(_parse_filter(each), Position.parse(until)) for each, until in fields.get("earlier", ())
        ]
        functions = {
            types[start : start + _DIGEST_LENGTH]: int(count)
            for count, types in fields.get("functions", {}).items()
            for start in range(0, len(types), _DIGEST_LENGTH)
        }
        return Coverage(
            mark,
            _parse_filter(fields.get("filter")),
            tuple(earlier),
            frozendict(functions),
            int(fields["others"]) if "others" in fields else None,
            fields.get("accepted", ""),
            _parse_sample(*fields["key"]) if "key" in fields else None,
        )
    except ValueError, TypeError, AttributeError, InvalidArgument:
        raise CheckpointError(
            f"{where} is damaged after {FORMAT_5!r}. If its column has cut it off, make the column a TEXT. Then remove "
            f"{FORMAT_5!r} and the rest of the checkpoint"
        ) from None


def _list_filter(filter: Filter | None) -> list[object] | None:
    return None if filter is None else [filter.by, filter.regex or sorted(set(filter.prefixes))]


def _parse_filter(listed: Any) -> Filter | None:
    if listed is None:
        return None
    by, names = listed
    return Filter(by, regex=names) if isinstance(names, str) else Filter(by, tuple(names))


def _parse_sample(place: str, id: str, key: str) -> KeySample:
    return KeySample(Position.parse(place) if place.startswith("C:") else int(place), id, key)
