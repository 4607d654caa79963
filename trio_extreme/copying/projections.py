"""Reads the projections of users, and waits for them.

Definitions come from the streams in which servers store them, because a backup has nothing else. Only `Admin` knows
whether a projection has caught up.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import trio

from trio_extreme.admin.details import ProjectionDetails
from trio_extreme.copying.emitted import emitter_of
from trio_extreme.copying.servers import Server, Source
from trio_extreme.errors import OperationTimedOut, ProjectionsNotRunning
from trio_extreme.net.waits import waiting_for

DEFINITIONS = "$projections-"
"""The beginning of the names of the streams with a projection's definition, checkpoints and results."""

REGISTRY = f"{DEFINITIONS}$all"
"""The stream with an event for each projection that was created or deleted."""

PATIENCE = 30.0
"""Seconds that the projections of a server get to catch up."""

_POLL = 0.25
_DONE = 99.9
"""The progress, in percent, from which on a projection that stands still has caught up."""

_CLOCK = re.compile(r"Date\s*\.\s*now|Date\s*\(\s*\)|new\s+Date\b(?!\s*\()|(?<!body)(?<!data)\.created\b")
_CHANCE = re.compile(r"Math\s*\.\s*random")


@dataclass(frozen=True, slots=True)
class Projection:
    """A continuous projection as one side has stored it."""

    name: str
    query: str
    #: The id that its events carry in `$v`. None until it has stored a checkpoint.
    id: str | None
    emits: bool
    is_partitioned: bool
    #: The streams that it reads, and the beginnings of their names. An empty beginning stands for all streams.
    streams: frozenset[str]
    prefixes: tuple[str, ...]

    def __str__(self) -> str:
        return f"projection {self.name!r}"

    def reads(self, stream: str) -> bool:
        """Return whether events of a stream may be among its input."""
        return stream in self.streams or stream.startswith(self.prefixes)

    @property
    def uses_clock(self) -> bool:
        """True if its query asks for the time of day, or for the time at which an event was written."""
        return _CLOCK.search(self.query) is not None

    @property
    def uses_chance(self) -> bool:
        """True if its query asks for random numbers."""
        return _CHANCE.search(self.query) is not None


async def read_projections(side: Source) -> list[Projection]:
    """Return the continuous projections of users. Raises `AccessDenied`."""
    names = {event.data.decode(errors="replace") async for page in side.pages(REGISTRY) for event in page}
    projections = []
    for name in sorted(name for name in names if name and not name.startswith("$")):
        for event in await side.read(DEFINITIONS + name, None, 1, backwards=True):
            checkpoints = await side.read(f"{DEFINITIONS}{name}-checkpoint", None, 1, backwards=True)
            try:
                stored = event.json()
                if stored["mode"] == "Continuous" and not stored.get("deleted"):
                    projections.append(_parse(name, stored, next(map(emitter_of, checkpoints), None)))
            except (ValueError, LookupError, TypeError, AttributeError):
                # Admins can write anything to these streams, and no server would run it.
                continue
    return projections


def _parse(name: str, stored: dict[str, Any], id: str | None) -> Projection:
    sources: dict[str, Any] = stored.get("sourceDefinition") or {"allStreams": True}
    streams = [*(sources.get("streams") or ()), *(f"$ce-{category}" for category in sources.get("categories") or ())]
    # Other streams of links, such as `$et-Placed`, can lead anywhere.
    prefixes = [f"{one[4:]}-" if one.startswith("$ce-") else "" for one in streams if one.startswith("$")]
    return Projection(
        name,
        str(stored["query"]),
        id,
        emits=bool(stored.get("emitEnabled") or (sources.get("options") or {}).get("resultStreamName")),
        is_partitioned=bool(sources.get("byStream") or sources.get("byCustomPartitions")),
        streams=frozenset(streams),
        prefixes=("",) if sources.get("allStreams") else tuple(prefixes),
    )


async def wait_for_projections(server: Server) -> dict[str, ProjectionDetails]:
    """Return the projections of a server by their names, once all have caught up: each may be the input of another.

    Raises `OperationTimedOut` after `PATIENCE`, and the errors of `Admin`.
    """
    earlier = None
    with trio.move_on_after(PATIENCE), waiting_for("the projections to catch up"):
        async with server.open_admin() as admin:
            while True:
                try:
                    found = await admin.projections()
                except ProjectionsNotRunning:
                    return {}
                counts = {one.name: one.processed for one in found}
                if counts == earlier and not _are_busy(found):
                    return {one.name: one for one in found}
                earlier = None if _are_busy(found) else counts
                await trio.sleep(_POLL)
    raise OperationTimedOut(f"the projections have not caught up within {PATIENCE:g} seconds")


def _are_busy(projections: Sequence[ProjectionDetails]) -> bool:
    """Return whether one is behind, or between two states."""
    return any(
        one.progress < _DONE if one.is_running else not (one.is_faulted or "Stopped" in one.status)
        for one in projections
    )
