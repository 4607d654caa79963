"""Counts the functions that a handler has for each event type, and compares them with those in a checkpoint.

Models and functions can be renamed and moved, so only their number identifies them. A late handler raises the number of
a type from 0 to 1, and a model that joins `Handlers.all` from 1 to 2.

Rule 1: only a type whose event was passed is recorded. So a handler for a type that is yet to be written is no gap.
Rule 2: if the user's code chooses the function, the most functions are recorded, and the fewest are compared. So a
release never stops at its own checkpoint.
Rule 3: a program can make up any number of types. If the list is full, it says so, and gets each type that has a
function. Whether another type was passed is then unknown, and the server is asked.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from trio_extreme.checkpoints.coverage import NOT_PASSED, Coverage, digest
from trio_extreme.listeners.handlers import Handlers, has_own_call, ignore, without_own_wrappers
from trio_extreme.model.events import Event

_MAX_TYPES = 200
_MAX_REMEMBERED = 2000


class Functions:
    """The functions of one handler. It is asked each time, because it may get further functions."""

    def __init__(self, handle: Any) -> None:
        self._handle = handle
        #: False for a plain function, of which nothing is known but that it gets every event.
        self.are_known = bool(_list_models(handle))

    @property
    def types(self) -> list[str]:
        """The types that have functions of their own."""
        return sorted(_list_types(self._handle))

    def fewest(self, type: str | None) -> int:
        """Return how many functions certainly get an event. None stands for any type that is not in `types`."""
        return _count(self._handle, type, lambda _: False) if self.are_known else 0

    def most(self, event: Event) -> int:
        """Return how many functions may get an event."""
        return _count(self._handle, event.type, partial(_may_choose, event))

    def may_handle(self, type: str | None) -> bool:
        """Return whether any function may get the events of a type. None is as in `fewest`."""
        return _count(self._handle, type, has_own_call) > 0

    def find_gaps(self, coverage: Coverage) -> list[str | None]:
        """Return the types that were passed with fewer functions. None stands for those that `otherwise` gets."""
        named = {digest(name): name for name in self.types}
        gaps = {named.get(key) for key, count in coverage.functions.items() if count < self.fewest(named.get(key))}
        if coverage.others is not None and coverage.others < self.fewest(None):
            gaps.add(None)
        return [name for name in [*named.values(), None] if name in gaps]

    def find_unlisted(self, coverage: Coverage) -> frozenset[str]:
        """Return the types that are gaps if any of their events was passed, which a full list does not tell."""
        if (others := coverage.others) is None:
            return frozenset()
        unlisted = [name for name in self.types if digest(name) not in coverage.functions]
        return frozenset(name for name in unlisted if others < self.fewest(name))

    def close_gaps(self, coverage: Coverage, types: Iterable[str | None]) -> Coverage:
        """Return a coverage in which the events of these types count as having got all functions."""
        types = set(types)
        named = {digest(name): name for name in self.types}
        counts = {key: NOT_PASSED for key, name in named.items() if name in types and coverage.others is not None}
        for key, count in coverage.functions.items():
            counts[key] = max(count, self.fewest(named.get(key))) if named.get(key) in types else count
        others = coverage.others
        if others is not None and None in types:
            others = max(others, self.fewest(None))
        return replace(coverage, functions=frozendict(counts), others=others)

    def record(self, coverage: Coverage, passed: Mapping[str, int]) -> Coverage:
        """Return the coverage after events were passed, or the same object. `passed` is like its `functions`."""
        counts = dict(coverage.functions)
        others = coverage.others
        for key, count in passed.items():
            if key not in counts and others is None and len(counts) >= _MAX_TYPES:
                counts = dict.fromkeys(map(digest, self.types), NOT_PASSED) | counts
                others = NOT_PASSED
            if key in counts or others is None:
                counts[key] = min(count, counts.get(key, count))
            else:
                others = min(count, others)
        if (counts, others) == (dict(coverage.functions), coverage.others):
            return coverage
        return replace(coverage, functions=frozendict(counts), others=others)


class Tracker:
    """A coverage, and the fast way to the next one. A transaction that is rolled back just drops its tracker."""

    def __init__(self, functions: Functions, coverage: Coverage) -> None:
        self.coverage = coverage
        #: The part of a stored text after the event reference.
        self.text = coverage.text
        self._functions = functions
        # Types whose events are known to change nothing.
        self._recorded: set[str] = set()

    def after(self, events: Iterable[Event]) -> Tracker:
        """Return the tracker for a checkpoint that has passed these events too."""
        functions = self._functions
        if not functions.are_known:
            return self
        recorded = self._recorded
        new = {event.type: event for event in events if event.type not in recorded}
        if not new:
            return self
        coverage = functions.record(self.coverage, {digest(name): functions.most(event) for name, event in new.items()})
        following = self
        if coverage is not self.coverage:
            following = Tracker(functions, coverage)
            following._recorded.update(recorded)
        if len(recorded) < _MAX_REMEMBERED:
            following._recorded.update(new)
        return following


def _list_models(handle: Any) -> list[Handlers]:
    """Return the models of `Handlers`, and none for a plain function or a mock."""
    handle = without_own_wrappers(handle)
    if not issubclass(type(handle), Handlers):
        return []
    models = [without_own_wrappers(model.handlers) for model in handle._list_models()]
    return models if all(issubclass(type(model), Handlers) for model in models) else []


def _list_types(handle: Any) -> set[str]:
    types: set[str] = set()
    for model in _list_models(handle):
        # A registered function may itself be `Handlers`.
        types.update(model._by_type, _list_types(model._otherwise[0]))
    return types


def _count(handle: Any, type: Any, may_choose: Callable[[Handlers], bool]) -> int:
    """Return the number of functions for a type. A model for which `may_choose` is true has at least one."""
    if not (models := _list_models(handle)):
        return int(handle is not ignore)
    return sum(
        max(_count(model._by_type.get(type, model._otherwise)[0], type, may_choose), may_choose(model))
        for model in models
    )


def _may_choose(event: Event, model: Handlers) -> bool:
    return has_own_call(model) or (model._decoder is not None and model._is_unlisted(event, model._decoder))
