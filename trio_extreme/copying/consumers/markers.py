"""The marker `NAME:moved` in a store of checkpoints, which says to which server's log a checkpoint belongs.

A checkpoint does not name its server, and one that is translated from the wrong log makes its listener skip or repeat
events. So each translation leaves a marker, a JSON object:

- `copy`: the id of the copy in the target's record
- `from`, `to`: the text that was stored, and the one that replaces it. Without `to`, it has not been translated
- `done`: present once it is replaced

Format 2 adds `format`, and:

- `original`: the checkpoint in the source's log. It differs from `from` if an earlier target was abandoned
- `source`, `target`: the landmarks of both logs, a few events by which each is recognised. Servers have no lasting id,
  and users may delete the record
- `rejected`: present if the latest attempt was rejected. It has the first rejected `checkpoint` and the landmarks of
  its `source`. With `alone`, there was no marker before, and the other members serve only releases up to 0.8.0, which
  ignore `rejected`
"""

import json
from dataclasses import dataclass, field
from datetime import timedelta
from hashlib import sha256
from typing import NamedTuple

from trio_extreme.copying.reading.servers import Source
from trio_extreme.copying.state.record import PROGRESS, copies_in
from trio_extreme.copying.writing.placeholders import PLACEHOLDER_TYPE
from trio_extreme.errors import CheckpointError, InvalidArgument
from trio_extreme.model.events import YEAR_1970, LogEvent
from trio_extreme.model.values import Position

FORMAT = 2

type Landmarks = dict[Position, str]
"""A few events of a log: their positions, and digests of their ids and times. A copy has other times."""


class Rejection(NamedTuple):
    """A checkpoint that was not translated, after which its listener may run on either server."""

    #: Empty if the checkpoint could not be loaded.
    checkpoint: str
    source: Landmarks
    #: True if the marker records nothing but this rejection.
    is_alone: bool

    async def has_source(self, side: Source) -> bool:
        """Return whether this is known to be the log from which the checkpoint was to be translated."""
        return await _has_landmark(side, self.source)


@dataclass(kw_only=True)
class Marker:
    """The last translation of one checkpoint."""

    copy: str
    replaced: str
    original: str
    translated: str | None = None
    is_done: bool = False
    source: Landmarks = field(default_factory=dict)
    target: Landmarks = field(default_factory=dict)
    rejection: Rejection | None = None

    def __str__(self) -> str:
        members: dict[str, object] = {"format": FORMAT, "copy": self.copy, "from": self.replaced}
        if self.translated is not None:
            members["to"] = self.translated
        if self.is_done:
            members["done"] = "yes"
        members["original"] = self.original
        members["source"] = _dump_landmarks(self.source)
        members["target"] = _dump_landmarks(self.target)
        if self.rejection is not None:
            checkpoint, source, is_alone = self.rejection
            members["rejected"] = {"checkpoint": checkpoint, "source": _dump_landmarks(source), "alone": is_alone}
        return json.dumps(members)

    def complete(self, stored: str) -> str:
        """Return the checkpoint that the store would have if the translation had not been interrupted."""
        is_pending = not self.is_done and stored == self.replaced
        return self.translated if is_pending and self.translated is not None else stored

    async def has_source(self, side: Source) -> bool:
        """Return whether this is known to be the log from which the checkpoint was translated."""
        return await _has_landmark(side, self.source)

    async def has_target(self, side: Source) -> bool:
        """Return whether this is known to be the log to which the checkpoint was translated."""
        record = await side.last_event(PROGRESS)
        return (record is not None and self.copy in copies_in(record)) or await _has_landmark(side, self.target)


def parse_marker(text: str, name: str) -> Marker:
    """Return the marker that is stored under this name. Raises `CheckpointError`."""
    try:
        members = json.loads(text)
        if members.get("format", 1) not in (1, FORMAT):
            raise CheckpointError(f"the marker {name!r} has format {members['format']!r}; upgrade trio_extreme")
        rejection = None
        if rejected := members.get("rejected"):
            rejection = Rejection(str(rejected["checkpoint"]), _parse_landmarks(rejected["source"]), rejected["alone"])
        return Marker(
            copy=str(members["copy"]),
            replaced=str(members["from"]),
            original=str(members.get("original", members["from"])),
            translated=str(members["to"]) if "to" in members else None,
            is_done=bool(members.get("done")),
            source=_parse_landmarks(members.get("source", {})),
            target=_parse_landmarks(members.get("target", {})),
            rejection=rejection,
        )
    except ValueError, KeyError, TypeError, AttributeError, InvalidArgument:
        problem = f"the marker {name!r} is damaged, so it is unknown whether its checkpoint was translated"
        raise CheckpointError(f"{problem}; if the checkpoint belongs to the source, remove the marker") from None


def _dump_landmarks(landmarks: Landmarks) -> dict[str, str]:
    return {str(position): digest for position, digest in landmarks.items()}


def _parse_landmarks(stored: dict[str, str]) -> Landmarks:
    return {Position.parse(position): digest for position, digest in stored.items()}


async def find_landmarks(side: Source) -> Landmarks:
    """Return the first event of a log, and events of programs near both ends. Any of them identifies the log."""
    oldest = await side.read_log(None)
    newest = await side.read_log(None, backwards=True)
    first = await side.event_at(None)
    events = [] if first is None else [first]
    for page in (oldest, newest):
        # The placeholders of a backup are not in the log of its server.
        events += [event for event in page if not event.stream.startswith("$") and event.type != PLACEHOLDER_TYPE][:1]
    return {event.position: _digest(event) for event in events}


async def find_event(side: Source, position: Position) -> LogEvent | None:
    """Return the event at a position that may be from another log."""
    return (await side.look_at(position))[1]


async def _has_landmark(side: Source, landmarks: Landmarks) -> bool:
    for position, digest in landmarks.items():
        event = await find_event(side, position)
        if event is not None and _digest(event) == digest:
            return True
    return False


def _digest(event: LogEvent) -> str:
    # Backups keep only milliseconds.
    milliseconds = (event.created - YEAR_1970) // timedelta(milliseconds=1)
    return sha256(f"{event.id} {milliseconds}".encode()).hexdigest()[:12]
