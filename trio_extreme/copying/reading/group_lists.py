"""Keeps the server's earlier lists of groups small in a backup. The export shortens them, `backup.py` completes them.

A server writes a list of all groups, with all settings, at each change of one. A backup cannot drop the earlier lists:
they show where a group without a checkpoint starts, and any of them is the last in a backup that was cut off.

Rule 1: every list names all its groups. The restore of a complete backup reads nothing else in the earlier lists.
Rule 2: an entry with only `stream` and `group` has the settings of the last complete entry of that group.
"""

import json
from collections.abc import Iterable
from typing import Any

from trio_extreme.model.events import Event

type _Entries = dict[tuple[str, str], dict[str, Any]]


class ListShortener:
    """Gets the earlier lists in their order."""

    def __init__(self) -> None:
        self._previous: _Entries = {}

    def shorten(self, event: Event) -> bytes:
        """Return the data of a list, without the settings that the previous list has too."""
        previous = self._previous
        entries = _parse(event)
        self._previous = entries
        unchanged = {key: _short_entry(key) for key, entry in entries.items() if entry == previous.get(key)}
        return _with_entries(event, entries | unchanged) if unchanged else event.data


def complete_list(event: Event, earlier: Iterable[Event]) -> bytes:
    """Return the data of a list with all settings. `earlier` has the lists before it, newest first."""
    entries = _parse(event)
    short = {key for key, entry in entries.items() if entry == _short_entry(key)}
    if not short:
        return event.data
    for other in earlier:
        for key, entry in _parse(other).items():
            if key in short and entry != _short_entry(key):
                entries[key] = entry
                short.remove(key)
    return _with_entries(event, entries)


def _parse(event: Event) -> _Entries:
    try:
        return {(entry["stream"], entry["group"]): entry for entry in event.json()["entries"]}
    except ValueError, LookupError, TypeError:
        # Admins can write anything to this stream.
        return {}


def _short_entry(key: tuple[str, str]) -> dict[str, Any]:
    return {"stream": key[0], "group": key[1]}


def _with_entries(event: Event, entries: _Entries) -> bytes:
    return json.dumps(event.json() | {"entries": list(entries.values())}, separators=(",", ":")).encode()
