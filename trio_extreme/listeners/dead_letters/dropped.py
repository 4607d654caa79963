"""Recognizes a retry that has succeeded only because the handler has no function for its event, as after a rollback.

`KeyQueues` warns of such a retry. It cannot refuse it, because removing a faulty function is also a valid repair.
"""

from typing import Any

from trio_extreme.listeners.handlers import CombinedHandlers, Handlers, has_own_call, ignore, without_own_wrappers
from trio_extreme.model.events import Event


def lacks_function(handler: Any, event: Event) -> bool:
    """Return whether it is certain that a handler passes an event to no function. No code of the user is called."""
    handler = without_own_wrappers(handler)
    if not isinstance(handler, Handlers) or has_own_call(handler):
        return handler is ignore
    callees = handler._list_callees()
    if isinstance(handler, CombinedHandlers):
        return all(lacks_function(model, event) for model in callees.values())
    if handler._decoder is not None and handler._is_unlisted(event, handler._decoder):
        return False
    return lacks_function(callees.get(event.type, callees[None]), event)
