"""Finds the gaps that an atomic patch has closed. A patch for another purpose must not hide one.

Rule 1: only a patch that has had all events, from the listener's `start` to its checkpoint, closes a gap.
Rule 2: it closes the gap of a type if its handler has a function for that type, and its filter is not narrower.
Rule 3: it closes the gap of a filter if its handler has a function for each needed event that was left out.
Rule 4: a patch that closes no gap leaves the stored text as it is.
Rule 5: `Handlers` that close a gap must not give an event more functions than it lacks, because the listener's own
`Handlers` would apply all other events twice. A plain function decides for itself, as when it refills a table.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from trio_extreme.checkpoints.coverage import Coverage, EarlierFilter, digest
from trio_extreme.errors import InvalidArgument
from trio_extreme.listeners.gaps.check import GapCheck, Row
from trio_extreme.listeners.gaps.filters import filters_of, has_passed, includes, keep_needed
from trio_extreme.listeners.gaps.functions import Functions
from trio_extreme.listeners.sources.source import checkpoint_before
from trio_extreme.model.events import Event


class Repair:
    """Watches one patch, whose handler is `handle`, and whose first event is `first`."""

    def __init__(self, gaps: GapCheck, rows: Sequence[Row], handle: object, first: Any) -> None:
        self._gaps = gaps
        self._rows = rows
        self._patch = Functions(handle)
        source = gaps.source
        before_first: Any = checkpoint_before(first) if first else None
        self._is_whole = gaps.is_on and (before_first is None or before_first <= source.rebuilt)
        # For each row whose filter may be narrower, its filters, and the events that they have left out, by type.
        self._filters = {
            number: filters_of(row.coverage, row.checkpoint)
            for number, row in enumerate(rows)
            if not includes(row.coverage.filter, source.filter)
        }
        self._left_out: dict[int, dict[str, Event]] = {number: {} for number in self._filters}
        # The types of the other events, each with its row.
        self._passed: set[tuple[int, str]] = set()

    def note_event(self, number: int, event: Event, *, is_last: bool) -> None:
        """Note that the handler has had an event of a row. With `is_last`, it has ended the patch."""
        self._is_whole &= not is_last
        if number in self._filters and not has_passed(self._filters[number], event):
            self._left_out[number].setdefault(event.type, event)
        else:
            self._passed.add((number, event.type))

    def list_coverages(self) -> list[Coverage]:
        """Return the coverage of each row after the patch. Raises `InvalidArgument` for a breach of rule 5."""
        before = [row.coverage for row in self._rows]
        if not self._is_whole:
            return before
        after = [self._close_filter(number, self._close_types(coverage)) for number, coverage in enumerate(before)]
        repeated = sorted({name for number, name in self._passed if self._is_repeated(before[number], name)})
        if repeated and after != before:
            raise InvalidArgument(
                "handle has functions for events that the listener has already applied, of type "
                f"{', '.join(map(repr, repeated))}, so the patch has changed nothing. Pass Handlers with only the "
                "missing functions, or a plain function that skips the events that were applied"
            )
        return after

    def _is_repeated(self, coverage: Coverage, type: str) -> bool:
        applied = coverage.functions.get(digest(type), 0)
        patched = self._patch.fewest(type)
        return applied > 0 and patched > 0 and applied + patched > self._gaps.functions.fewest(type)

    def _close_types(self, coverage: Coverage) -> Coverage:
        functions = self._gaps.functions
        present = self._gaps.source.filter
        gaps = [*functions.find_gaps(coverage), *functions.find_unlisted(coverage)]
        closed = [name for name in gaps if self._patch.may_handle(name)]
        if not closed or not includes(present, coverage.filter):
            return coverage
        # The patch has not had the events that only an earlier filter selects.
        earlier = tuple(each for each in coverage.earlier if includes(present, each.filter))
        return replace(functions.close_gaps(coverage, closed), earlier=earlier)

    def _close_filter(self, number: int, coverage: Coverage) -> Coverage:
        gaps = self._gaps
        left_out = self._left_out.get(number, {})
        needed = [event for event in left_out.values() if gaps.needs(event)]
        if not needed or not all(self._patch.most(event) for event in needed):
            return coverage
        if gaps.functions.are_known:
            counts = {digest(name): gaps.functions.most(event) for name, event in left_out.items()}
            coverage = gaps.functions.record(coverage, counts)
        # The filter stays, because an old replica may be running.
        patched = EarlierFilter(gaps.source.filter, self._rows[number].checkpoint)
        return replace(coverage, earlier=keep_needed([patched, *coverage.earlier], coverage.filter))
