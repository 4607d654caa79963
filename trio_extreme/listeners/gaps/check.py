"""Stops a listener before it continues without events that an earlier release has left out.

The runners call it when a replica starts, and whenever one takes over a checkpoint or a partition.

Rule 1: the checkpoint lists the types that it has passed. The server hides what a filter has left out, so after a
change of the filter, the log is searched.
Rule 2: a process searches each part of the log once. A takeover searches only what the old replica has passed since.
Rule 3: a listener with `start=END` has declared that it needs no old events, so it records nothing.
Without a name, it still records its filter, for `check_owner`.
Rule 4: `accept_gaps` holds for one release, until that release moves the checkpoint. An old replica keeps it stored.
"""

import json
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import trio

from trio_extreme.checkpoints.coverage import NOT_PASSED, Coverage, EarlierFilter, digest
from trio_extreme.checkpoints.event_refs import Known
from trio_extreme.checkpoints.texts import filter_mark
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.failures.retry_logging import Outage
from trio_extreme.listeners.gaps.filters import (
    are_disjoint,
    filters_of,
    has_passed,
    includes,
    keep_needed,
    without_passed_prefixes,
)
from trio_extreme.listeners.gaps.functions import Functions
from trio_extreme.listeners.sources.patch_events import PatchEvents
from trio_extreme.listeners.sources.source import Source
from trio_extreme.listeners.waiting.stalls import Waits
from trio_extreme.model.advice import REPEATS_SIDE_EFFECTS
from trio_extreme.model.events import Event
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import ALL, END, START
from trio_extreme.reading.event_refs import EventRef

logger = logging.getLogger("trio_extreme.listeners")

_SEARCHING = "the server to search the log for events that an earlier release has left out"
_FOLLOWER_DELAY = 0.5


class Row(NamedTuple):
    """A stored checkpoint: that of a listener, or of one partition."""

    checkpoint: Any
    event_ref: EventRef | None
    coverage: Coverage


class Division(NamedTuple):
    """How the events are divided among the rows."""

    layout: object = None
    #: None if there is one row, or if this replica has another key.
    partition_of: Callable[[Event], int] | None = None

    def may_own(self, number: int, event: Event) -> bool:
        # The key has never seen an event that was left out, and may fail for it.
        with suppress(Exception):
            return self.partition_of is None or self.partition_of(event) == number
        return True


@dataclass
class _Search:
    """The search for one row."""

    #: The types of which any passed event is a gap.
    unlisted: frozenset[str]
    #: It has found no gap up to here.
    until: Any
    #: The types that a filter has left out and that have no function, like `Coverage.functions`.
    without_function: dict[str, int] = field(default_factory=dict)


class GapCheck:
    """Compares the handler and the filter of one listener with its stored checkpoints."""

    def __init__(self, name: str, store: object, source: Source, handle: object) -> None:
        self.is_on = source.start is not END
        self.functions = Functions(handle if self.is_on else None)
        self.source = source
        #: The coverage of a checkpoint that has passed no event.
        self.empty = Coverage(filter_mark(source.filter), source.filter if self.is_on or not source.is_named else None)
        self._name = name
        self._store = store
        self._searches: dict[tuple[object, ...], _Search] = {}

    async def check(self, rows: Mapping[int, Row], waits: Waits, division: Division) -> dict[int, Coverage]:
        """Return the coverage with which this release continues each row. Raises `CheckpointError` for a gap."""
        await trio.lowlevel.checkpoint_if_cancelled()
        for row in rows.values():
            self.check_owner(row.coverage)
        if not self.is_on:
            return {number: replace(self.empty, key=row.coverage.key) for number, row in rows.items()}
        release = self._digest_release()
        searches = {}
        for number, row in rows.items():
            if row.coverage.accepted != release:
                self._refuse_types(self.functions.find_gaps(row.coverage))
                searches[number] = self._find_search(division, number, row)
        if due := {number: search for number, search in searches.items() if search.until < rows[number].checkpoint}:
            with waits.of(_SEARCHING):
                await self._search(rows, due, division, waits.who)
        return {number: self._adopt(row, searches.get(number)) for number, row in rows.items()}

    def check_owner(self, coverage: Coverage) -> None:
        """Raise `CheckpointError` if a listener without a name has found the checkpoint of another service."""
        source = self.source
        if not source.is_named and are_disjoint(coverage.filter, source.filter):
            raise CheckpointError(
                f"listener {self._name!r} has no name=, and that checkpoint of {self._store} was stored with "
                f"{coverage.filter}, which has no event in common with {source.filter}. If it belongs to another "
                "listener, the two would count as replicas: give this one a name= of its own. If you have changed the "
                f"filter of this listener, pass name={self._name!r}"
            )

    def accept(self, rows: Sequence[Row]) -> list[Coverage]:
        """Return the coverages with which this release starts, whatever the old replicas pass until then."""
        # Without a record there is no gap, and a replica that cannot read one may be running.
        release = self._digest_release() if any(row.coverage.record for row in rows) else ""
        return [replace(row.coverage, accepted=release) for row in rows]

    def merge(self, coverages: Iterable[Coverage]) -> Coverage:
        """Return the coverage of all partitions together, from the results of `check`."""
        first, *rest = coverages = list(coverages)
        counts = {
            key: min(each.functions.get(key, NOT_PASSED if each.others is None else each.others) for each in coverages)
            for key in sorted({key for each in coverages for key in each.functions})
        }
        earlier = dict(first.earlier)
        for each in rest:
            earlier = {old: min(earlier[old], until) for old, until in each.earlier if old in earlier}
        merged = self.functions.record(self.empty, counts)
        if others := [each.others for each in [merged, *coverages] if each.others is not None]:
            merged = replace(merged, others=min(others))
        accepted = max(each.accepted for each in coverages)
        return replace(merged, accepted=accepted, earlier=tuple(map(EarlierFilter._make, earlier.items())))

    def needs(self, event: Event) -> bool:
        """Return whether it is a gap that a filter has left out an event."""
        if event.is_system and not (self.source.filter and self.source.filter.prefixes):
            # A function for all events only has to tolerate those that the server writes for itself.
            return event.type in self.functions.types
        return self.functions.most(event) > 0

    def _digest_release(self) -> str:
        functions = self.functions
        return digest(
            json.dumps([self.empty.mark, [[name, functions.fewest(name)] for name in [*functions.types, None]]])
        )

    def _adopt(self, row: Row, search: _Search | None) -> Coverage:
        """Return the coverage of a row that has passed its search, or whose gaps are accepted."""
        coverage = row.coverage
        if search is None:
            coverage = replace(self.functions.close_gaps(coverage, [*self.functions.types, None]), accepted="")
        else:
            coverage = self.functions.close_gaps(coverage, search.unlisted)
            coverage = self.functions.record(coverage, search.without_function)
        filters = filters_of(coverage, row.checkpoint) if coverage.knows_filter else coverage.earlier
        filters = [each for each in filters if each.until != self.source.rebuilt]
        earlier = keep_needed(filters, self.source.filter)
        return replace(coverage, mark=self.empty.mark, filter=self.empty.filter, earlier=earlier)

    def _find_search(self, division: Division, number: int, row: Row) -> _Search:
        source = self.source
        coverage = row.coverage
        unlisted = self.functions.find_unlisted(coverage)
        wide = [each.until for each in filters_of(coverage, row.checkpoint) if includes(each.filter, source.filter)]
        search = _Search(unlisted, max([source.rebuilt, *([] if unlisted else wide)]))
        if search.until >= row.checkpoint:
            return search
        return self._searches.setdefault((division.layout, number, coverage.mark, coverage.earlier, unlisted), search)

    async def _search(self, rows: Mapping[int, Row], due: Mapping[int, _Search], division: Division, who: str) -> None:
        filters = {number: filters_of(rows[number].coverage, rows[number].checkpoint) for number in due}

        async def examine(event: Event) -> None:  # noqa: ASYNC910 - the subscription has the checkpoints
            for number, search in due.items():
                if not search.until < event.checkpoint <= rows[number].checkpoint:
                    continue
                is_left_out = not has_passed(filters[number], event)
                if (is_left_out or event.type in search.unlisted) and division.may_own(number, event):
                    if not is_left_out:
                        self._refuse_types([event.type])
                    if self.needs(event):
                        raise self._error(f"events that the filter of that time has left out, such as {event!r}")
                    if not self.functions.most(event):
                        search.without_function[digest(event.type)] = 0

        source = self.source
        event_ref = max(filter(None, (rows[number].event_ref for number in due)), default=None)
        stored = Known([rows[number].checkpoint for number in due], event_ref)
        after = min(search.until for search in due.values())
        start: Any = source.start if after == source.rebuilt else after
        logger.info("%s searches the events up to %s for any that it has left out", who, max(stored.checkpoints))
        await self._wait_for_server(stored, who)
        searched = source.with_filter(self._choose_filter([rows[number] for number in due], due.values()))
        await PatchEvents(searched, who, examine, 0 if start is START else start, stored).replay()
        for number, search in due.items():
            search.until = max(search.until, rows[number].checkpoint)

    def _choose_filter(self, rows: list[Row], searches: Iterable[_Search]) -> Filter | None:
        """Return a filter with which the server sends few events that cannot be gaps."""
        present = self.source.filter
        passed = [row.coverage.filter for row in rows]
        if not (unlisted := sorted({name for search in searches for name in search.unlisted})):
            return without_passed_prefixes(present, passed)
        is_whole_log = self.source.stream == ALL and present is None and not any(passed)
        return Filter("type", tuple(unlisted)) if is_whole_log else present

    async def _wait_for_server(self, stored: Known, who: str) -> None:
        """Wait for a follower that lags. Raises `CheckpointMismatch` if the leader has not come so far either."""
        source = self.source
        while not await Outage(who, "the server").retry(partial(source.has_reached, max(stored.checkpoints))):
            await source.new_check(who, stored).wait()
            await trio.sleep(_FOLLOWER_DELAY)

    def _refuse_types(self, types: list[str | None]) -> None:
        if types:
            names = ", ".join("those that otherwise gets" if name is None else repr(name) for name in types)
            raise self._error(f"events without a function that this release has for their type: {names}")

    def _error(self, events: str) -> CheckpointError:
        return CheckpointError(
            f"checkpoint {self._name!r} of {self._store} has passed {events}. The read model would lack them. Deploy "
            "this release as a new version. Or stop the old replicas, and then call rebuild(), or "
            f"patch(…, atomic=True) with only the missing functions. {REPEATS_SIDE_EFFECTS}. To continue without these "
            'events, call accept_gaps() once. See "Gaps" in docs/operations/in-place-changes.md. If the checkpoint is '
            "another listener's, give this one a name= of its own"
        )
