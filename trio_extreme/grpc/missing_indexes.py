"""Tells a user-defined index that is unavailable from a misspelt one, for reads and subscriptions.

A server gives the same response for an index that it has yet to load after a restart, and for one that was stopped,
deleted or never created.

Rule 1: a connection waits only for an index that a server has served to it before.
Rule 2: all requests for an index share one series of warnings for each outage.
"""

import logging

from trio_extreme.errors import NotReady
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.grpc.refusals import hides_its_cause
from trio_extreme.model.filters import Filter
from trio_extreme.net.reminders import Reminder
from trio_extreme.operations.base import RetryLater

logger = logging.getLogger("trio_extreme.subscriptions")

_ADVICE = "The server may still be loading it. If the index was stopped or deleted, start it or create it again"


class MissingIndexes:
    """The user-defined indexes that one connection has used, in all its sessions."""

    def __init__(self) -> None:
        # The value is None while the index is available.
        self._outages: dict[str, Reminder | None] = {}

    def __contains__(self, filter: Filter) -> bool:
        return self._outages.get(_name_of(filter)) is not None

    def note_served(self, index: Filter) -> None:
        """Note that a server has answered a read of an index, or has confirmed a subscription to it."""
        if name := _name_of(index):
            if (outage := self._outages.get(name)) is not None:
                logger.info("the index %r is available again after %.0f s", name, outage.waited)
            self._outages[name] = None

    def explain(self, failure: CallFailed, filter: Filter) -> RetryLater | None:
        """Return what to raise if a call has failed because a known index is missing, and log that if it is due."""
        name = _name_of(filter)
        if name not in self._outages or not _says_not_found(failure, filter):
            return None
        if (outage := self._outages[name]) is None:
            self._outages[name] = Reminder()
            logger.warning("the connection waits for the index %r. %s", name, _ADVICE)
        elif outage.take():
            logger.warning("the connection has waited %.0f s for the index %r. %s", outage.waited, name, _ADVICE)
        return RetryLater(NotReady(f"the index {name!r} is unavailable. {_ADVICE}"), executed=False)


def _name_of(filter: Filter) -> str:
    """Return the name of the user-defined index that a filter selects, or an empty text."""
    if filter.by == "type" or len(filter.prefixes) != 1 or not filter.prefixes[0].startswith("$idx-user-"):
        return ""
    # The value of a field follows the colon. A program can ask for any number of values.
    return filter.prefixes[0].partition(":")[0]


def _says_not_found(failure: CallFailed, index: Filter) -> bool:
    is_named = failure.exception == "index-not-found" or "ReadIndexResult: IndexNotFound" in failure.details
    return is_named or hides_its_cause(failure, *index.prefixes)
