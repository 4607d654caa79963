"""The events that `Handlers` gives to a function that was registered for a class."""

from copy import copy
from functools import cache
from typing import Any

from trio_extreme.model.events import Event, LogEvent, PushedEvent

_WITHOUT_MORE_SLOTS = (Event, PushedEvent, LogEvent)


class TypedEvent[T](Event):
    """An event whose data is parsed into an object, `body`: `async def placed(event: TypedEvent[OrderPlaced])`.

    A typed event is also an instance of the original event's class, so you can still ack an event from a persistent
    subscription.
    """

    __slots__ = ()

    #: The event's data, as an instance of the class that the handler was registered for.
    body: T

    def __reduce__(self) -> tuple[object, ...]:
        # pickle cannot find a class that `_typed_class` has made.
        base = type(self).__bases__[0]
        return _new_typed, (Event if base is TypedEvent else base,), self.__getstate__()


def with_body[T](event: Event, body: T) -> TypedEvent[T]:
    """Return a copy of an event that has a `body`."""
    # A copy, because other handlers may get the same event with another class.
    typed: Any
    kind: type = type(event)
    if kind in _WITHOUT_MORE_SLOTS:
        # `copy` would take as long as parsing the body.
        typed = object.__new__(_typed_class(kind))
        typed._record = event._record
        typed._resolved = event._resolved
        typed.number = event.number
        typed.type = event.type
        typed.data = event.data
    else:
        typed = copy(event)
        if not isinstance(event, TypedEvent):
            typed.__class__ = _typed_class(typed.__class__)
    typed.body = body
    return typed  # type: ignore[no-any-return]


def _new_typed(event_class: type) -> object:
    return object.__new__(_typed_class(event_class))


@cache
def _typed_class(event_class: type) -> type:
    bases = (TypedEvent,) if event_class is Event else (event_class, TypedEvent)
    return type(event_class.__name__, bases, {"__slots__": ()})
