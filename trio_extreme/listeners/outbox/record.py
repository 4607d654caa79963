"""The record of an outbox, in the metadata of its stream. It is stored data: format 1 in stored-formats.md.

Rule 1: every write expects the version that was read, so replicas and operators need no lock.
Rule 2: an outbox opens in three steps: its first event, its record, and its name in `NAMES`. So a listed outbox without
a record has lost it, and any other is new.
"""

from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass, fields, replace
from functools import cached_property
from shlex import quote
from typing import Any, NamedTuple, Self

from trio_extreme.checkpoints.texts import from_text
from trio_extreme.client.connection import Connection, engine_of
from trio_extreme.errors import AccessDenied, CheckpointError, StreamDeleted, WrongExpectedVersion
from trio_extreme.model.events import TOMBSTONE_TYPE, Event, RecordedEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.metadata import StreamMetadata
from trio_extreme.model.values import ALL, Credentials
from trio_extreme.operations.metadata import SetMetadata

PREFIX = "outbox-"
OPENED = "$outbox-opened"
NAMES = "trio_extreme_outboxes"
LISTED = "$outbox-listed"
START_AGAIN = "To begin at the end, without the waiting events, give the outbox a new name"

_KEY = "outbox"
_FORMAT = 1
_MOST_ANCHORS = 8


class Anchor(NamedTuple):
    """An event, as it can be recognized in a copy of the log."""

    stream: str
    number: int
    id: str

    @classmethod
    def of(cls, event: Event) -> Self:
        return cls(event.stream, event.number, str(event.id))


BEGINNING = Anchor("", -1, "")


class Attempt(NamedTuple):
    """The event that a replica handles, or whose handler has failed."""

    event: Anchor
    place: str
    #: For how long that replica has been at this event.
    seconds: int
    #: The class name of the handler's last exception.
    error: str | None


@dataclass(frozen=True, kw_only=True)
class Record:
    """The progress of an outbox."""

    stream: str
    filter: Filter | None
    #: The time of the outbox's first event. A copy changes it, and a restore of the server's files does not.
    log: str
    #: The text of a checkpoint.
    place: str
    #: The last handled event of some streams, newest first.
    anchors: tuple[Anchor, ...]
    #: The replica that may call the handler.
    claim: str | None = None
    attempt: Attempt | None = None

    @classmethod
    def parse(cls, metadata: StreamMetadata, name: str) -> Self | None:
        """Return the record in some metadata, or None if it has none. Raises `CheckpointError`."""
        if (stored := metadata.custom.get(_KEY)) is None:
            return None
        try:
            if stored["format"] != _FORMAT:
                raise CheckpointError(f"outbox {name!r} has format {stored['format']!r}; upgrade trio_extreme")
            chosen, attempt = stored["filter"], stored["attempt"]
            return cls(
                stream=stored["stream"],
                filter=chosen and Filter(chosen[0], tuple(chosen[1]), chosen[2]),
                log=stored["log"],
                place=stored["place"],
                anchors=tuple(Anchor(*each) for each in stored["anchors"]),
                claim=stored["claim"],
                attempt=attempt and Attempt(Anchor(*attempt[0]), *attempt[1:]),
            )
        except LookupError, TypeError, ValueError:
            problem = f"the key {_KEY!r} in the metadata of {PREFIX + name!r} is damaged"
            raise CheckpointError(f"outbox {name!r} has lost its progress: {problem}. {START_AGAIN}") from None

    def to_json(self) -> dict[str, Any]:
        members = {field.name: getattr(self, field.name) for field in fields(self)}
        return {"format": _FORMAT, **members, "filter": self.filter and astuple(self.filter)}

    @cached_property
    def checkpoint(self) -> Any:
        return self.checkpoint_in(self.place)

    def checkpoint_in(self, text: str) -> Any:
        return from_text(text, self.stream, "the checkpoint of an outbox")

    def moved_to(self, place: str, anchors: tuple[Anchor, ...]) -> Self:
        """Return the record at a later place. That ends the attempt at any event up to there, and its claim."""
        moved = replace(self, place=place, anchors=anchors)
        is_open = self.attempt is not None and self.checkpoint_in(self.attempt.place) > moved.checkpoint
        return moved if is_open else replace(moved, claim=None, attempt=None)

    def after(self, event: Anchor, place: str) -> Self:
        """Return the record after an event was handled."""
        return self.moved_to(place, with_anchor(self.anchors, event))


def with_anchor(anchors: tuple[Anchor, ...], newest: Anchor) -> tuple[Anchor, ...]:
    return (newest, *(each for each in anchors if each.stream != newest.stream))[:_MOST_ANCHORS]


def log_of(opened: RecordedEvent) -> str:
    return opened.created.isoformat()


def names_in(events: list[Event]) -> list[str]:
    """Return the names in the events of `NAMES`. Replicas that start together may each have added the same one."""
    return sorted({event.json()["name"] for event in events if event.type == LISTED})


def is_internal(event: Event, stream: str) -> bool:
    """Return whether an event may be a record, or the server's reaction to one. Recording it would never end."""
    is_of_consumer = stream == ALL and event.stream.startswith(("$projections-", "$persistentsubscription-"))
    return is_of_consumer or (event.is_system and event.type != TOMBSTONE_TYPE)


async def read_names(
    conn: Connection, credentials: Credentials | None = None, *, require_master: bool = True
) -> list[str]:
    """Return the names of all outboxes that the server has had."""
    reader = conn.read_stream(NAMES, missing_ok=True, require_master=require_master, credentials=credentials)
    return names_in([event async for event in reader])


class StoredRecord:
    """Reads and writes the record of one outbox, and keeps the version that it has seen last."""

    def __init__(self, conn: Connection, name: str, credentials: Credentials | None = None) -> None:
        self.name = name
        self.stream = PREFIX + name
        self.metadata = StreamMetadata()
        #: None if the metadata has no record.
        self.found: Record | None = None
        self._conn = conn
        self._credentials = credentials

    @property
    def record(self) -> Record:
        if self.found is None:
            raise self.lost()
        return self.found

    def lost(self) -> CheckpointError:
        return CheckpointError(
            f"outbox {self.name!r} has lost its progress, so it cannot tell which events are waiting: the stream "
            f"{self.stream!r} was deleted or not copied, or its metadata was replaced. If the outbox was renamed, use "
            f"its new name, without replaces=. {START_AGAIN}"
        )

    async def read(self) -> None:
        try:
            metadata = await self._conn.get_metadata(self.stream, require_master=True, credentials=self._credentials)
        except StreamDeleted:
            raise self.lost() from None
        self.found = Record.parse(metadata, self.name)
        self.metadata = metadata

    async def read_first_event(self, *, require_master: bool = True) -> Event | None:
        reader = self._conn.read_stream(
            self.stream, count=1, missing_ok=True, require_master=require_master, credentials=self._credentials
        )
        return next(iter([event async for event in reader]), None)

    async def write(self, record: Record) -> bool:
        """Replace the record that was read last. If it has changed, read it instead, and return False."""
        custom: Mapping[str, Any] = {**self.metadata.custom, _KEY: record.to_json()}
        new = self.metadata.replace(custom=custom)
        # `set_metadata` would read the metadata once more, to keep what this copy has already.
        write = SetMetadata(self.stream, new, new.version, require_master=True)
        try:
            written = await engine_of(self._conn).requests.call(write, self._credentials)
        except WrongExpectedVersion, StreamDeleted:
            await self.read()  # noqa: ASYNC120 - the error is handled
            return False
        except AccessDenied as error:
            grant = f"trio-extreme meta set --write-metadata GROUP -- {quote(self.stream)}"
            error.add_note(f"An outbox keeps its progress in that metadata. As an admin, run: {grant}")
            raise
        self.found = record
        self.metadata = new.replace(version=written.last)
        return True

    async def update(self, change: Callable[[Record], Record | None]) -> bool:
        """Store what a function makes of the newest record. Return False if the function returns None."""
        while (changed := change(self.record)) is not None:
            if await self.write(changed):
                return True
        return False
