"""Why an event was parked: the link to it has the reason as JSON in its metadata."""

from __future__ import annotations

import json

from trio_extreme.model.events import Event, RecordedEvent


def link_of(event: Event) -> RecordedEvent:
    """Return the link through which an event was read, or the event itself if it was not linked."""
    return event if event.link is None else event.link


def notes_of(link: RecordedEvent, *keys: str) -> dict[str, str | None]:
    """Return the texts under these keys, or None for each that is missing: anybody can have written the link."""
    try:
        found = json.loads(link.metadata)
    except (ValueError, RecursionError):
        found = None
    notes = found if isinstance(found, dict) else {}
    return {key: note if isinstance(note := notes.get(key), str) else None for key in keys}
