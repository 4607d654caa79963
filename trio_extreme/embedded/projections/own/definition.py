"""A projection's query and options, the plan that the query describes, and how both are stored.

As on servers, `$projections-$all` records which projections exist, and the last event of `$projections-NAME` is the
definition of one. Clients read a projection's query there, because gRPC has no method for it.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from trio_extreme.embedded.projections.state import FIRST_EPOCH, STREAM, TYPE
from trio_extreme.embedded.requests.acl import SYSTEM, Identity
from trio_extreme.embedded.storage.store import OwnEvent, Store
from trio_extreme.embedded.versions import ServerVersion

REGISTRY = STREAM + "$all"
CREATED = "$ProjectionCreated"
DELETED = "$ProjectionDeleted"
CONFIG = {
    "checkpointHandledThreshold": 4000,
    "checkpointUnhandledBytesThreshold": 10_000_000,
    "pendingEventsThreshold": 5000,
    "maxWriteBatchLength": 500,
}
"""How servers run every projection by default."""
ENGINE_2 = 2
"""The `engineversion` of the other engine that servers have since 26.1."""
_SYSTEM_NAME = "$system"
ANY_ALONE = "use $any as the only handler of events, and look at event.eventType in it"


class Fault(Exception):
    """A projection cannot continue. The text is its reason."""


class Mode(StrEnum):
    """How long a projection lives."""

    CONTINUOUS = "Continuous"
    #: It stops at the end of its source.
    ONE_TIME = "OneTime"
    #: It stops there too, and stores nothing.
    TRANSIENT = "Transient"


@dataclass(frozen=True, slots=True)
class Plan:
    """The sources and outputs of a query, as `runtime.js` reports it."""

    all: bool
    streams: Sequence[str]
    #: The argument of `fromCategory`. Its stream of links is in `streams`.
    category: str | None
    #: The event types that have a handler.
    types: Sequence[str]
    #: True if `$any` is the last handler, and if it is an earlier one.
    any: bool
    ignores_any: bool
    #: True after `when`.
    folds: bool
    by_stream: bool
    by_function: bool
    #: True if its results are written to a stream.
    outputs: bool
    transforms: bool
    includes_links: bool
    result_stream: str | None

    def __post_init__(self) -> None:
        if not (self.all or self.streams):
            raise Fault("None of streams and categories are included")
        if self.all and self.streams:
            raise Fault("fromAll cannot be combined with another source")
        if self.any and self.types:
            raise Fault(f"Both AllEvents and specific event filters cannot be set: {ANY_ALONE}")

    @property
    def takes_all_types(self) -> bool:
        """True if events of every type are handled."""
        return not self.types

    def document(self) -> dict[str, Any]:
        """Return the plan as servers show it. They leave out what is false."""
        options = {
            "resultStreamName": self.result_stream,
            "producesResults": self.outputs,
            "definesFold": self.folds,
            "definesStateTransform": self.transforms,
            "includeLinks": self.includes_links,
        }
        flags = {
            "allEvents": self.takes_all_types,
            "allStreams": self.all,
            "byStream": self.by_stream,
            "byCustomPartitions": self.by_function,
        }
        return {
            **_only_true(flags),
            "categories": [self.category] if self.category else [],
            "events": self.types,
            "streams": [] if self.category else self.streams,
            "options": _only_true(options),
        }


@dataclass(frozen=True, slots=True)
class Definition:
    """A projection's query and options."""

    query: str
    #: The user who created it.
    run_as: Identity
    mode: Mode = Mode.CONTINUOUS
    is_enabled: bool = True
    emits: bool = False
    tracks_emitted: bool = False
    #: The version of the last reset.
    epoch: int = FIRST_EPOCH
    #: The number of its event; -1 until it is stored.
    version: int = -1
    is_deleted: bool = False
    #: The language, as its creator has spelled it.
    handler_type: str = "JS"
    is_engine_2: bool = False

    def to_event(self, name: str, plan: Plan | None, server: ServerVersion) -> OwnEvent:
        """Return the event that stores it."""
        run_as = {"name": self.run_as.login, "roles": sorted(self.run_as.roles)}
        document = {
            **({"numberOfPrequisitesMetForDeletion": -1} if self.is_deleted else {}),
            "handlerType": self.handler_type,
            "query": self.query,
            "mode": self.mode,
            **_only_true({"enabled": self.is_enabled, "deleted": self.is_deleted}),
            **({"sourceDefinition": plan.document()} if plan else {}),
            "emitEnabled": self.emits,
            "checkpointsDisabled": False,
            "trackEmittedStreams": self.tracks_emitted,
            "epoch": self.epoch,
            "version": self.version,
            "runAs": {"name": _SYSTEM_NAME} if self.run_as is SYSTEM else run_as,
            **CONFIG,
            "projectionSubsystemVersion": server.projection_format,
            **({"engineVersion": ENGINE_2 if self.is_engine_2 else 1} if server.has_new_projections else {}),
        }
        data = json.dumps(document, indent=2, ensure_ascii=False).encode(errors="backslashreplace")
        return OwnEvent(STREAM + name, TYPE, data, is_json=True)


def read_definition(store: Store, name: str) -> Definition | None:
    """Return the stored definition of a projection, or None if there is none. Admins can write anything there."""
    for record in reversed(store.records(STREAM + name)):
        if record.type == TYPE:
            try:
                return _parse_definition(json.loads(record.event.data), record.number)
            except ValueError, LookupError, TypeError, RecursionError:
                continue
    return None


def _parse_definition(document: dict[str, Any], number: int) -> Definition:
    user = document["runAs"]
    query = document["query"]
    epoch = document["epoch"]
    if not (isinstance(query, str) and isinstance(epoch, int)):
        raise TypeError("the query must be a string, and the epoch an integer")
    return Definition(
        query,
        SYSTEM if user == {"name": _SYSTEM_NAME} else Identity(str(user["name"]), frozenset(map(str, user["roles"]))),
        Mode(document["mode"]),
        is_enabled=bool(document.get("enabled")),
        emits=bool(document["emitEnabled"]),
        tracks_emitted=bool(document["trackEmittedStreams"]),
        epoch=epoch,
        version=number,
        is_deleted=bool(document.get("deleted")),
        handler_type=str(document.get("handlerType", "JS")),
        is_engine_2=document.get("engineVersion") == ENGINE_2,
    )


def read_registry(store: Store) -> dict[str, int]:
    """Return the names of the projections that exist, oldest first, each with the number of the event that made it."""
    numbers: dict[str, int] = {}
    for record in store.records(REGISTRY):
        name = record.event.data.decode(errors="replace")
        if record.type == CREATED:
            numbers[name] = record.number
        elif record.type == DELETED:
            numbers.pop(name, None)
    return numbers


def _only_true(members: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in members.items() if value}
