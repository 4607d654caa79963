"""Logs the whole exception of a handler, for those who ask for it. Its message may quote the data of an event."""

import logging
from collections.abc import Callable
from typing import Any

from trio_extreme.errors import UnknownEventType
from trio_extreme.listeners.handlers import name_failed
from trio_extreme.listeners.handlers.registry import DECODING_REMEDIES
from trio_extreme.listeners.waiting.stalls import describe
from trio_extreme.model.typed.unreadable import is_from_decoding

_LOGGER_NAME = "trio_extreme.handler_errors"
_TURN_ON = f"logging.getLogger({_LOGGER_NAME!r}).setLevel(logging.ERROR)"


def failed_step(given: Any, error: Exception) -> str:
    """Return what has raised the error for an event or a list of events: "decoding" or "handler"."""
    events = given if isinstance(given, list) else [given]
    # A handler can also fail to decode some other event, for example while it runs a command.
    is_unreadable = any(is_from_decoding(error, event.stream, event.number, event.type) for event in events)
    return "decoding" if is_unreadable else "handler"


def is_of_unknown_type(event: Any, error: Exception) -> bool:
    """Return whether the error says that the type of this event is unknown, and not that of another event."""
    return isinstance(error, UnknownEventType) and is_from_decoding(error, event.stream, event.number, event.type)


def remedy_for(error: Exception) -> str:
    """Return the library's own advice in an error, which has no event data, or "" if there is none."""
    advice = [note for note in DECODING_REMEDIES if note in getattr(error, "__notes__", ())]
    if isinstance(error, UnknownEventType):
        # The user's `decode` may have changed the message.
        message = str(UnknownEventType(error.stream, error.number, error.type))
        advice.insert(0, message[0].upper() + message[1:])
    return ". ".join(advice)


def name_with_remedy(error: Exception) -> str:
    """Return the class of an error, and its remedy in parentheses, for a message without a `hint`."""
    remedy = remedy_for(error)
    return f"{type(error).__name__} ({remedy})" if remedy else type(error).__name__


class HandlerErrors:
    """Describes the failures of one listener's handler. `who` names the listener."""

    def __init__(self, who: str, handle: Callable[..., object]) -> None:
        self._who = who
        self._handle = handle

    def log(self, given: Any, error: Exception) -> None:
        # `getLogger` would create the logger, and a program that gives every logger a level would then turn it on.
        logger = logging.root.manager.loggerDict.get(_LOGGER_NAME)
        # A level that this logger only inherits does not count: DEBUG for a whole program must not expose event data.
        if isinstance(logger, logging.Logger) and logger.level != logging.NOTSET:
            msg = "the handler %s of %s has failed at %s"
            logger.error(msg, self._name_for(given, error), self._who, describe(given), exc_info=error)

    def hint(self, given: Any, error: Exception) -> str:
        """Return the end of a message about a failure. An error at a flush or a commit has no frame of the handler."""
        name = self._name_for(given, error)
        hint = f"The handler is {name}. To log its exceptions, call {_TURN_ON}"
        return f"{remedy}. {hint}" if (remedy := remedy_for(error)) else hint

    def _name_for(self, given: Any, error: Exception) -> str:
        return name_failed(self._handle, given[0] if isinstance(given, list) else given, error)
