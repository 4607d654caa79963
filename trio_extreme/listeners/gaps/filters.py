"""Compares a listener's filter with those that its checkpoint has had. In doubt, a filter has left an event out."""

from collections.abc import Callable, Iterable
from functools import lru_cache

from trio_extreme.checkpoints.coverage import Coverage, EarlierFilter
from trio_extreme.checkpoints.texts import filter_mark
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.events import Event
from trio_extreme.model.filters import Filter
from trio_extreme.model.indexes import index_named_by, is_in_index
from trio_extreme.model.values import Position

_MAX_EARLIER = 8


def includes(wide: Filter | None, narrow: Filter | None) -> bool:
    """Return whether one filter certainly selects every event that another selects."""
    if wide is None or filter_mark(wide) == filter_mark(narrow):
        return True
    if narrow is None or narrow.by != wide.by or not narrow.prefixes or index_named_by(wide) or index_named_by(narrow):
        return False
    if wide == Filter.exclude_system():
        return not any(prefix.startswith("$") for prefix in narrow.prefixes)
    return all(prefix.startswith(wide.prefixes) for prefix in narrow.prefixes)


def are_disjoint(one: Filter | None, other: Filter | None) -> bool:
    """Return whether two filters certainly select no event in common."""
    if one is None or other is None or one.by != other.by or not (one.prefixes and other.prefixes):
        return False
    if index_named_by(one) or index_named_by(other):
        return False
    pairs = (one, other), (other, one)
    return not any(prefix.startswith(wide.prefixes) for wide, narrow in pairs for prefix in narrow.prefixes)


def without_passed_prefixes(filter: Filter | None, passed: Iterable[Filter | None]) -> Filter | None:
    """Return a filter for at least those of its events that any of the `passed` filters leaves out."""
    if filter is None:
        return None
    passed = set(passed)
    added = [name for name in filter.prefixes if not all(includes(each, Filter(filter.by, (name,))) for each in passed)]
    return Filter(filter.by, tuple(added)) if added else filter


def filters_of(coverage: Coverage, checkpoint: Position) -> list[EarlierFilter]:
    """Return the present filter and the earlier ones. If only its hash is known, no event counts as left out."""
    return [EarlierFilter(coverage.filter, checkpoint), *coverage.earlier]


def has_passed(filters: Iterable[EarlierFilter], event: Event) -> bool:
    """Return whether an event was selected by a filter of its time."""
    checkpoint = event.checkpoint
    return any(checkpoint <= each.until and _selector(each.filter)(event) for each in filters)


def keep_needed(filters: Iterable[EarlierFilter], present: Filter | None) -> tuple[EarlierFilter, ...]:
    """Return the most recent filters that have selected events which the present filter and the later ones may not."""
    kept: list[EarlierFilter] = []
    for each in filters:
        if not any(includes(wide, each.filter) for wide in [present, *(later.filter for later in kept)]):
            kept.append(each)
    return tuple(kept[:_MAX_EARLIER])


@lru_cache(maxsize=64)
def _selector(filter: Filter | None) -> Callable[[Event], bool]:
    if filter is None:
        return lambda _: True
    if (index := index_named_by(filter)) is not None:
        # Only the server knows the events of a user-defined index, so none is in it.
        return lambda event: is_in_index(index.prefixes[0], event.stream, event.type)
    try:
        matches = filter.chooser()
    except InvalidArgument:
        # Only .NET understands this regular expression.
        return lambda _: False
    return lambda event: matches(getattr(event.link or event, filter.by))
