"""Prepares a user's arguments for Trio's thread, by the annotations of their parameters."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence, Set as AbstractSet
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, NamedTuple

from trio_extreme.faces.calls import current_call
from trio_extreme.faces.relays import Relay, RelayedHandlers, relay_store
from trio_extreme.listeners.handlers import Handlers
from trio_extreme.model.events import NewEvent

_READY = {list, tuple, NewEvent}
"""Types that need no preparation. Most appends have one, and every microsecond of theirs delays the request."""


class Context(NamedTuple):
    """The facts about a call that a preparation may need."""

    name: str
    #: Turns a value of the library into what the user gets.
    convert: Callable[[Any], Any]
    #: True if the user has asked for several calls of the handler at a time.
    is_concurrent: bool


def prepare(
    function: Callable[..., Any], args: Sequence[Any], options: Mapping[str, Any], convert: Callable[[Any], Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments for a method, without `self`. The method itself refuses wrong ones."""
    positional, named = list(args), dict(options)
    for index, name, preparation in _preparations(function):
        values: Any = named if index is None or index >= len(args) else positional
        key = name if values is named else index
        if (values is positional or name in named) and type(values[key]) not in _READY:
            is_concurrent = name == "handle" and options.get("concurrency", 1) != 1
            values[key] = preparation(values[key], Context(name, convert, is_concurrent))
    return positional, named


@cache
def _preparations(function: Callable[..., Any]) -> list[tuple[int | None, str, Callable[[Any, Context], Any]]]:
    found = []
    for index, parameter in enumerate(list(inspect.signature(function).parameters.values())[1:]):
        preparation = next((each for word, each in _BY_WORD.items() if word in str(parameter.annotation)), None)
        if preparation is not None:
            found.append((None if parameter.kind is parameter.KEYWORD_ONLY else index, parameter.name, preparation))
    return found


def _function(function: Any, context: Context, *, may_be_plain: bool = False) -> Any:
    relay = partial(
        Relay,
        argument=context.name,
        convert=context.convert,
        may_be_plain=may_be_plain,
        is_concurrent=context.is_concurrent,
    )
    if isinstance(function, Handlers):
        return RelayedHandlers(function, relay)
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    return relay(function) if callable(function) and (may_be_plain or not is_generator) else function


def _items(items: Any, _: Context) -> Any:
    """Run a generator, or a lazy query, where the user is."""
    is_lazy = isinstance(items, Iterable) and not isinstance(items, Sequence | Mapping | AbstractSet)
    return list(items) if is_lazy else items


def _task_status(status: Any, _: Context) -> Any:
    started = status.started
    return SimpleNamespace(started=lambda: current_call.get().tell(started))


_BY_WORD: dict[str, Callable[[Any, Context], Any]] = {
    "| Awaitable": partial(_function, may_be_plain=True),
    "Awaitable": _function,
    "Handler": _function,
    "Checkpoints": lambda store, _: relay_store(store),
    "TaskStatus": _task_status,
    "Iterable": _items,
}
"""The first word that an annotation has decides."""
