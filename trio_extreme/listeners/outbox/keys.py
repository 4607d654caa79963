"""`idempotency_key`. Receivers store its results, so they are a stored format, and must never change."""

import json
from uuid import uuid5

from trio_extreme.errors import refuse
from trio_extreme.model.events import Event
from trio_extreme.model.values import as_str


def idempotency_key(event: Event, purpose: str) -> str:
    """Return a UUID, as text, with which a receiver can drop the duplicates of a message about an event.

    `purpose`, such as `"receipt"`, tells apart the messages about one event. The key is the same in every retry and in
    every replica, and after a restore, a copy, or the renaming of an outbox. Unlike `event.id`, it differs between two
    events that were appended with the same id.
    """
    if not isinstance(event, Event):
        refuse("event", "the event that the handler has received", type(event))
    if not isinstance(purpose, str) or not purpose:
        refuse("purpose", "a non-empty string, such as 'receipt'", purpose)
    return str(uuid5(event.id, json.dumps([event.stream, event.number, as_str(purpose)])))
