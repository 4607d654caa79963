"""The part of a checkpoint's text that tells one log from another. It is stored data: format 4.

The witness is the last event that a listener has handled. `41@people;41=0b9f6c3e-5d0c-4a5e-9c57-1f3a2b7c8d90` has its
event number and its id, and in the log it has a position. Behind a filter or in an idle partition, the checkpoint can
be ahead of it. For a projection's link, the origin follows the number, as in `;41/12:-1=…`.

The upgrade steps remove the witness with SQL, so it must keep to the characters `0-9a-f:/=CP-`.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple
from uuid import UUID

from trio_extreme.checkpoints.coverage import split_record
from trio_extreme.model.events import LINK_TYPE, Event
from trio_extreme.model.values import Position

_WITNESS = re.compile(
    r";(?:(?P<number>[0-9]{1,19})(?:/(?P<origin>-?[0-9]+:-?[0-9]+))?|C:(?P<commit>[0-9]{1,18})/P:(?P<prepare>[0-9]{1,18}))"
    r"=(?P<id>[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?=(?:#[0-9a-f]{8})?\Z)"
)

_ORIGIN = re.compile(rb'"\$v"\s*:\s*"(-?[0-9]{1,19}:-?[0-9]{1,19}):')

STANDARD_STREAMS = ("$ce-", "$et-", "$bc-", "$category-", "$streams")
"""The beginnings of the streams of the standard projections, which can be reset, but not deleted."""


class Witness(NamedTuple):
    """An event that a listener has handled. `origin` is that of the stream's links, or empty."""

    checkpoint: Any
    id_bytes: bytes
    origin: str = ""

    def __str__(self) -> str:
        # This runs for each stored checkpoint, and `UUID` takes several times as long.
        checkpoint, raw, origin = self
        head, tail = raw[7::-1].hex(), raw[8:].hex()
        place = f"{checkpoint}/{origin}" if origin else checkpoint
        return f";{place}={head[8:]}-{head[4:8]}-{head[:4]}-{tail[:4]}-{tail[4:]}"

    def is_event(self, event: Event) -> bool:
        """Return whether this is an event, or the link through which that event was read."""
        return self.id_bytes in (event.id_bytes, (event.link or event).id_bytes)


class Known(NamedTuple):
    """The checkpoint of each partition of a listener, and the furthest of their witnesses."""

    checkpoints: Sequence[Any] = ()
    witness: Witness | None = None


def split_witness(text: str, stream: str | None = None) -> tuple[str, Witness | None]:
    """Return a stored text without its witness, and that witness. The name of `stream` may end like a witness."""
    head = split_record(text, stream)[0]
    match = _WITNESS.search(head)
    if match is None or head.partition("@")[2] == stream:
        return text, None
    place = int(match["number"]) if match["number"] else Position(int(match["commit"]), int(match["prepare"]))
    return text[: match.start()] + text[match.end() :], Witness(
        place, UUID(match["id"]).bytes_le, match["origin"] or ""
    )


def furthest_witness(texts: Iterable[str], stream: str) -> Witness | None:
    return max(filter(None, (split_witness(text, stream)[1] for text in texts)), default=None)


def origin_of(event: Event, stream: str) -> str | None:
    """Return `projection:epoch` for a projection's link in a stream, and None for any other event.

    The epoch is -1 until the first reset. A standard projection with that epoch needs no comparison, so its origin is
    empty.
    """
    link = event.link or event
    match = _ORIGIN.search(link.metadata) if link.type == LINK_TYPE else None
    if match is None:
        return None
    origin = match[1].decode()
    return "" if stream.startswith(STANDARD_STREAMS) and not follows_reset(origin) else origin


def follows_reset(origin: str | None) -> bool:
    """Return whether the projection had been reset when it wrote a link with this origin."""
    return origin is not None and origin.partition(":")[2] not in ("", "-1")
