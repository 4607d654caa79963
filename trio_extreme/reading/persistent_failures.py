"""Counting an event's failures for servers before 20.6, which reset its retry count whenever a consumer leaves."""

from __future__ import annotations

from weakref import WeakKeyDictionary

from trio_extreme.engine.engine import Engine
from trio_extreme.model.events import PersistentEvent
from trio_extreme.model.groups import PersistentSettings

MAX_RETRIES = PersistentSettings().max_retry_count
"""The default, because a consumer cannot ask for the settings of its group."""

MAX_EVENTS = 10_000
"""How many failed events a connection remembers."""

# A count has to outlive the subscription that the failure ends.
_failures: WeakKeyDictionary[Engine, dict[tuple[str, str, int], int]] = WeakKeyDictionary()


def count_failure(engine: Engine, group: str, event: PersistentEvent) -> bool:
    """Count a failure that the server is about to forget. Return whether the event has used up its retries."""
    failures = _failures.setdefault(engine, {})
    stored = event.link or event
    key = group, stored.stream, stored.number
    count = failures.pop(key, 0) + 1
    if (event.retry_count or 0) > 1:
        # The server counts.
        return False
    if count > MAX_RETRIES:
        return True
    failures[key] = count
    if len(failures) > MAX_EVENTS:
        del failures[next(iter(failures))]
    return False
