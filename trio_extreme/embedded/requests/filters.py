"""Event filters, and searching the log for a page of matches (docs/internals/protocol.md, 3.7)."""

import re
import sys
import unicodedata
from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import NamedTuple

from trio_extreme.embedded.requests.clients import Refusal, require
from trio_extreme.embedded.storage.log import Log, LogPage, position_after, position_before
from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.wire import schema

_Context = schema.Filter.FilterContext
_Type = schema.Filter.FilterType
_PIECE = 500
"""Records to read from the log at a time. Most searches end early."""
_DOTNET_SYNTAX = re.compile(
    r"""\(\?[<'](?P<group>[^\W\d]\w*)[>']|\\k[<'](?P<same>\w+)[>']|\\[pP]\{\w+\}|\\."""
    r"""|\[\^?\]?(?:\\.|[^\]\\])*(?:\]|\\?\Z)""",
    re.DOTALL,
)
"""Syntax that differs in .NET: named groups, references to them, Unicode categories and `\\z`. A class is one match."""
_ESCAPE = re.compile(r"\\(?P<sign>[pP])\{(?P<category>\w+)\}|\\.", re.DOTALL)


def make_predicate(filter: schema.Filter) -> Callable[[Record], bool]:
    """Return a predicate for records, which does not follow links. Raises `Refusal` for an invalid filter.

    An empty filter matches everything. All prefixes count, but only the first regular expression.
    """
    if not filter.data:
        return lambda _: True
    require(filter.context in (_Context.StreamId, _Context.EventType), f"filter context {filter.context}")
    require(filter.type in (_Type.Regex, _Type.Prefix), f"filter type {filter.type}")
    name = attrgetter("stream" if filter.context == _Context.StreamId else "type")
    if filter.type == _Type.Prefix:
        prefixes = tuple(filter.data)
        return lambda record: name(record).startswith(prefixes)
    try:
        # Python lacks some syntax of .NET altogether, for example Unicode blocks.
        search = re.compile(_DOTNET_SYNTAX.sub(_translate, filter.data[0])).search
    except (re.error, OverflowError, RecursionError) as error:
        raise Refusal(f"regular expression: {error}") from error
    return lambda record: search(name(record)) is not None


def _translate(syntax: re.Match[str]) -> str:
    if syntax["group"]:
        return f"(?P<{syntax['group']}>"
    if syntax["same"]:
        return f"(?P={syntax['same']})"
    if syntax[0].startswith("["):
        return _ESCAPE.sub(_expand_category, syntax[0])
    if syntax[0].startswith((r"\p{", r"\P{")):
        return f"[{_ESCAPE.sub(_expand_category, syntax[0])}]"
    return {r"\z": r"\Z", r"\Z": r"(?=\n?\Z)"}.get(syntax[0], syntax[0])


def _expand_category(escape: re.Match[str]) -> str:
    return _list_ranges(escape["category"], is_wanted=escape["sign"] == "p") if escape["sign"] else escape[0]


@cache
def _list_ranges(category: str, *, is_wanted: bool) -> str:
    """Return the characters in a Unicode category, or those outside it, as the content of a character class."""
    flags = bytes(unicodedata.category(chr(code)).startswith(category) for code in range(0x10000))
    if not any(flags):
        raise re.error(f"unknown Unicode category {category!r}")
    # .NET matches UTF-16, where all further characters are surrogates.
    flags = flags.ljust(sys.maxunicode + 1, bytes(["Cs".startswith(category)]))
    runs = re.finditer(b"%c+" % is_wanted, flags)
    return "".join(rf"\U{run.start():08x}-\U{run.end() - 1:08x}" for run in runs)


class Search(NamedTuple):
    """A search for at most `wanted` matches among at most `window` events."""

    matches: Callable[[Record], bool]
    wanted: int
    window: int
    #: Skip the rest of an explicit transaction after examining `wanted` events, as some servers do.
    skips: bool

    def run(self, log: Log, start: LogPosition, *, forward: bool, examined: int = 0) -> tuple[LogPage, bool]:
        """Return the matches, and whether the log has ended. The next page begins after the last event examined."""
        read, next_position = (log.forward, position_after) if forward else (log.backward, position_before)
        found: list[Record] = []
        following, commit = start, -1
        while (piece := read(start, _PIECE)).records:
            start = piece.next
            for record in piece.records:
                # All events of a transaction share its commit position.
                begins, commit = record.commit != commit, record.commit
                if (begins or not self.skips) and (len(found) >= self.wanted or examined >= self.window):
                    return LogPage(found, following), False
                if self.skips and commit != record.position and examined >= self.wanted:
                    continue
                examined += 1
                following = next_position(record)
                if self.matches(record):
                    found.append(record)
        # After a full page, servers do not check if more events follow.
        return LogPage(found, following), len(found) < self.wanted and examined < self.window
