"""A reference to an event that a consumer has received. Its id and its position tell one log from another."""

import re
from enum import Enum
from typing import Any, NamedTuple

from trio_extreme.model.events import Event, RecordedEvent

PLACEHOLDER_TYPE = "$copy-placeholder"

_ORIGIN = re.compile(rb'"\$v"\s*:\s*"(-?[0-9]{1,19}:-?[0-9]{1,19}):')

STANDARD_STREAMS = ("$ce-", "$et-", "$bc-", "$streams")
"""The beginnings of the streams of links of the standard projections, which can be reset, but not deleted."""


class Answer(Enum):
    """Whether a log is the one that a consumer has read."""

    SAME = "the same"
    ANOTHER = "another"
    UNKNOWN = "unknown for now"


class EventRef(NamedTuple):
    """An event's place and id. `origin` names the projection that wrote it, or is empty."""

    checkpoint: Any
    id_bytes: bytes
    origin: str = ""

    def __str__(self) -> str:
        """Return the form that `checkpoints/event_refs.py` describes."""
        # This runs for each stored checkpoint, and `UUID` takes several times as long.
        checkpoint, raw, origin = self
        head, tail = raw[7::-1].hex(), raw[8:].hex()
        place = f"{checkpoint}/{origin}" if origin else checkpoint
        return f";{place}={head[8:]}-{head[4:8]}-{head[:4]}-{tail[:4]}-{tail[4:]}"

    def compare(self, stored: RecordedEvent | None, target: RecordedEvent | None) -> Answer:
        """Judge a log by what is `stored` in this place, and by the event that this is or links to."""
        if any(event is not None and event.id_bytes == self.id_bytes for event in (stored, target)):
            return Answer.SAME
        # A copy keeps event numbers, and writes placeholders for the events that were gone.
        return Answer.UNKNOWN if target is None or target.type == PLACEHOLDER_TYPE else Answer.ANOTHER


def origin_of(event: Event, stream: str) -> str | None:
    """Return `projection:epoch` for a link or an event with a projection's metadata, and None for any other.

    The epoch is -1 until the first reset. A standard projection with that epoch needs no comparison, so its origin is
    empty.
    """
    match = _ORIGIN.search((event.link or event).metadata)
    if match is None:
        return None
    origin = match[1].decode()
    return "" if stream.startswith(STANDARD_STREAMS) and not follows_reset(origin) else origin


def follows_reset(origin: str | None) -> bool:
    """Return whether the projection had been reset when it wrote an event with this origin."""
    return origin is not None and origin.partition(":")[2] not in ("", "-1")
