"""The ids of a command's events. They are stored, so every later release must derive the same key.

An id is a UUID of version 8. Its first ten bytes, the key, come from the stream and the command's id. So a command is
recognised by any of its events.

The other six come from the whole decision and the event before it. A server takes an append with ids that it has for a
retry, and reports success; that must not happen if another replica has decided otherwise for the same command. And an
id then stands for the history up to it, which shows a cache that a restored stream has taken another course.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from uuid import UUID

from trio_extreme.model.events import NewEvent

_KEY_SIZE = 10
_VERSION = 0x80
_VARIANT = 0x80


def command_key(stream: str, id: str) -> bytes:
    """Return the bytes with which `id_bytes` begins in all events of a command."""
    key = bytearray(_digest(stream.encode(), id.encode())[:_KEY_SIZE])
    key[7] = key[7] & 0x0F | _VERSION
    key[8] = key[8] & 0x3F | _VARIANT
    return bytes(key)


def key_of(id_bytes: bytes) -> bytes | None:
    """Return the key of the command that has written an event, or None if no command makes such an id."""
    return id_bytes[:_KEY_SIZE] if len(id_bytes) > _KEY_SIZE and id_bytes[7] & 0xF0 == _VERSION else None


def with_ids(events: Sequence[NewEvent], key: bytes, after: int, previous_id: bytes) -> list[NewEvent]:
    """Return the events of a command with their ids, if they follow the event that has this number and id."""
    decision = _digest(previous_id, *[part for event in events for part in (event.type.encode(), event.data)])
    ids = [UUID(bytes_le=(key + _digest(decision, b"%d" % (after + 1 + index)))[:16]) for index in range(len(events))]
    return [
        NewEvent(event.type, event.data, event.metadata, id=event_id, is_json=True)
        for event, event_id in zip(events, ids, strict=True)
    ]


def _digest(*parts: bytes) -> bytes:
    return sha256(b"".join([b"%d:%s" % (len(part), part) for part in parts])).digest()
