"""The events that a query reads: those of the whole log, or of some streams, in the order of the log.

A tag is the position of the last handled event, in the form that servers write into metadata.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple, NoReturn

from trio_extreme.embedded.projections.own.definition import Fault, Plan
from trio_extreme.embedded.requests.acl import ALL_STREAM
from trio_extreme.embedded.storage.log import position_after
from trio_extreme.embedded.storage.metadata import META, parse_metadata
from trio_extreme.embedded.storage.reading import read_forward, resolve
from trio_extreme.embedded.storage.records import JSON, LINK_TYPE, METADATA_TYPE, WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import Store

type Tag = dict[str, Any]

PAGE = 250
"""Records that are read at a time."""
_LOG_START: Tag = {"$c": 0, "$p": -1}
_OTHER_SOURCE = "its checkpoint is in another kind of source: reset the projection to change to or from fromAll"


class Input(NamedTuple):
    """An event for the query. `record` is the event itself, or the link that led to it."""

    record: Record
    event: Record


class Source(ABC):
    """A reader that starts after a tag."""

    #: The streams that the projection's user must be allowed to read.
    streams: Sequence[str]
    #: The tag before the first event.
    start: Tag

    def __init__(self, store: Store, plan: Plan) -> None:
        self._store = store
        self._plan = plan
        self._types = None if plan.takes_all_types else frozenset(plan.types)

    def read(self) -> list[Input] | None:
        """Return the events of the next page that the query handles, or None if there is no further page."""
        records = self._next_page()
        if records is None:
            return None
        inputs = []
        for record in records:
            event = resolve(self._store, record).target if record.type == LINK_TYPE else record
            if event is not None and self._is_handled(event):
                inputs.append(Input(record, event))
        return inputs

    def _is_handled(self, event: Record) -> bool:
        if (self._types is not None and event.type not in self._types) or self._deletes(event):
            return False
        return not (self._store.version.skips_invalid_json and _has_invalid_json(event))

    def _deletes(self, event: Record) -> bool:
        if event.type == METADATA_TYPE and event.stream.startswith(META):
            return parse_metadata(event.event.data).truncate_before == self._store.version.tombstone
        return event.number == WIDE_TOMBSTONE

    @abstractmethod
    def _next_page(self) -> Sequence[Record] | None:
        """Move on by one page. None if there is none."""

    @abstractmethod
    def tag_after(self, tag: Tag, record: Record) -> Tag:
        """Return the tag after one more record."""

    @abstractmethod
    def show(self, tag: Tag) -> str:
        """Return a tag as statistics show it."""


class LogSource(Source):
    """The log without system streams, except for the metadata of other streams."""

    streams = (ALL_STREAM,)
    start = _LOG_START

    def __init__(self, store: Store, plan: Plan, tag: Tag | None) -> None:
        super().__init__(store, plan)
        tag = tag or _LOG_START
        if "$c" not in tag:
            raise Fault(_OTHER_SOURCE)
        self._next = LogPosition(tag["$c"], tag["$p"] + 1)

    def _next_page(self) -> Sequence[Record] | None:
        records = self._store.storage.forward(self._next, PAGE)
        if not records:
            return None
        self._next = position_after(records[-1])
        return [
            record
            for record in records
            if not record.stream.removeprefix(META).startswith("$")
            and (record.type != LINK_TYPE or self._plan.includes_links)
        ]

    def tag_after(self, tag: Tag, record: Record) -> Tag:  # noqa: ARG002 - a position says it all
        return {"$c": record.commit, "$p": record.position}

    def show(self, tag: Tag) -> str:
        position = f"C:{tag['$c']}/P:{tag['$p']}"
        # Servers would read the streams `$et-…` first, and show how far they are in each.
        return (
            position if self._types is None else position + "; " + "".join(f"{one}: -1; " for one in self._plan.types)
        )


class StreamSource(Source):
    """One or several streams."""

    def __init__(self, store: Store, plan: Plan, tag: Tag | None) -> None:
        super().__init__(store, plan)
        if tag is not None and "$s" not in tag:
            raise Fault(_OTHER_SOURCE)
        self.streams = plan.streams
        self.start = {"$s": dict.fromkeys(plan.streams, -1)}
        self._next = {stream: number + 1 for stream, number in self._numbers(tag or self.start).items()}

    def _numbers(self, tag: Tag) -> dict[str, int]:
        """Return the last handled event of each stream. The tag may be that of a query with other streams."""
        return {stream: tag["$s"].get(stream, -1) for stream in self.streams}

    def _next_page(self) -> Sequence[Record] | None:
        records: list[Record] = []
        # The last records of pages that are not the last: later events of other streams have to wait.
        limits = []
        for stream, number in self._next.items():
            page = read_forward(self._store, stream, number, PAGE)
            if not page.records and not page.is_end and number < page.next:
                # These events are truncated or expired.
                self._next[stream] = min(page.next, page.last + 1)
                if self._next[stream] > number:
                    return []
            records += page.records
            if page.records and not page.is_end:
                limits.append(_position(page.records[-1]))
        if limits:
            limit = min(limits)
            records = [record for record in records if _position(record) <= limit]
        records.sort(key=_position)
        self._next |= {record.stream: record.number + 1 for record in records}
        return records or None

    def tag_after(self, tag: Tag, record: Record) -> Tag:
        return {"$s": self._numbers(tag) | {record.stream: record.number}}

    def show(self, tag: Tag) -> str:
        parts = [f"{stream}: {number}" for stream, number in self._numbers(tag).items()]
        return parts[0] if len(parts) == 1 else "".join(f"{part}; " for part in parts)


def open_source(store: Store, plan: Plan, tag: Tag | None) -> Source:
    """Return the source of a query, after a tag or from its start. Raises `Fault` if the tag does not fit."""
    return (LogSource if plan.all else StreamSource)(store, plan, tag)


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


# Python limits the digits of an integer, and JSON does not.
_STRICT_JSON = json.JSONDecoder(parse_int=str, parse_constant=_refuse_constant)


def _has_invalid_json(event: Record) -> bool:
    """Return whether an event claims to be JSON and is not. Like servers, accept invalid UTF-8 inside a string."""
    message = event.event
    if message.data_content_type != JSON:
        return False
    try:
        _STRICT_JSON.decode(message.data.decode(errors="replace"))
    except ValueError, RecursionError:
        return True
    return False


def _position(record: Record) -> tuple[int, int]:
    return record.commit, record.position
