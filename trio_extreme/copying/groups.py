"""Copying groups: their settings, and where they are in their streams. Parked events are copied like other streams.

Both are read from the streams in which servers store them, because not every server has a web interface.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import last_event, retry
from trio_extreme.copying.numbers import Numbers
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.groups import PersistentSettings
from trio_extreme.model.values import ALL, END

UncopiedGroup: TypeAlias = tuple[str, str, PersistentSettings | None]
"""The stream and name of a group, and its settings unless they are some that this library would refuse."""

_CONFIGURATION = "$persistentSubscriptionConfig"
"""The stream whose last event has the settings of all groups."""

_SETTINGS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "resolve_link_tos": ("resolveLinkTos", bool),
    "record_statistics": ("extraStatistics", bool),
    "message_timeout": ("messageTimeout", lambda milliseconds: milliseconds / 1000),
    "live_buffer_size": ("liveBufferSize", int),
    "read_batch_size": ("readBatchSize", int),
    "buffer_size": ("historyBufferSize", int),
    "max_retry_count": ("maxRetryCount", int),
    "checkpoint_after_time": ("checkPointAfter", lambda milliseconds: milliseconds / 1000),
    "checkpoint_min_count": ("minCheckPointCount", int),
    "checkpoint_max_count": ("maxCheckPointCount", int),
    "subscriber_max_count": ("maxSubscriberCount", int),
    "named_consumer_strategy": ("namedConsumerStrategy", str),
}
"""The keys of the settings there, and how to convert their values. Servers leave out zeros."""


async def copy_groups(
    source: Connection, target: Connection, numbers: Numbers, includes: Callable[[str], bool]
) -> list[UncopiedGroup]:
    """Create or update all groups of streams that are copied. Return the others."""
    stored = await last_event(source, _CONFIGURATION)
    uncopied: list[UncopiedGroup] = []
    for entry in stored.json()["entries"] if stored else ():
        stream, group = entry["stream"], entry["group"]
        try:
            # Groups of the whole log start at a position, which means nothing on another server.
            settings = None if stream == ALL else _read_settings(entry)
        except InvalidArgument:
            settings = None
        if settings is None or not includes(stream):
            uncopied.append((stream, group, settings))
            continue
        checkpoint = await last_event(source, f"$persistentsubscription-{stream}::{group}-checkpoint")
        # A checkpoint is the last event that the group has handled, except on 3.9, where it is the next one.
        start = settings.start_from if checkpoint is None else int(checkpoint.json())
        if isinstance(start, int):
            settings = settings.replace(start_from=await numbers.find_next(stream, start))
        await retry(target.ensure_persistent, stream, group, settings, update=True)
    return uncopied


def _read_settings(entry: dict[str, Any]) -> PersistentSettings:
    # From 22.6 on it is a text.
    start = int(entry.get("startPosition", entry.get("startFrom", 0)))
    values = {name: convert(entry.get(key, 0)) for name, (key, convert) in _SETTINGS.items()}
    return PersistentSettings(**values, start_from=END if start < 0 else start)
