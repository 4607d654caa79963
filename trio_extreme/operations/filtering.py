"""Requests for pages of `$all`, with a filter or without, and for filtered subscriptions.

See docs/internals/protocol.md, 3.7, 3.8.

If the server does not filter, we read whole pages and drop the events that do not match. The caller gets the
same kind of page either way: few events or none, and a next position after all the events that were examined.
"""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import NamedTuple

from trio_extreme.model.events import Positioned
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Position
from trio_extreme.operations.base import Operation
from trio_extreme.operations.reading import ReadAll
from trio_extreme.operations.subscribing import ALL_STREAMS, Subscribe

CHECKPOINT_INTERVAL = 10_000
"""The number of examined events without a match after which a checkpoint is reported."""

EVERYTHING = Filter.by_stream(regex=".*")
"""A filter that all events match, for servers that skip events without one."""


class LocalFilter:
    """Applies a filter here. Like servers, it looks at the record itself, which is the link if there is one.

    Raises `InvalidArgument` if Python cannot compile the regular expression.
    """

    def __init__(self, filter: Filter) -> None:
        self._field = "event_stream_id" if filter.by == "stream" else "event_type"
        self._choose = filter.chooser()

    def __call__(self, messages: Sequence[Positioned]) -> list[Positioned]:
        """Return the events that match, in order."""
        field, choose = self._field, self._choose
        return [
            message
            for message in messages
            if choose(getattr(message.link if message.HasField("link") else message.event, field))
        ]


class ReadFiltered(ReadAll):
    """Read the events that match among the next `count`, chosen by the server. An empty page need not be the last."""

    filter: Filter

    def __init__(
        self, filter: Filter, start: Position, count: int, *, backwards: bool, resolve_links: bool, require_master: bool
    ) -> None:
        super().__init__(start, count, backwards=backwards, resolve_links=resolve_links, require_master=require_master)
        self.filter = filter  # pyright: ignore[reportIncompatibleVariableOverride]


@dataclass
class LogRequests:
    """Makes the requests for pages of `$all`; `filter` is None for all events."""

    filter: Filter | None
    _: KW_ONLY
    backwards: bool
    resolve_links: bool
    require_master: bool

    @cached_property
    def local_filter(self) -> LocalFilter | None:
        """The filter for servers that do not filter. It is compiled late: Python may not understand the expression."""
        return None if self.filter is None else LocalFilter(self.filter)

    def request(self, start: Position, count: int, *, by_server: bool) -> ReadAll:
        """Make the request for the page that begins at `start` and examines `count` events.

        `by_server` says who applies the filter. Without a filter it must be True if the server skips events (see
        `ServerTraits`), and should be False otherwise, because such a read is slower.
        """
        options = {
            "backwards": self.backwards,
            "resolve_links": self.resolve_links,
            "require_master": self.require_master,
        }
        if by_server:
            return ReadFiltered(self.filter or EVERYTHING, start, count, **options)
        operation = ReadAll(start, count, **options)
        operation.local_filter = self.local_filter
        return operation


class ServerTraits(NamedTuple):
    """What differs between servers, as detected by `CheckFilterSupport`."""

    #: It filters, which servers do from 20.6 on.
    filters: bool
    #: It skips events if `$all` is read without a filter.
    skips_events: bool
    #: A filtered subscription can begin in the past, and says how far it has searched and when it has caught up.
    searches: bool = False
    #: A soft-deleted stream accepts an append without events that expects NO_STREAM. Over TCP this cannot be seen.
    takes_deleted_for_missing: bool = False
    #: An atomic append can check streams that it does not write to.
    has_checks: bool = False
    #: A stream prefix that begins with `$idx-` selects a secondary index. Over TCP it never does.
    has_indexes: bool = False
    #: An update of a group on `$all` removes its filter.
    updates_remove_filters: bool = False


class CheckFilterSupport(Operation[ServerTraits]):
    """Ask whether the server filters, and whether it skips events without a filter."""

    is_harmless = True


class SubscribeFiltered(Subscribe):
    """Ask the server to push new events of `$all` that match, and to report how far it has searched."""

    def __init__(self, filter: Filter, *, resolve_links: bool) -> None:
        super().__init__(ALL_STREAMS, resolve_links=resolve_links)
        self.filter = filter
        self.checkpoint_interval = CHECKPOINT_INTERVAL


def is_beyond(position: Position, other: Position) -> bool:
    """True if a position comes later in the log, as servers see it: they know nothing of `inclusive`."""
    return (position.commit, position.prepare) > (other.commit, other.prepare)
