"""The record on a target: which sources were copied to it, with which options, and how far.

It is the last event of `$copy-progress`. Format 2 is one JSON object, `{"format": 2, "copies": [...]}`, with an `Entry`
for each source and selection. Format 1 had an event for each checkpoint: its `position`, the `id` of the event there,
and the `selection`.
"""

from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple, Self
from uuid import uuid4

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import collect, retry, retry_on_leader
from trio_extreme.errors import CopyStopped, InvalidArgument, WrongExpectedVersion
from trio_extreme.model.events import Event, LogEvent, NewEvent
from trio_extreme.model.values import NO_STREAM, Position

PROGRESS = "$copy-progress"
FORMAT = 2

_TYPE = "$copy-record"
_FORMAT_1_TYPE = "CopyProgress"
_KEPT = 10
_KEPT_IN_FORMAT_1 = 100
"""Events that `PROGRESS` keeps. Before its first checkpoint, a copy of format 1 has written only this limit."""

_DAMAGED = (ValueError, LookupError, TypeError, AttributeError, InvalidArgument)


class SourceEvent(NamedTuple):
    """An event of a source's log. Servers have no lasting id, so a source is recognised by such events."""

    position: Position
    id: str
    #: Empty in format 1.
    stream: str = ""
    number: int = 0

    @classmethod
    def of(cls, event: LogEvent) -> Self:
        return cls(event.position, str(event.id), event.stream, event.number)


@dataclass(kw_only=True)
class Entry:
    """One copy to the target, over all its runs."""

    id: str = field(default_factory=lambda: uuid4().hex)
    #: The first event of the source's log, and the last one that was copied.
    first: SourceEvent | None = None
    last: SourceEvent | None = None
    #: "back" if the source had been filled from this target.
    direction: Literal["forward", "back"] = "forward"
    #: The options. `selection` describes filter, function and origin.
    selection: str
    renumber: bool = False
    emitted: bool = False
    #: False if the target may have events in another order than the source.
    ordered: bool = True
    #: True if events of copied streams may be left out.
    leaves_out: bool = False
    has_placeholders: bool = False
    began_in_format_1: bool = False
    #: The last event of the target's log when `last` was stored.
    target_position: Position | None = None

    def to_json(self) -> dict[str, Any]:
        members = asdict(self)
        for name, event in (("first", self.first), ("last", self.last)):
            members[name] = event and event._asdict() | {"position": str(event.position)}
        return members | {"target_position": self.target_position and str(self.target_position)}

    @classmethod
    def from_json(cls, members: dict[str, Any]) -> Self:
        for name in ("first", "last"):
            if event := members[name]:
                position = Position.parse(event["position"])
                members[name] = SourceEvent(position, event["id"], event["stream"], event["number"])
        if members["target_position"]:
            members["target_position"] = Position.parse(members["target_position"])
        return cls(**members)

    def absorb(self, other: Entry) -> None:
        """Add what another run of the same copy has stored."""
        self.first = self.first or other.first
        self.ordered &= other.ordered
        self.leaves_out |= other.leaves_out
        self.has_placeholders |= other.has_placeholders
        if other.last and other.emitted == self.emitted and (not self.last or self.last.position < other.last.position):
            self.last = other.last
            self.target_position = other.target_position


class Record:
    """The record of one server. `load` reads it."""

    def __init__(self, conn: Connection, *, require_master: bool = True) -> None:
        self.entries: list[Entry] = []
        #: True until a record of format 1 is stored again.
        self.is_format_1 = False
        #: The number of the event that it was read from.
        self.version: int = NO_STREAM
        self._conn = conn
        self._require_master = require_master

    async def load(self) -> Self:
        """Read the record. Raises `CopyStopped` if it is damaged, or from a later release."""
        conn = self._conn
        read = partial(conn.read_stream, PROGRESS, backwards=True, missing_ok=True, require_master=self._require_master)
        events = await retry_on_leader(conn, collect, read)
        self.version = events[0].number if events else NO_STREAM
        if events:
            self.is_format_1 = events[0].type == _FORMAT_1_TYPE
        else:
            metadata = await retry_on_leader(conn, conn.get_metadata, PROGRESS, require_master=self._require_master)
            self.is_format_1 = metadata.max_count == _KEPT_IN_FORMAT_1
        try:
            self.entries = _parse_format_1(events) if self.is_format_1 or not events else _parse(events[0])
        except _DAMAGED as error:
            msg = f"the record in stream {PROGRESS!r} is damaged ({error!r}); delete that stream to compare everything"
            raise CopyStopped(msg, PROGRESS) from error
        return self

    async def add(self, entry: Entry) -> bool:
        """Store a new or changed entry. Return False, and load the record, if another copy has changed it."""
        entries = [entry, *(other for other in self.entries if other.id != entry.id)]
        event = NewEvent.json(_TYPE, {"format": FORMAT, "copies": [one.to_json() for one in entries]})
        is_first = self.version == NO_STREAM
        try:
            self.version = (await retry(self._conn.append, PROGRESS, event, expected=self.version)).last
        except WrongExpectedVersion:
            await self.load()
            return False
        self.entries = entries
        self.is_format_1 = False
        if is_first:
            # An update keeps the `$tb` with which a server hides a record that was deleted.
            await retry(self._conn.update_metadata, PROGRESS, max_count=_KEPT)
        return True

    async def save(self, entry: Entry) -> None:
        """Store the progress of a copy, unless another run of it is further."""
        while not await self.add(entry):
            for other in self.entries:
                if other.id == entry.id:
                    entry.absorb(other)


def copies_in(event: Event) -> list[str]:
    """Return the ids of the copies in the last event of `PROGRESS`, or none if that event cannot be parsed."""
    try:
        return [entry.id for entry in (_parse_format_1([event]) if event.type == _FORMAT_1_TYPE else _parse(event))]
    except (*_DAMAGED, CopyStopped):
        return []


def _parse(event: Event) -> list[Entry]:
    members = event.json()
    if members["format"] != FORMAT:
        msg = f"the record in stream {PROGRESS!r} has format {members['format']!r}; upgrade trio_extreme to continue it"
        raise CopyStopped(msg, PROGRESS)
    return [Entry.from_json(entry) for entry in members["copies"]]


def _parse_format_1(newest_first: list[Event]) -> list[Entry]:
    entries: dict[str, Entry] = {}
    for event in newest_first:
        checkpoint = event.json()
        selection = checkpoint["selection"]
        if selection not in entries:
            entries[selection] = Entry(
                # The same for all who read it, because the way back reads it without storing it.
                id=event.id.hex,
                last=SourceEvent(Position.parse(checkpoint["position"]), checkpoint["id"]),
                selection=selection,
                emitted=True,
                ordered=False,
                leaves_out=bool(selection),
                began_in_format_1=True,
            )
    return list(entries.values())
