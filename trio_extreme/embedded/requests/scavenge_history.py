"""What a node reports about its scavenges (docs/protocol.md, 3.11).

Each scavenge has a stream `$scavenges-ID` with its start and its end, and `$scavenges` links to both.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from trio_extreme.embedded.requests.acl import OPERATORS
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.metadata import META
from trio_extreme.embedded.storage.store import OwnEvent, Store

_INDEX = "$scavenges"
_MAX_AGE = 30 * 24 * 3600
_FOR_OPERATORS = {"$r": OPERATORS, "$w": [], "$d": [], "$mr": [], "$mw": []}


class Report(NamedTuple):
    """An event about a scavenge. `members` are those besides its id and its node."""

    id: str
    type: str
    members: dict[str, object]


def started(id: str) -> Report:
    return Report(id, "$scavengeStarted", {})


def completed(id: str, result: str, *, error: str | None = None, microseconds: int = 0, saved: int = 0) -> Report:
    seconds, fraction = divmod(max(microseconds, 0), 1_000_000)
    time = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}" + (f".{fraction:06}0" if fraction else "")
    members = {"result": result, "error": error, "timeTaken": time, "spaceSaved": saved, "maxChunkScavenged": 0}
    return Report(id, "$scavengeCompleted", dict(members))


class ScavengeHistory:
    """The reports in one log."""

    def __init__(self, store: Store, hub: Hub) -> None:
        self._store = store
        self._hub = hub

    def write(self, report: Report, endpoint: str) -> None:
        """Write a report of the node with this HTTP endpoint."""
        store, stream = self._store, f"{_INDEX}-{report.id}"
        # Up to 4.1, only admins may read them.
        metadata = {"$maxAge": _MAX_AGE} | ({} if store.version.reports_end_of_scavenge else {"$acl": _FOR_OPERATORS})
        new = [name for name in (_INDEX, stream) if store.last_number(META + name) < 0]
        members = {"scavengeId": report.id, "nodeEndpoint": endpoint, **report.members}
        events = [
            *(OwnEvent(META + name, "$metadata", _encode(metadata), is_json=True) for name in new),
            OwnEvent(stream, report.type, _encode(members), is_json=True),
            OwnEvent(_INDEX, "$>", f"{store.last_number(stream) + 1}@{stream}".encode()),
        ]
        self._hub.publish(store.emit(events))

    def unfinished(self) -> str | None:
        """Return the id of the last scavenge of a single node, if only its start is reported."""
        if self._store.last_number(_INDEX) < 0:
            return None
        links = [record.event.data.decode(errors="replace") for record in self._store.records(_INDEX)[-1:]]
        start = f"0@{_INDEX}-"
        return next((link.removeprefix(start) for link in links if link.startswith(start)), None)


def _encode(members: object) -> bytes:
    return json.dumps(members, separators=(",", ":")).encode()
