"""The `Handlers` of the blocking API, whose functions are plain."""

from collections.abc import Awaitable, Callable
from typing import Any

from trio_extreme.bridge.on_threads import ThreadCall
from trio_extreme.listeners import handlers
from trio_extreme.listeners.handlers import STOP, call_handler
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
            results = (ThreadCall.complete(call_handler(_call_plain, self, each, *more)) for each in event)
            return next((STOP for result in results if result is STOP), None)
        handler, event = self._find(event)
        if handler is handlers.ignore:
            return None
        return ThreadCall.complete(ThreadCall.result_of(handler, handler(event, *more), "handler"))


class _CombinedHandlers(handlers.CombinedHandlers, Handlers):
    """The result of `Handlers.all` for plain functions."""

    def _call_each(self, *args: Any) -> Any:
        return ThreadCall.complete(super()._call_each(*args))

    def _call_isolated(self, function: Callable[..., Any], *args: object) -> Awaitable[object]:
        return super()._call_isolated(_call_plain, function, *args)


async def _call_plain(function: Callable[..., Any], *args: object) -> object:
    return await ThreadCall.result_of(function, function(*args), "handler")
