"""Checks of arguments before anything is sent. Each error names the argument, its value and what is allowed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, TypeGuard, TypeVar

from trio_extreme.errors import InvalidArgument, refuse
from trio_extreme.model.events import NewEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.groups import MAX_INT32, NakAction, PersistentSettings
from trio_extreme.model.metadata import is_metastream, metastream, stream_of
from trio_extreme.model.values import (
    ALL,
    MAX_NARROW_NUMBER,
    MAX_NUMBER,
    MAX_READ,
    ExpectedVersion,
    Place,
    Position,
    utf8_size,
)

MAX_MESSAGE = 64 * 1024
"""The largest reason of a nak, in bytes."""

D = TypeVar("D")

_NAMELESS = metastream("")

_PARSE = "Position.parse() reads its text"
_NAMED_VERSIONS = frozenset(map(int, ExpectedVersion))


def check_stream(stream: str) -> str:
    """Accept the name of a stream, but not `$all`."""
    if not isinstance(stream, str) or not stream:
        refuse("stream", "a non-empty string", stream)
    if stream == ALL:
        raise InvalidArgument(f"stream must not be {ALL!r}: use read_all(), subscribe_all() or subscribe_all_live()")
    refuse_harmful_stream(stream)
    if not stream.isascii():
        utf8_size("stream", stream)
    return stream


def refuse_harmful_stream(stream: str) -> None:
    """Refuse the metastream of a stream without a name: the process of servers up to 22.10 ends at a write to it."""
    if stream == _NAMELESS:
        raise InvalidArgument(f"stream must not be {stream!r}: servers up to 22.10 stop if something is written to it")


def check_stream_of_group(stream: str) -> str:
    """Accept the name of a stream that can have groups."""
    if stream == ALL:
        raise InvalidArgument(f"stream must not be {ALL!r}: over TCP only streams have groups")
    return check_stream(stream)


def check_group(group: str) -> str:
    """Accept the name of a group."""
    if not isinstance(group, str) or not group:
        refuse("group", "a non-empty string", group)
    utf8_size("group", group)
    return group


def check_group_settings(settings: PersistentSettings) -> PersistentSettings:
    """Accept the settings of a group."""
    return check_document("settings", settings, PersistentSettings)


def check_document(argument: str, document: D, kind: type[D]) -> D:
    """Accept an object of this class."""
    if not isinstance(document, kind):
        refuse(argument, f"a {kind.__name__}", document)
    return document


def check_filter(filter: Filter) -> Filter:
    """Accept a filter."""
    if not isinstance(filter, Filter):
        refuse("filter", "a Filter such as Filter.by_stream('order-')", filter)
    return filter


def check_in_flight(in_flight: int) -> int:
    """Accept how many events a consumer may have at a time."""
    if not _is_integer(in_flight) or not 1 <= in_flight <= MAX_INT32:
        refuse("in_flight", f"from 1 to {MAX_INT32:,}", in_flight)
    return in_flight


def check_on_error(on_error: NakAction | None) -> NakAction | None:
    """Accept what happens to a consumer's events when it fails."""
    if on_error is not None:
        _check_action("on_error", on_error, " or None")
    return on_error


def check_nak(action: NakAction, message: str) -> tuple[NakAction, str]:
    """Accept what happens to an event that was not handled, and the reason."""
    _check_action("action", action)
    if (size := utf8_size("message", message)) > MAX_MESSAGE:
        msg = f"message has {size:,} bytes in UTF-8; the limit is {MAX_MESSAGE:,}, as each parked event stores it"
        raise InvalidArgument(msg)
    return action, message


def _check_action(argument: str, action: object, otherwise: str = "") -> None:
    if not isinstance(action, NakAction):
        names = ", ".join(f"NakAction.{action.name}" for action in NakAction)
        refuse(argument, f"one of {names}{otherwise}", action)


def check_owner(stream: str) -> str:
    """Accept a name that can have metadata: that of a stream, or `$all`, whose metadata protects the log."""
    if stream == ALL:
        return stream
    check_stream(stream)
    if is_metastream(stream):
        raise InvalidArgument(f"stream must be {stream_of(stream)!r}, not {stream!r}, which holds its metadata")
    return stream


def check_expected(expected: int, *, exists: bool = True) -> int:
    """Accept an expected version; `exists` says whether STREAM_EXISTS is allowed."""
    named = _NAMED_VERSIONS if exists else _NAMED_VERSIONS - {ExpectedVersion.STREAM_EXISTS}
    if not _is_integer(expected) or not (0 <= expected < MAX_NUMBER or expected in named):
        names = "ANY, NO_STREAM or STREAM_EXISTS" if exists else "ANY or NO_STREAM"
        refuse("expected", f"the number of the stream's last event, {names}", expected)
    return int(expected)


def check_narrow(argument: str, value: object) -> None:
    """Accept event numbers that fit into 32 bits, except the last, which marks a hard-deleted stream."""
    if _is_integer(value) and value >= MAX_NARROW_NUMBER:
        refuse(
            argument,
            f"at most {MAX_NARROW_NUMBER - 1:,} with 32-bit event numbers",
            value,
            "connect with protocol_version=4 for larger ones",
        )


def check_events(events: NewEvent | Iterable[NewEvent]) -> list[NewEvent]:
    """Accept one event, or any number of them."""
    if isinstance(events, NewEvent):
        return [events]
    is_batch = isinstance(events, Iterable) and not isinstance(events, str | bytes | Mapping)
    batch: list[NewEvent] = list(events) if is_batch else [events]  # type: ignore[list-item]  # refused below
    for event in batch:
        if not isinstance(event, NewEvent):
            msg = f"events must be NewEvent objects, not {type(event).__name__}; NewEvent.json('type', data) makes one"
            raise InvalidArgument(msg)
    return batch


def check_transaction(id: int) -> int:
    """Accept the id of a transaction."""
    if not _is_integer(id) or not 0 <= id <= MAX_NUMBER:
        refuse("id", "the `id` of a transaction that was started", id)
    return id


def check_number(number: int) -> int:
    """Accept the number of an event."""
    if not _is_integer(number) or not 0 <= number < MAX_NUMBER:
        refuse("number", "an event number from 0 up, START or END", number)
    return number


def check_place_in_stream(start: int | Place) -> int | Place:
    """Accept where to start in a stream."""
    if isinstance(start, Place):
        return start
    if not _is_integer(start) or not 0 <= start < MAX_NUMBER:
        refuse("start", "an event number from 0 up, START or END", start)
    return start


def check_place_in_log(start: Position | Place) -> Position | Place:
    """Accept where to start in `$all`."""
    if isinstance(start, Place):
        return start
    if not _is_in_log(start):
        refuse("start", "the Position of an event, START or END", start, _PARSE)
    return start


def check_after_in_stream(after: int) -> int:
    """Accept the number of the last event that was handled."""
    if not _is_integer(after) or not 0 <= after < MAX_NUMBER - 1:
        refuse("after", "an event's checkpoint (its number), or None if nothing was handled yet", after)
    return after


def check_after_in_log(after: Position) -> Position:
    """Accept the position of the last event that was handled."""
    if not _is_in_log(after):
        refuse("after", "an event's checkpoint (its Position), or None if nothing was handled yet", after, _PARSE)
    return after


def check_one_place(start: int | Position | Place, after: int | Position | None) -> None:
    """Refuse `start` and `after` together."""
    if after is not None and start is not Place.START:
        msg = f"after={after!r} and start={start!r} exclude each other: start includes that event, after does not"
        raise InvalidArgument(msg)


def check_on_ahead(on_ahead: Literal["wait", "raise"]) -> Literal["wait", "raise"]:
    """Accept what to do if a checkpoint is past the end of the server's log."""
    if on_ahead not in ("wait", "raise"):
        refuse("on_ahead", "'wait' or 'raise'", on_ahead)
    return on_ahead


def check_count(count: int | None) -> int | None:
    """Accept how many events to read in all."""
    if count is not None and (not _is_integer(count) or count < 1):
        refuse("count", "1 or more, or None for all events", count)
    return count


def check_page_size(page_size: int) -> int:
    """Accept how many events to request at a time."""
    if not _is_integer(page_size) or not 1 <= page_size <= MAX_READ:
        refuse("page_size", f"from 1 to {MAX_READ}", page_size)
    return page_size


def _is_in_log(place: object) -> bool:
    return isinstance(place, Position) and all(0 <= number <= MAX_NUMBER for number in (place.commit, place.prepare))


def _is_integer(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool)
