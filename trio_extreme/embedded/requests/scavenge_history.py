"""What a node reports about its scavenges (docs/internals/protocol.md, 3.11).

Each scavenge has a stream `$scavenges-ID` with its start and its end, and `$scavenges` links to both. From 22.10,
`$scavengePoints` has the points up to which nodes scavenge.
"""

import json
from typing import NamedTuple

from trio_extreme.embedded.requests.acl import OPERATORS
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.metadata import META
from trio_extreme.embedded.storage.store import OwnEvent, Store

POINTS = "$scavengePoints"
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
        store = self._store
        stream = f"{_INDEX}-{report.id}"
        members = {"scavengeId": report.id, "nodeEndpoint": endpoint, **report.members}
        events = [
            *([self._metadata(_INDEX)] if store.last_number(META + _INDEX) < 0 else []),
            OwnEvent(stream, report.type, _encode(members), is_json=True),
            OwnEvent(_INDEX, "$>", f"{store.last_number(stream) + 1}@{stream}".encode()),
        ]
        self._hub.publish(store.emit(events))

    def write_rights(self, id: str) -> None:
        """Write the metadata of a scavenge's stream."""
        self._hub.publish(self._store.emit([self._metadata(f"{_INDEX}-{id}")]))

    def _metadata(self, stream: str) -> OwnEvent:
        # Up to 4.1, only admins may read the reports.
        rights = {} if self._store.version.reports_end_of_scavenge else {"$acl": _FOR_OPERATORS}
        return OwnEvent(META + stream, "$metadata", _encode({"$maxAge": _MAX_AGE, **rights}), is_json=True)

    def add_point(self, expected: int) -> bool:
        """Append a scavenge point, or return False if the last one has another number."""
        if self._store.last_number(POINTS) != expected:
            return False
        self._hub.publish(self._store.emit([OwnEvent(POINTS, "$scavengePoint", b"{}", is_json=True)]))
        return True

    def unfinished(self) -> str | None:
        """Return the id of the last scavenge of a single node, if only its start is reported."""
        link = self._last_link()
        start = f"0@{_INDEX}-"
        return link.removeprefix(start) if link.startswith(start) else None

    def has_succeeded(self) -> bool:
        """Return whether the last scavenge of a single node is reported as a success."""
        report = self._store.storage.last_event(self._last_link().partition("@")[2])
        return report is not None and b'"result":"Success"' in report.event.data

    def _last_link(self) -> str:
        link = self._store.storage.last_event(_INDEX)
        return "" if link is None else link.event.data.decode(errors="replace")


def _encode(members: object) -> bytes:
    return json.dumps(members, separators=(",", ":")).encode()
