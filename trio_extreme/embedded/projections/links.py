"""Which link each standard projection writes for an event (docs/internals/protocol.md, 3.13)."""

import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple
from uuid import UUID

from trio_extreme.embedded.projections.configuration import Configuration
from trio_extreme.embedded.storage.metadata import META, parse_metadata
from trio_extreme.embedded.storage.reading import EventResult, link_target, read_event
from trio_extreme.embedded.storage.records import DELETED_TYPE, JSON, LINK_TYPE, METADATA_TYPE, WIDE_TOMBSTONE, Record
from trio_extreme.embedded.storage.store import Store

STREAMS = "$streams"
PREFIXES = _CATEGORY, _BY_CATEGORY, _BY_TYPE, _BY_CORRELATION = "$category-", "$ce-", "$et-", "$bc-"
"""The prefixes of the streams that the projections other than `$streams` write."""
REFERENCE_TYPE = "$@"
"""The type of an event whose data is the name of a stream."""

_ISO_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z?")


class CannotLink(Exception):
    """The projection faults at this event."""


class Source(NamedTuple):
    """An event of the log, as projections see it."""

    record: Record
    #: The event, or the target if it is a link. None if the target was removed.
    event: Record | None
    #: The event's stream. For a metastream, the stream that it describes.
    owner: str
    #: True if it deletes `owner`, hard or soft.
    deletes: bool

    @property
    def causes(self) -> dict[str, str]:
        """The part of a link's metadata that names its cause."""
        if self.event is None:
            return {}
        causes = {"$causedBy": str(UUID(bytes_le=self.event.id))}
        message = self.event.event
        correlation = read_correlation_id(message.metadata) if message.data_content_type == JSON else None
        return causes | {"$correlationId": correlation} if correlation else causes


class Link(NamedTuple):
    """A link to write. `extra` is a part of its metadata."""

    stream: str
    data: str
    extra: Mapping[str, object] = {}
    type: str = LINK_TYPE


def find_source(store: Store, record: Record) -> Source | None:
    """Prepare an event for the projections. Return None if they ignore it, for example in a system stream."""
    is_metadata = record.stream.startswith(META)
    owner = record.stream[len(META) :] if is_metadata else record.stream
    if owner.startswith("$"):
        return None
    event: Record | None = record
    if record.type == LINK_TYPE:
        target = link_target(record)
        found = EventResult.Error if target is None else read_event(store, *target)
        if found in (EventResult.NoStream, EventResult.StreamDeleted):
            return None
        event = found if isinstance(found, Record) else None
    if event is None:
        deletes = False
    elif is_metadata and event.type == METADATA_TYPE:
        deletes = parse_metadata(event.event.data).truncate_before == store.version.tombstone
    else:
        deletes = not is_metadata and event.type == DELETED_TYPE
    return Source(record, event, owner, deletes)


def read_correlation_id(metadata: bytes, key: str = "$correlationId") -> str | None:
    """Return the correlation id as the text that projections make of it."""
    value = _read_member(metadata, key)
    if isinstance(value, str) and _ISO_TIME.fullmatch(value):
        # Their parser takes it for a time, which .NET then writes in its own way.
        with suppress(ValueError):
            return datetime.fromisoformat(value).strftime("%m/%d/%Y %H:%M:%S")
    return str(value) if isinstance(value, str | int | float) else None


def read_origin(metadata: bytes) -> str | None:
    """Return the stream in which `$by_category` found an event, from the metadata of its link."""
    origin = _read_member(metadata, "$o")
    return origin if isinstance(origin, str) else None


def _read_member(metadata: bytes, key: str) -> object:
    try:
        document = json.loads(metadata)
    except ValueError, RecursionError:
        return None
    return document.get(key) if isinstance(document, dict) else None


def _streams(source: Source, _store: Store, _configuration: Configuration) -> Link | None:
    record = source.record
    return Link(STREAMS, f"0@{record.stream}") if record.number == 0 else None


def _stream_by_category(source: Source, _store: Store, configuration: Configuration) -> Link | None:
    record = source.record
    category = configuration.category_of(record.stream)
    if record.number != 0 or category is None:
        return None
    return Link(_CATEGORY + category, record.stream, type=REFERENCE_TYPE)


def _by_category(source: Source, store: Store, configuration: Configuration) -> Link | None:
    stream = source.owner if source.deletes or store.version.categorizes_metadata else source.record.stream
    category = configuration.category_of(stream)
    if category is None:
        return None
    event = source.event
    if event is None:
        target = "-1@"
    elif event.type == LINK_TYPE:
        # A link to a link leads to the target of that one.
        target = event.event.data.decode("utf-8", "replace")
    else:
        target = f"{_number(event, store)}@{event.stream}"
    extra = {"$o": stream, "$deleted": -1} if source.deletes else {"$o": stream}
    return Link(_BY_CATEGORY + category, target, extra)


def _by_event_type(source: Source, store: Store, _configuration: Configuration) -> Link | None:
    record = source.record
    if record.type == LINK_TYPE:
        return None
    # For metadata, servers combine the number of the metadata event with the name of its owner.
    target = f"{_number(record, store)}@{source.owner}"
    if source.deletes:
        return Link(_BY_TYPE + "$deleted", target, {"$deleted": -1})
    return Link(_BY_TYPE + record.type, target)


def _by_correlation_id(source: Source, store: Store, configuration: Configuration) -> Link | None:
    record = source.record
    metadata = b"" if record.type == LINK_TYPE else record.event.metadata
    key = configuration.correlation_key
    correlation = read_correlation_id(metadata, key)
    if correlation is None:
        if _read_member(metadata, key) is not None:
            raise CannotLink(f"the {key} of {record.number}@{record.stream} is an object or a list")
        return None
    written = datetime.fromtimestamp(record.written / 1_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    target = f"{_number(record, store)}@{record.stream}"
    return Link(_BY_CORRELATION + correlation, target, {"$eventTimestamp": written})


MAKE_LINK: Mapping[str, Callable[[Source, Store, Configuration], Link | None]] = {
    "$streams": _streams,
    "$stream_by_category": _stream_by_category,
    "$by_category": _by_category,
    "$by_event_type": _by_event_type,
    "$by_correlation_id": _by_correlation_id,
}
"""For each projection, in the order that servers list them, a function that returns its link for an event."""


def _number(event: Record, store: Store) -> int:
    return store.version.tombstone if event.number == WIDE_TOMBSTONE else event.number
