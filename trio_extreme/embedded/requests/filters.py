"""Event filters, and searching the log for a page of matches (docs/protocol.md, 3.7)."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from trio_extreme.embedded.requests.clients import Refusal, require
from trio_extreme.embedded.storage.log import Log, LogPage, position_after, position_before
from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.wire import schema

_Context = schema.Filter.FilterContext
_Type = schema.Filter.FilterType
_PIECE = 500
"""Records to read from the log at a time."""
_DOTNET_SYNTAX = re.compile(
    r"""\(\?[<'](?P<group>[^\W\d]\w*)[>']|\\k[<'](?P<same>\w+)[>']|\\.|\[\^?\]?(?:\\.|[^\]\\])*\]""", re.DOTALL
)
"""Syntax that differs in .NET: named groups, references to them, and `\\z`. Character classes are skipped whole."""


def make_chooser(filter: schema.Filter) -> Callable[[Record], bool]:
    """Return a predicate for records, which does not follow links. Raises `Refusal` for an invalid filter.

    An empty filter matches everything. All prefixes count, but only the first regular expression.
    """
    if not filter.data:
        return anything
    require(filter.context in (_Context.StreamId, _Context.EventType), f"filter context {filter.context}")
    require(filter.type in (_Type.Regex, _Type.Prefix), f"filter type {filter.type}")
    chooses = _regex(filter.data[0]) if filter.type == _Type.Regex else _prefixes(tuple(filter.data))
    if filter.context == _Context.StreamId:
        return lambda record: chooses(record.stream)
    return lambda record: chooses(record.type)


def anything(record: Record) -> bool:  # noqa: ARG001 - the signature of a predicate
    """Choose every event."""
    return True


def _prefixes(prefixes: tuple[str, ...]) -> Callable[[str], bool]:
    return lambda name: name.startswith(prefixes)


def _regex(text: str) -> Callable[[str], bool]:
    """Compile a .NET expression. Python lacks some of its syntax, for example Unicode categories."""
    try:
        search = re.compile(_DOTNET_SYNTAX.sub(_translate, text)).search
    except (re.error, OverflowError, RecursionError) as error:
        raise Refusal(f"regular expression: {error}") from error
    return lambda name: search(name) is not None


def _translate(syntax: re.Match[str]) -> str:
    if syntax["group"]:
        return f"(?P<{syntax['group']}>"
    if syntax["same"]:
        return f"(?P={syntax['same']})"
    return {r"\z": r"\Z", r"\Z": r"(?=\n?\Z)"}.get(syntax[0], syntax[0])


class Search(NamedTuple):
    """A search for at most `wanted` matches among at most `window` events."""

    chooses: Callable[[Record], bool]
    wanted: int
    window: int
    #: Skip the rest of an explicit transaction after examining `wanted` events, as some servers do.
    skips: bool


class FoundPage(NamedTuple):
    """The matches, if any. The next page begins after the last event that was examined."""

    page: LogPage
    is_end: bool


def search_forward(log: Log, start: LogPosition, search: Search, *, counted: int = 0) -> FoundPage:
    """Search from `start`, inclusive, as if `counted` events had been examined already."""
    return _search(_records(log.forward, start), start, search, position_after, counted)


def search_backward(log: Log, start: LogPosition, search: Search) -> FoundPage:
    """Search backwards from `start`, exclusive."""
    return _search(_records(log.backward, start), start, search, position_before)


def _search(
    records: Iterator[Record],
    start: LogPosition,
    search: Search,
    next_position: Callable[[Record], LogPosition],
    counted: int = 0,
) -> FoundPage:
    found: list[Record] = []
    following, looked_at, commit = start, counted, -1
    for record in records:
        # All events of a transaction share its commit position.
        begins, commit = record.commit != commit, record.commit
        if (begins or not search.skips) and (len(found) >= search.wanted or looked_at >= search.window):
            return FoundPage(LogPage(found, start, following), is_end=False)
        if search.skips and commit != record.position and looked_at >= search.wanted:
            continue
        looked_at += 1
        following = next_position(record)
        if search.chooses(record):
            found.append(record)
    # After a full page, servers do not check if more events follow.
    is_end = len(found) < search.wanted and looked_at < search.window
    return FoundPage(LogPage(found, start, following), is_end)


def _records(read: Callable[[LogPosition, int], LogPage], start: LogPosition) -> Iterator[Record]:
    """Yield records in small batches, because most searches end early."""
    while (page := read(start, _PIECE)).records:
        yield from page.records
        start = page.next
