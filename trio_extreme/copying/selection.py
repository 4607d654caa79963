"""Selects what is copied: the events that programs wrote, and the metadata of their streams."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TypeAlias

from trio_extreme.copying.numbers import Assignment
from trio_extreme.errors import CopyStopped
from trio_extreme.model.events import LINK_TYPE, Event, LogEvent, NewEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.metadata import SETTINGS, metastream, stream_of
from trio_extreme.model.values import ALL
from trio_extreme.operations.subscribing import is_tombstone

Change: TypeAlias = Callable[[Event], Event | NewEvent | None]

_PARKED = ("$persistentsubscription-", "-parked")
"""The beginning and the end of the name of a stream with a group's parked events."""


class CopiedEvent(NewEvent):
    """An event of the source as it is appended to the target, with the same id."""

    __slots__ = ()

    def __init__(self, event: Event | NewEvent, id_bytes: bytes) -> None:
        # Without the checks of the base class: a server has accepted it before.
        self.type = event.type  # type: ignore[misc]
        self.data = event.data  # type: ignore[misc]
        self.metadata = event.metadata  # type: ignore[misc]
        self.is_json = event.is_json  # type: ignore[misc]
        self.id_bytes = id_bytes  # type: ignore[misc]

    def replace_data(self, data: bytes) -> None:
        self.data = data  # type: ignore[misc]


@dataclass(slots=True)
class Changes:
    """The changes to one stream in a part of the log."""

    stream: str
    metadata_stream: str
    numbers: list[int] = field(default_factory=list)
    events: list[CopiedEvent] = field(default_factory=list)
    #: The last event of `metadata_stream` in this part.
    new_metadata: LogEvent | None = None
    #: The numbers on the target, once they are known.
    assigned: Assignment | None = None
    has_links: bool = False
    #: True after a hard delete.
    is_deleted: bool = False


class Selection:
    """Chooses events of the source and converts them.

    `filter` and `change` leave events out; `change` can also replace their content. With `origin`, the metadata says
    where an event was before.
    """

    def __init__(self, filter: Filter | None, change: Change | None, *, origin: bool) -> None:
        self._filter = filter
        self._matches = filter.chooser() if filter else None
        self._by_stream = filter is not None and filter.by == "stream"
        self._change = change
        self._origin = origin
        self._is_plain = not (filter or change or origin)

    def __str__(self) -> str:
        """Describe the options that make the target differ from the source."""
        change = getattr(self._change, "__qualname__", repr(self._change)) if self._change else ""
        return " ".join(str(part) for part in (self._filter, change, self._origin and "origin") if part)

    def includes(self, stream: str) -> bool:
        """Return whether anything of a stream is copied."""
        if stream.startswith("$"):
            is_parked = stream.startswith(_PARKED[0]) and stream.endswith(_PARKED[1])
            return stream in (SETTINGS, ALL) or is_parked
        return not (self._by_stream and self._matches) or self._matches(stream)

    def group(self, events: Iterable[LogEvent]) -> list[Changes]:
        """Sort events by stream, without those that are not copied."""
        found: dict[str, Changes | None] = {}
        for event in events:
            name = event.stream
            if name not in found:
                stream = stream_of(name)
                found[name] = None
                if self.includes(stream) and name in (stream, metadata_stream_of(stream)):
                    found[name] = found[stream] = found.get(stream) or Changes(stream, metadata_stream_of(stream))
            changes = found[name]
            if changes is None:
                continue
            if name == changes.metadata_stream:
                changes.new_metadata = event
            elif is_tombstone(event.number, event.type):
                changes.is_deleted = True
            elif new := self.convert(event):
                changes.numbers.append(event.number)
                changes.events.append(new)
                changes.has_links = changes.has_links or new.type == LINK_TYPE
        return [changes for name, changes in found.items() if changes and name == changes.stream]

    def convert(self, event: Event) -> CopiedEvent | None:
        """Return an event as it is on the target, or None if it is left out."""
        if self._is_plain or event.stream.startswith(_PARKED[0]):
            # Parked events are links that the server wrote. Filters and changes are meant for the events of programs.
            return CopiedEvent(event, event.id_bytes)
        if self._matches and not self._by_stream and not self._matches(event.type):
            return None
        changed = _apply(self._change, event) if self._change else event
        if changed is None:
            return None
        new = CopiedEvent(changed, event.id_bytes)
        if self._origin:
            _add_origin(new, event)
        return new


def metadata_stream_of(stream: str) -> str:
    """Return the stream whose last event has the metadata of a stream. The default rights are in `$settings` itself."""
    return SETTINGS if stream == SETTINGS else metastream(stream)


def _apply(change: Change, event: Event) -> Event | NewEvent | None:
    """Call the user's function. If it fails, raise `CopyStopped` and name the event."""
    try:
        changed = change(event)
    except Exception as error:  # the user's function can raise anything
        problem = f"raised {error!r} for event {event.number} of stream {event.stream!r}"
        raise CopyStopped(f"the function that changes events {problem}", event.stream) from error
    if changed is not None and not isinstance(changed, (Event, NewEvent)):
        problem = f"returned {type(changed).__name__} for event {event.number} of stream {event.stream!r}"
        msg = f"the function that changes events {problem}; it must return the event, a NewEvent or None"
        raise CopyStopped(msg, event.stream)
    return changed


def _add_origin(new: CopiedEvent, event: Event) -> None:
    """Add where an event was before to its metadata, unless that is something else than a JSON object."""
    text = new.metadata.rstrip() or b"{}"
    try:
        members = json.loads(text) if text.startswith(b"{") else None
    except (ValueError, RecursionError):
        return
    if members is not None:
        origin = {"number": event.number, "position": str(event.position), "created": event.created.isoformat()}
        comma = b"," if members else b""
        new.metadata = b'%s%s"origin":%s}' % (text[:-1], comma, json.dumps(origin).encode())  # type: ignore[misc]


def without_origin(metadata: bytes) -> bytes:
    """Return metadata as it was before an origin was added."""
    members, origin, _ = metadata.rpartition(b'"origin":{')
    return members.removesuffix(b",") + b"}" if origin else metadata
