"""The part of a checkpoint's text that tells one log from another. It is stored data: format 4.

The event reference names the last event that a listener handled. `41@people;41=0b9f6c3e-5d0c-4a5e-9c57-1f3a2b7c8d90`
has its event number and its id, and in the log it has a position. Behind a filter or in an idle partition, the
checkpoint can be ahead of it. For a projection's event, the origin follows the number, as in `;41/12:-1=…`.

The upgrade steps remove the event reference with SQL, so it must keep to the characters `0-9a-f:/=CP-`.
"""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple
from uuid import UUID

from trio_extreme.checkpoints.coverage import split_record
from trio_extreme.model.values import Position
from trio_extreme.reading.event_refs import EventRef

_EVENT_REF = re.compile(
    r";(?:(?P<number>[0-9]{1,19})(?:/(?P<origin>-?[0-9]+:-?[0-9]+))?|C:(?P<commit>[0-9]{1,18})/P:(?P<prepare>[0-9]{1,18}))"
    r"=(?P<id>[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?=(?:#[0-9a-f]{8})?\Z)"
)


class Known(NamedTuple):
    """The checkpoint of each partition of a listener, and the furthest of their event references."""

    checkpoints: Sequence[Any] = ()
    event_ref: EventRef | None = None


# A standby takes each text of the active replica apart several times.
@lru_cache(64)
def split_event_ref(text: str, stream: str | None = None) -> tuple[str, EventRef | None]:
    """Return a stored text without its event reference, and that reference. The name of `stream` may end like one."""
    head = split_record(text, stream)[0]
    match = _EVENT_REF.search(head)
    if match is None or head.partition("@")[2] == stream:
        return text, None
    place = int(match["number"]) if match["number"] else Position(int(match["commit"]), int(match["prepare"]))
    return text[: match.start()] + text[match.end() :], EventRef(
        place, UUID(match["id"]).bytes_le, match["origin"] or ""
    )


def furthest_event_ref(texts: Iterable[str], stream: str) -> EventRef | None:
    return max(filter(None, (split_event_ref(text, stream)[1] for text in texts)), default=None)
