"""Compares what the projections of two sides are: their queries and options, and whether they are enabled.

`outputs` compares what they have made.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from trio_extreme.admin.deploying import normalize_query
from trio_extreme.admin.details import ProjectionDetails
from trio_extreme.admin.projections import STANDARD_QUERIES
from trio_extreme.copying.projections.projections import DEFINITIONS, is_engine_2, read_registry
from trio_extreme.copying.reading.backup import Backup
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.copying.shortfalls import Shortfall
from trio_extreme.copying.state.pair import Pair
from trio_extreme.copying.verification.mismatch import Mismatch, describe_absence
from trio_extreme.errors import ProjectionsNotRunning, TrioExtremeError

STANDARD = {
    "$by_category": "$ce-",
    "$by_correlation_id": "$bc-",
    "$by_event_type": "$et-",
    "$stream_by_category": "$category-",
    "$streams": "$streams",
}
"""The standard projections, each with the prefix of the streams that it writes."""

_NO_POSITION = ("", "C:0/P:-1")

_TUNING = {
    "checkpointsDisabled": False,
    "checkpointAfterMs": 0,
    "checkpointHandledThreshold": 4000,
    "checkpointUnhandledBytesThreshold": 10_000_000,
    "pendingEventsThreshold": 5000,
    "maxWriteBatchLength": 500,
    "maxAllowedWritesInFlight": 0,
    "projectionExecutionTimeout": 0,
}
"""The options of a projection that `projection create` does not have, with the values that it gets without them."""


@dataclass(frozen=True, slots=True)
class Definition:
    """A projection of any kind. Servers leave out of `stored` what is false or zero."""

    name: str
    stored: Mapping[str, Any]
    is_enabled: bool
    is_faulted: bool = False
    #: False if it is known to have handled no event.
    may_have_run: bool = True

    @property
    def query(self) -> str:
        return str(self.stored.get("query") or STANDARD_QUERIES.get(self.name, ""))

    @property
    def emits(self) -> bool:
        return self.name not in STANDARD and bool(self.stored.get("emitEnabled"))

    @property
    def tracks(self) -> bool:
        return self.emits and bool(self.stored.get("trackEmittedStreams"))

    @property
    def tuning(self) -> list[str]:
        """Its unusual options among those that no command sets."""
        stored = self.stored
        return [f"{key}={stored[key]!r}" for key, usual in _TUNING.items() if stored.get(key) not in (0, None, usual)]

    @property
    def is_usual(self) -> bool:
        """True for a standard projection, and for a stored, continuous one in JavaScript."""
        # Servers keep the spelling of `type=js`.
        is_javascript = str(self.stored.get("handlerType", "JS")).upper() == "JS"
        is_continuous = self.stored.get("mode", "Continuous") == "Continuous"
        return self.name in STANDARD or (bool(self.query) and is_javascript and is_continuous)

    def has_query(self, query: str) -> bool:
        """Return whether this is its query, however a file or a server has laid it out."""
        if self.name in STANDARD:
            return "".join(self.query.split()) == "".join(query.split())
        return normalize_query(self.query) == normalize_query(query)


@dataclass(frozen=True, slots=True)
class Definitions:
    """The projections of one side."""

    by_name: Mapping[str, Definition]
    #: True if the server says that it runs without projections.
    are_off: bool


async def read_both_definitions(pair: Pair, notice: Callable[[str], object]) -> tuple[Definitions, Definitions]:
    """Return all projections of the source, and those of the target. Raises `AccessDenied`."""
    originals = await _read_definitions(pair.source, "source", notice)
    copies = await _read_definitions(pair.target, "target", notice)
    return originals, copies


async def _read_definitions(side: Source, role: str, notice: Callable[[str], object]) -> Definitions:
    registered = await read_registry(side)
    try:
        listed = await _ask_server(side)
    except TrioExtremeError as error:
        listed = None
        problem = f"projections are not fully compared, because it is unknown which ones run on the {role}: {error}"
        notice(Shortfall(f"{problem}; repeat this with an address that reaches its web interface or gRPC"))
    names = {*registered, *STANDARD, *(listed or ())}
    if isinstance(side, Backup):
        names.update(stream.removeprefix(DEFINITIONS) for stream in side.streams(DEFINITIONS))
    found = [
        await _read_definition(side, name, listed)
        for name in sorted(names)
        if name in STANDARD or not name.startswith("$")
    ]
    return Definitions({one.name: one for one in found if one is not None}, are_off=listed == {})


async def _read_definition(
    side: Source, name: str, listed: Mapping[str, ProjectionDetails] | None
) -> Definition | None:
    stored = await side.last_object(DEFINITIONS + name)
    details = (listed or {}).get(name)
    is_enabled = bool(stored.get("enabled"))
    if details is not None:
        is_enabled |= details.is_running
        may_have_run = is_enabled or details.position not in _NO_POSITION
        return Definition(name, stored, is_enabled, details.is_faulted, may_have_run)
    if name not in STANDARD:
        is_stored = "handlerType" in stored and not stored.get("deleted")
        return Definition(name, stored, is_enabled) if is_stored else None
    if listed is not None:
        return None
    if stored:
        return Definition(name, stored, is_enabled)
    # An embedded node stores nothing about a standard projection that nobody has changed.
    has_written = isinstance(side, Backup) and side.streams(STANDARD[name])
    return Definition(name, stored, is_enabled=True) if has_written else None


async def _ask_server(side: Source) -> dict[str, ProjectionDetails] | None:
    """Return the projections that a side lists, or None for a backup."""
    if not isinstance(side, Server):
        return None
    try:
        async with side.open_admin() as admin:
            return {one.name: one for one in await admin.projections()}
    except ProjectionsNotRunning:
        return {}


def compare_definitions(pair: Pair, originals: Definitions, copies: Definitions) -> list[Mismatch[Definition]]:
    """Return the projections that differ, the standard ones first."""
    has_emitted = any(entry.emitted for entry in pair.entries)
    found = []
    for name in sorted({*originals.by_name, *copies.by_name}, key=lambda name: (name not in STANDARD, name)):
        ours = originals.by_name.get(name)
        theirs = copies.by_name.get(name)
        subject = f"projection {name!r}"
        if name in STANDARD and (ours is None or not (ours.is_enabled or (theirs and theirs.is_enabled))):
            continue
        if reason := _why_may_differ(ours, theirs, copies, has_emitted=has_emitted):
            found.append(Mismatch(name, ours, theirs, f"{subject} is not compared: {reason}", is_difference=False))
        elif ours is None or theirs is None:
            found.append(Mismatch(name, ours, theirs, describe_absence(subject, ours)))
        elif text := _describe_change(ours, theirs):
            found.append(Mismatch(name, ours, theirs, f"{subject} {text}"))
        elif (ours.tuning, ours.tracks) != (theirs.tuning, theirs.tracks) and name not in STANDARD:
            text = f"{subject} has other options on the target, which do not change its results"
            found.append(Mismatch(name, ours, theirs, text, is_difference=False))
    return found


def _why_may_differ(
    ours: Definition | None, theirs: Definition | None, copies: Definitions, *, has_emitted: bool
) -> str:
    """Return why a projection need not be the same on the target, or nothing."""
    if not all(one.is_usual for one in (ours, theirs) if one is not None):
        return "it is not a stored, continuous JavaScript projection"
    if ours is None:
        return ""
    if is_engine_2(ours.stored) or (theirs is not None and is_engine_2(theirs.stored)):
        return f"it has engine 2 on the {'source' if is_engine_2(ours.stored) else 'target'}"
    if ours.emits and has_emitted:
        return "its streams are copied, and would fault it on the target"
    if ours.name in STANDARD and theirs is None and not copies.are_off:
        return "the target does not show it"
    return ""


def _describe_change(ours: Definition, theirs: Definition) -> str:
    if not theirs.has_query(ours.query):
        return "has another query on the target"
    if ours.emits != theirs.emits:
        return f"may emit on the {'source' if ours.emits else 'target'} only"
    if ours.is_enabled != theirs.is_enabled:
        return f"is stopped on the {'target' if ours.is_enabled else 'source'} only"
    return ""
