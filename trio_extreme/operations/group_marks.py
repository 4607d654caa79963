"""The mark which says that a group's `start_from` is its position, because a cut-over or a restore has set it.

Without the mark, a worker's `ensure_persistent(update=True)` would replace that position with the worker's usual start.
`copying/consumers/` writes the mark, and `client/groups.py` reads it. docs/reference/stored-formats.md has the format.

Rule 1: the mark is in the metadata of the group's checkpoint stream, so deleting the group removes it.
Rule 2: it is no checkpoint event, because a server loses an event if the one at the checkpoint is hidden.
Rule 3: it applies only while the group has the marked start, so `update_persistent` can still move the group.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from trio_extreme.errors import ServerError
from trio_extreme.model.metadata import Acl, StreamMetadata
from trio_extreme.model.values import ALL, MAX_NUMBER, Position

MARK_KEY = "trio_extreme_start"
MARK_ACL = Acl(read_metadata="$ops")
"""Members of `$ops` may update a group, but by default may not read its streams."""

_FORMAT = 1


class StartMark(NamedTuple):
    """Two starts, in the form of `show_start`."""

    start: str
    #: The start that the group's workers ask for. None if the source's group had a checkpoint, which overrides any.
    replaces: str | None

    def to_json(self) -> dict[str, object]:
        return {"format": _FORMAT, "start": self.start, "replaces": self.replaces}


def checkpoint_stream(stream: str, group: str) -> str:
    return f"$persistentsubscription-{stream}::{group}-checkpoint"


def parse_start(stream: str, text: str) -> int | Position:
    """Return the event number or the position in a start as servers show it. Raises `ValueError`, also for the end."""
    if stream == ALL:
        return Position.parse(text)
    if not 0 <= int(text) < MAX_NUMBER:
        raise ValueError(f"{text!r} is not an event number")
    return int(text)


def read_mark(stream: str, metadata: StreamMetadata) -> StartMark | None:
    """Return the mark of a group on this stream, if it has one. Raises `ServerError` if that is unknown."""
    match metadata.custom.get(MARK_KEY):
        case None if metadata.problem is None:
            return None
        case {"format": number, "start": str(start), "replaces": str() | None as replaces} if number == _FORMAT:
            with suppress(ValueError):
                parse_start(stream, start)
                return StartMark(start, replaces)
    raise ServerError(f"the metadata key {MARK_KEY!r} is damaged, or from a newer release of trio_extreme")
