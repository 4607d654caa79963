"""The metadata of a stream as the page shows it: its limits, and who has each right."""

from datetime import timedelta
from typing import Any

from trio_extreme.browsing.events import as_text
from trio_extreme.client.connection import Connection
from trio_extreme.errors import AccessDenied
from trio_extreme.model.metadata import RIGHTS, Acl, DefaultAcl, StreamMetadata, metastream
from trio_extreme.model.values import ALL, END, MAX_NARROW_NUMBER, MAX_NUMBER, NO_STREAM


async def describe(connection: Connection, stream: str) -> dict[str, Any]:
    """Return the metadata of a stream or of `$all` as JSON. Numbers are texts, as in events."""
    metadata = await connection.get_metadata(stream)
    stored, is_hex = None, False
    if metadata.version != NO_STREAM:
        event = await connection.read_event(metastream(stream), END, resolve_links=False)
        stored, is_hex = as_text(event.data, is_json=True)
    try:
        defaults = await connection.get_default_acl()
    except AccessDenied:
        defaults = None
    is_deleted = marks_soft_delete(metadata)
    limits = {
        "maxCount": metadata.max_count,
        "maxAge": metadata.max_age,
        "truncateBefore": None if is_deleted else metadata.truncate_before,
        "cacheControl": metadata.cache_control,
    }
    # Nobody can write to the log or delete it, and limits do not apply to it.
    rights = [right for right in RIGHTS if stream != ALL or right not in ("write", "delete")]
    return {
        "stored": stored,
        "isStoredHex": is_hex,
        "problem": metadata.problem,
        "defaultsProblem": None if defaults is None else defaults.problem,
        "deleted": is_deleted,
        "limits": None if stream == ALL else {key: _as_text(one) for key, one in limits.items() if one is not None},
        "rights": [{"right": right, **_find_roles(stream, right, metadata.acl, defaults)} for right in rights],
    }


def marks_soft_delete(metadata: StreamMetadata) -> bool:
    """Return whether the metadata is that of a soft-deleted stream. Version 3.9 writes a smaller mark."""
    return metadata.truncate_before in (MAX_NUMBER, MAX_NARROW_NUMBER)


def _as_text(limit: int | timedelta) -> str:
    return str(limit // timedelta(seconds=1) if isinstance(limit, timedelta) else limit)


def _find_roles(stream: str, right: str, own: Acl, defaults: DefaultAcl | None) -> dict[str, Any]:
    """Return who has a right, and where that is set. `defaults` is None if this user may not read them."""
    if (roles := getattr(own, right)) is not None:
        return {"roles": roles, "source": "stream"}
    if defaults is None:
        return {"roles": None, "source": "defaults"}
    is_system = stream.startswith("$")
    if (roles := getattr(defaults.system_streams if is_system else defaults.user_streams, right)) is not None:
        return {"roles": roles, "source": "defaults"}
    return {"roles": ["$admins" if is_system else "$all"], "source": "server"}
