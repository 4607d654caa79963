"""The rows of a listener with partitions, and the partition of an event. Both are stored data: format 3.

Each partition has a row in the table of checkpoints, which `checkpoints/row_names.py` names. A row means: all events of
this partition up to this checkpoint are handled.

Its text is `format 3, 16 partitions by key stream.2: 41@people`, which names the layout. So a transaction that moves a
row from the text it saw last also fails if the layout has changed, and a listener without partitions cannot mistake the
first row for its own. A single partition has no such prefix: it is the checkpoint of a listener without partitions.
Rows that a layout does not use are empty, because the role may lack the right to delete them.

An event's partition is the first eight bytes of the SHA-256 of its key, big-endian, modulo the number of partitions.
"""

import re
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Any, NamedTuple
from uuid import UUID

from trio_extreme.checkpoints.texts import from_text
from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.model.events import LINK_TYPE, Event

MAX_PARTITIONS = 256

DEFAULT_KEY = "stream.2"
"""The stored version of the key function `entity_of`."""

FORMER_DEFAULT_KEY = "stream"
"""The stored version of the key function `stream_of`."""

KEY_VERSION = re.compile(r"[A-Za-z0-9_.-]{1,40}")

FORMAT_PREFIX = "format 3, "
"""The beginning of each row of a listener with more than one partition."""

_PREFIX = re.compile(rf"{FORMAT_PREFIX}([1-9][0-9]{{0,2}}) partitions by key ({KEY_VERSION.pattern}): ")


class Layout(NamedTuple):
    """How the events are divided."""

    partitions: int
    key_version: str

    @classmethod
    def of(cls, partitions: int, key_version: str) -> Layout:
        """Return a layout. With a single partition, the key makes no difference."""
        return cls(partitions, "" if partitions == 1 else key_version)

    @property
    def prefix(self) -> str:
        """The beginning of each row's text."""
        return (
            "" if self.partitions == 1 else f"{FORMAT_PREFIX}{self.partitions} partitions by key {self.key_version}: "
        )

    def suits(self, key_version: str) -> bool:
        """Return whether a replica with this key can tell the partition of an event."""
        return self.partitions == 1 or self.key_version == key_version


SINGLE = Layout.of(1, "")


class Stored(NamedTuple):
    """The rows of a listener at one moment."""

    layout: Layout
    #: The text of each partition, without the prefix.
    texts: tuple[str, ...]
    checkpoints: tuple[Any, ...]


def split_layout(text: str) -> tuple[Layout, str]:
    """Return the layout of a row's text, and the rest of the text."""
    match = _PREFIX.match(text)
    return (SINGLE, text) if match is None else (Layout(int(match[1]), match[2]), text[match.end() :])


def refuse_partitions(text: str, where: str) -> None:
    """Raise `CheckpointError` if a listener without partitions has found the row of one."""
    if (layout := split_layout(text)[0]) != SINGLE:
        raise CheckpointError(
            f"{where} has {layout.partitions} partitions: pass partitions={layout.partitions}. To continue without "
            "them, first run all replicas with partitions=1"
        )


def parse_rows(rows: Mapping[int, str], stream: str, where: str) -> Stored | None:
    """Return the checkpoints in a listener's rows, or None if it has none. `where` names the checkpoint in errors.

    Raises `CheckpointError` unless they are exactly the rows of one layout.
    """
    if not rows:
        return None
    layouts, texts = zip(*(split_layout(rows[number]) for number in sorted(rows)), strict=True)
    layout = layouts[0]
    missing = [number for number in range(layout.partitions) if number not in rows]
    if missing:
        problem = f"the row of partition {missing[0]} is missing"
    elif len(rows) > layout.partitions or set(layouts) != {layout}:
        problem = "its rows belong to different partitions or keys, as after a rebuild() without partitions="
    else:
        return Stored(layout, texts, tuple(from_text(text, stream, where) for text in texts))
    raise CheckpointError(
        f"{where}: {problem}. Continuing could apply events twice: restore all its rows together with the read model, "
        f"or call rebuild() on a listener with partitions=. {REPEATS_SIDE_EFFECTS}"
    )


def aligned_rows(layout: Layout, text: str) -> dict[int, str]:
    """Return the rows of a layout whose partitions are all at one checkpoint."""
    return dict.fromkeys(range(layout.partitions), layout.prefix + text)


def entity_of(event: Event) -> str | bytes:
    """Return the default key: the event's stream, or for `$$name`, which has the notice of a deletion, `name`."""
    stream = stream_of(event)
    return stream.removeprefix("$$") if isinstance(stream, str) else stream.removeprefix(b"$$")


def stream_of(event: Event) -> str | bytes:
    """Return the key that checkpoints call `stream`. A link has that of its event, even if the event is deleted."""
    return event.data.partition(b"@")[2] if event.type == LINK_TYPE else event.stream


def partition_of(event: Event, key: Callable[[Event], object], partitions: int) -> int:
    """Return the number of an event's partition. Raises what `key` raises."""
    if partitions == 1:
        return 0
    try:
        return hash_of(key(event)) % partitions
    except Exception as error:
        error.add_note(f"key= was called for {event!r}")
        raise


def hash_of(key: object) -> int:
    """Return the hash of a key. An integer or a UUID counts as its text, and a text as its UTF-8."""
    if isinstance(key, int) and not isinstance(key, bool):
        key = str(int(key))
    elif isinstance(key, UUID):
        key = str(key)
    if isinstance(key, str):
        key = key.encode(errors="surrogatepass")
    if not isinstance(key, bytes):
        # Only the type: the value may be the event's data.
        msg = f"with partitions=, key must return a string, bytes, an integer or a UUID, not {type(key).__name__}"
        raise InvalidArgument(msg)
    return int.from_bytes(sha256(key).digest()[:8])
