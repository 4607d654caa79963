"""The `Handlers` of the blocking API, whose functions are plain."""

from collections.abc import Callable
from typing import Any

from trio_extreme.bridge.on_threads import ThreadCall
from trio_extreme.listeners import handlers
from trio_extreme.listeners.handlers import STOP
from trio_extreme.model.events import Event


class Handlers(handlers.Handlers):
    """`trio_extreme.Handlers` for plain functions."""

    _is_blocking = True

    @staticmethod
    def all(*models: handlers.Handlers) -> Handlers:
        """Return `Handlers` that give each event to several read models, as `trio_extreme.Handlers.all` does."""
        return Handlers._combine(handlers.check_models(models))

    @staticmethod
    def _combine(models: list[handlers.Model]) -> Handlers:
        return _CombinedHandlers(models)

    def __call__(self, event: Event | list[Event], *more: Any) -> Any:
        """Handle one event, or those of a list one after another."""
        if isinstance(event, list):
            return next((STOP for each in event if self(each, *more) is STOP), None)
        handler, event = self._find(event)
        if handler is handlers.ignore:
            return None
        return ThreadCall.complete(ThreadCall.result_of(handler, handler(event, *more), "handler"))


class _CombinedHandlers(handlers.CombinedHandlers, Handlers):
    """The result of `Handlers.all` for plain functions."""

    def _call_each(self, *args: Any) -> Any:
        return ThreadCall.complete(super()._call_each(*args))

    async def _call_function(self, function: Callable[..., Any], *args: object) -> object:
        return await ThreadCall.result_of(function, function(*args), "handler")
