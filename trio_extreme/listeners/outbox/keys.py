"""`idempotency_key`. Receivers store its results, so they are a stored format, and must never change."""

import json
from uuid import UUID, uuid5

from trio_extreme.aggregates.ids import key_of
from trio_extreme.errors import refuse
from trio_extreme.model.events import Event
from trio_extreme.model.values import as_str


def idempotency_key(event: Event, purpose: str) -> str:
    """Return a UUID, as text, with which a receiver can drop the duplicates of a message about an event.

    `purpose`, such as `"receipt"`, tells apart the messages about one event. The key is the same in every retry and in
    every replica, and after a restore, a copy, or the renaming of an outbox. Unlike `event.id`, it differs between two
    events that were appended with the same id. If a restore loses the event of a deadline or of an idempotent command,
    and it is written again with the same type and event number, the key is the same too.
    """
    if not isinstance(event, Event):
        refuse("event", "the event that the handler has received", type(event))
    if not isinstance(purpose, str) or not purpose:
        refuse("purpose", "a non-empty string, such as 'receipt'", purpose)
    name = [event.stream, event.number, as_str(purpose)]
    if (command := key_of(event.id_bytes)) is None:
        return str(uuid5(event.id, json.dumps(name)))
    # The rest of the id is random for each decision.
    return str(uuid5(UUID(bytes_le=command.ljust(16, b"\0")), json.dumps([*name, event.type])))
