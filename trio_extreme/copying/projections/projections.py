"""Reads the projections of users, and waits for them.

Definitions come from the streams in which servers store them, because a backup has nothing else. Only `Admin` knows
whether a projection has caught up.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import trio

from trio_extreme.admin.details import ProjectionDetails
from trio_extreme.copying.projections.emitted import emitter_of
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.errors import AccessDenied, OperationTimedOut, ProjectionsNotRunning
from trio_extreme.model.events import Event
from trio_extreme.net.waits import waiting_for

DEFINITIONS = "$projections-"
"""The beginning of the names of the streams with a projection's definition, checkpoints and results."""

REGISTRY = f"{DEFINITIONS}$all"
"""The stream with an event for each projection that was created or deleted."""

CATCH_UP_TIMEOUT = 30.0
"""Seconds that the projections of a server get to catch up."""

_CREATED = "$ProjectionCreated"
_DELETED = "$ProjectionDeleted"
_FIRST_ID = 2**31 - 2
"""The id that servers give a projection in place of 0."""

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
    #: The id that its events carry in `$v`. On an embedded node, it is None until it has stored a checkpoint.
    id: str | None
    created: datetime
    is_enabled: bool
    #: True once it has stored a checkpoint, as it does when it is stopped.
    has_run: bool
    is_engine_2: bool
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


async def read_registry(side: Source) -> dict[str, Event]:
    """Return the names of the projections that exist, each with the event of its creation. Raises `AccessDenied`."""
    creations: dict[str, Event] = {}
    async for page in side.pages(REGISTRY):
        for event in page:
            name = event.data.decode(errors="replace")
            if event.type == _CREATED:
                creations.setdefault(name, event)
            elif event.type == _DELETED:
                creations.pop(name, None)
    return creations


async def read_projections(side: Source) -> list[Projection]:
    """Return the continuous projections of users. Raises `AccessDenied`."""
    creations = await read_registry(side)
    # Servers register their standard projections too, and take the number of a creation for the id.
    are_ids = any(name.startswith("$") for name in creations)
    names = sorted(name for name in creations if name and not name.startswith("$"))
    separator = await _read_separator(side) if names else ""
    projections = []
    for name in names:
        stored = await side.last_object(DEFINITIONS + name)
        creation = creations[name]
        checkpoints = await side.read(f"{DEFINITIONS}{name}-checkpoint", None, 1, backwards=True)
        own_id = str(creation.number or _FIRST_ID) if are_ids else next(map(emitter_of, checkpoints), None)
        # Admins can write anything to these streams, and no server would run it.
        with suppress(LookupError, TypeError, AttributeError):
            if stored["mode"] == "Continuous" and not stored.get("deleted"):
                projections.append(_parse(name, stored, own_id, creation.created, separator, has_run=bool(checkpoints)))
    return projections


async def _read_separator(side: Source) -> str:
    """Return the character that follows the category in the name of a stream. It ends the query of `$by_category`."""
    query = (await side.last_object(f"{DEFINITIONS}$by_category")).get("query")
    return str(query or "-").strip()[-1:]


async def has_lost_projections(side: Source) -> bool:
    """Return whether a side has had a projection that is deleted, or was not continuous. Raises `AccessDenied`."""
    events = [event async for page in side.pages(REGISTRY) for event in page]
    created = sum(event.type == _CREATED and not event.data.startswith(b"$") for event in events)
    return created > len(await read_projections(side))


def find_emitter(projections: Sequence[Projection], event: Event) -> Projection | None:
    """Return the projection that has emitted an event, if it is one of these."""
    emitter = emitter_of(event)
    # An older event with the same id is from another server, and was copied.
    return next((one for one in projections if emitter and one.id == emitter and one.created <= event.created), None)


def is_engine_2(stored: Mapping[str, Any]) -> bool:
    """Return whether a stored definition is that of a projection with `engineversion=2`, or a later one."""
    return stored.get("engineVersion") not in (None, 0, 1)


def _parse(
    name: str, stored: dict[str, Any], id: str | None, created: datetime, separator: str, *, has_run: bool
) -> Projection:
    sources: dict[str, Any] = stored.get("sourceDefinition") or {"allStreams": True}
    streams = [*(sources.get("streams") or ()), *(f"$ce-{category}" for category in sources.get("categories") or ())]
    # Other streams of links, such as `$et-Placed`, can lead anywhere.
    prefixes = [one[4:] + separator if one.startswith("$ce-") else "" for one in streams if one.startswith("$")]
    return Projection(
        name,
        str(stored["query"]),
        id,
        created,
        is_enabled=bool(stored.get("enabled")),
        has_run=has_run,
        is_engine_2=is_engine_2(stored),
        emits=bool(stored.get("emitEnabled") or (sources.get("options") or {}).get("resultStreamName")),
        is_partitioned=bool(sources.get("byStream") or sources.get("byCustomPartitions")),
        streams=frozenset(streams),
        prefixes=("",) if sources.get("allStreams") else tuple(prefixes),
    )


async def wait_for_projections(server: Server) -> dict[str, ProjectionDetails]:
    """Return the projections of a server by their names, once all have caught up: each may be the input of another.

    Raises `OperationTimedOut` after `CATCH_UP_TIMEOUT`, and the errors of `Admin`.
    """
    unmoving = set()
    with suppress(AccessDenied):
        # Engine 2 never reports any progress.
        unmoving = {one.name for one in await read_projections(server) if one.is_engine_2}
    earlier = None
    with trio.move_on_after(CATCH_UP_TIMEOUT), waiting_for("the projections to catch up"):
        async with server.open_admin() as admin:
            while True:
                try:
                    found = await admin.projections()
                except ProjectionsNotRunning:
                    return {}
                counts = {one.name: one.processed for one in found}
                are_busy = _are_busy([one for one in found if one.name not in unmoving])
                if counts == earlier and not are_busy:
                    return {one.name: one for one in found}
                earlier = None if are_busy else counts
                await trio.sleep(_POLL)
    raise OperationTimedOut(f"the projections have not caught up within {CATCH_UP_TIMEOUT:g} seconds")


def _are_busy(projections: Sequence[ProjectionDetails]) -> bool:
    """Return whether one is behind, or between two states."""
    return any(
        one.progress < _DONE if one.is_running else not (one.is_faulted or "Stopped" in one.status)
        for one in projections
    )
