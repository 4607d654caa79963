"""An event as the page shows it."""

import re
from typing import Any
from uuid import UUID

from trio_extreme.model.events import Event, RecordedEvent
from trio_extreme.model.metadata import parse_object

_SHOWN_DATA = 64 * 1024
"""Bytes of an event's data in a list. The page of the event shows all."""

# Browsers draw control characters as boxes. JSON may have those from DEL on in its strings.
_CONTROL_IN_JSON = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")


def describe(event: Event, most: int | None = _SHOWN_DATA) -> dict[str, Any]:
    """Return an event as JSON. Numbers are texts, since JavaScript has no integers beyond 2**53."""
    link = event.link
    return {
        **_describe_record(event, most),
        "at": str(event.checkpoint),
        "resolved": event.resolved,
        "link": link and _describe_record(link, most),
        "correlation": find_id(event, "correlationId"),
        # Projections name the cause of the events that they emit in `$causedBy`.
        "cause": find_id(event, "causationId") or find_id(event, "causedBy"),
    }


def _describe_record(event: RecordedEvent, most: int | None) -> dict[str, Any]:
    data, is_data_hex = as_text(event.data, most, is_json=event.is_json)
    metadata, is_metadata_hex = as_text(event.metadata, most, is_json=event.is_json)
    return {
        "stream": event.stream,
        "number": str(event.number),
        "type": event.type,
        "id": str(event.id),
        "created": event.created.isoformat(),
        "size": len(event.data),
        "data": data,
        "metadata": metadata,
        "isJson": event.is_json,
        "isDataHex": is_data_hex,
        "isMetadataHex": is_metadata_hex,
        "isDataCut": most is not None and len(event.data) > most,
        "isMetadataCut": most is not None and len(event.metadata) > most,
    }


def as_text(data: bytes, most: int | None = None, *, is_json: bool) -> tuple[str, bool]:
    """Return the first `most` bytes as text if they are printable, and else in hexadecimal. True means the latter."""
    shown = data[:most]
    text: str | None
    try:
        text = shown.decode()
    except UnicodeDecodeError as error:
        is_cut_within_character = len(shown) < len(data) and error.start > len(shown) - 4
        text = shown[: error.start].decode() if is_cut_within_character else None
    if text is None or (_CONTROL_IN_JSON if is_json else _CONTROL).search(text):
        return shown.hex(" ", -4), True
    return text, False


def find_id(event: RecordedEvent, name: str) -> str | None:
    """Return an id in the metadata, such as `$correlationId`, as text, or None. `name` is the key without its `$`."""
    # A search asks this of every event of the log, and most have no such key.
    if name.encode() not in event.metadata:
        return None
    try:
        value = parse_object(event.metadata).get(f"${name}")
    except ValueError, RecursionError:
        return None
    return str(value) if type(value) in (str, int, float) and value != "" else None


def id_bytes(text: str) -> bytes | None:
    """Return an event id as it is on the wire, or None if the text is no UUID."""
    try:
        return UUID(text).bytes_le
    except ValueError:
        return None


def mark(event: Event) -> str:
    """Return what tells an event from another that has its checkpoint after a reset or a restore of the server."""
    stored = event.link or event
    # Programs that derive their ids write the same ones into the new log.
    return f"{stored.id} {stored.created.isoformat()}"
