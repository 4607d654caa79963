"""Gives each event to the several read models of `Handlers.all`.

Rule 1: every model decodes the event before the first function runs.
Rule 2: the functions run in the order of their models, each with its own context variables and wrappers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial, reduce
from typing import Any, TypeAlias

from trio_extreme.listeners.contexts import run_in
from trio_extreme.listeners.failures.tracebacks import deferred_at
from trio_extreme.listeners.handlers.base import STOP, BaseHandlers, ignore
from trio_extreme.listeners.handlers.functions import (
    call_handler,
    check_parameters,
    has_own_call,
    name_failed,
)
from trio_extreme.model.events import Event

Wrap: TypeAlias = Callable[[Callable[..., Any]], Callable[..., Any]]

_FAILED_FUNCTION = "_trio_extreme_function"
"""The attribute of an error that names the function of `Handlers.all` that has caused it."""


class Model:
    """A read model of `Handlers.all`, and the wrappers for each of its functions, beginning with the innermost."""

    def __init__(self, handlers: BaseHandlers, *wraps: Wrap) -> None:
        self.handlers = handlers
        self.wraps = wraps
        #: True for an object with its own `__call__`, which chooses the function and decodes the event itself.
        self.is_opaque = has_own_call(handlers)
        # By the `id` of the function, which its wrapper keeps alive. Not every callable can be hashed.
        self._wrapped: dict[int, Callable[..., Any]] = {}

    def find(self, event: Event) -> tuple[Callable[..., Any], Event]:
        function, event = (self.handlers, event) if self.is_opaque else self.handlers._find(event)
        if function is ignore or not self.wraps:
            return function, event
        if id(function) not in self._wrapped:
            self._wrapped[id(function)] = reduce(lambda inner, wrap: wrap(inner), self.wraps, function)
        return self._wrapped[id(function)], event


class Combination(BaseHandlers):
    """Calls several models. It asks them at each event, because they may get further functions."""

    _models: list[Model]

    def _list_callees(self) -> dict[Any, Any]:
        return dict(enumerate(model.handlers for model in self._models))

    def _name_failed_callee(self, event: Event, error: Exception) -> str:  # noqa: ARG002 - the error has the name
        # A deferred statement fails at the commit, or in an awaited call of any later model.
        name: str | None = None if deferred_at(error) else vars(error).get(_FAILED_FUNCTION)
        return name or "one of Handlers.all()"

    def _has_function_for(self, event: Event) -> bool:
        return any(model.is_opaque or model.handlers._has_function_for(event) for model in self._models)

    def _has_own_decoding(self, event: Event) -> bool:
        return any(not model.is_opaque and model.handlers._has_own_decoding(event) for model in self._models)

    def _find(self, event: Event) -> tuple[Callable[..., Awaitable[object]], Event]:
        calls: list[tuple[Callable[..., Any], Event]] = []
        for model in self._models:
            try:
                function, decoded = model.find(event)
            except Exception as error:
                vars(error)[_FAILED_FUNCTION] = name_failed(model.handlers, event, error)
                raise
            if function is not ignore:
                calls.append((function, decoded))
        return (partial(self._call_each, calls) if calls else ignore), event

    async def _call_each(self, calls: list[tuple[Callable[..., Any], Event]], _: Event, /, *more: Any) -> object:
        for function, event in calls:
            try:
                if await run_in(copy_context(), partial(self._call_function, function, event, *more)) is STOP:
                    return STOP
            except Exception as error:
                if isinstance(error, TypeError):
                    # It may have been registered after the listener checked its handlers.
                    check_parameters(function, "event", *["db"] * len(more))
                vars(error)[_FAILED_FUNCTION] = name_failed(function, event, error)
                raise
        return None

    async def _call_function(self, function: Callable[..., Any], *args: object) -> object:
        return await call_handler(function, *args, argument="handler")
