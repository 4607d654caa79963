"""The state of a projection: its query, whether it is enabled, and its own position if it is behind the others.

Each change is stored in the projection's stream `$projections-…`, in the same batch as the links that belong to it, so
that a restart or crash loses neither.
"""

import json
from dataclasses import dataclass, field
from typing import Any

from trio_extreme.embedded.projections.configuration import (
    USUAL_QUERIES,
    Configuration,
    InvalidConfiguration,
    parse_configuration,
)
from trio_extreme.embedded.storage.metadata import dump
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition
from trio_extreme.embedded.storage.store import OwnEvent, Store

STREAM, TYPE = "$projections-", "$ProjectionUpdated"
FIRST_EPOCH, FIRST_VERSION = -1, 1
_UNREADABLE = (ValueError, LookupError, TypeError, AttributeError, RecursionError)
"""The errors from parsing arbitrary data, which admins can write to these streams."""


@dataclass(slots=True)
class ProjectionState:
    """One projection. `number`, `format` and `version` are in the signature of everything that it writes."""

    name: str
    number: int
    #: The same for all projections of a server.
    format: int
    query: str
    emits: bool = True
    #: False if an update has made it a JavaScript projection, which faults it.
    is_native: bool = True
    #: The meaning of `query`, as of the last call of `configure`.
    configuration: Configuration = field(default_factory=Configuration)
    is_enabled: bool = True
    #: The next position that it works on. None if it is the common one of all projections that are up to date.
    position: LogPosition | None = None
    #: The number of the last change that started or reset it.
    version: int = FIRST_VERSION
    #: The version of the last reset.
    epoch: int = FIRST_EPOCH
    #: The number of stored state changes, as servers count them.
    written: int = FIRST_VERSION
    #: Its position when it was stopped. Servers store no other one for so few events.
    checkpoint: LogPosition | None = None
    #: Events processed since the node started.
    processed: int = 0
    #: Why it has stopped by itself, if it has.
    fault: str = ""

    @property
    def signature(self) -> str:
        """The `$v` in the metadata of everything that it writes."""
        return f"{self.number}:{self.epoch}:{self.version}:{self.format}"

    @property
    def is_up_to_date(self) -> bool:
        """True if it works on the common position."""
        return self.is_enabled and self.position is None

    def configure(self) -> None:
        """Apply the query and the options. If they are invalid, set `fault`."""
        self.fault = ""
        try:
            self.configuration = parse_configuration(self.name, self.query)
        except InvalidConfiguration as error:
            self.fault = str(error)
        if not self.emits:
            self.fault = "a standard projection must be allowed to emit"
        if not self.is_native:
            self.fault = "an update has made it a JavaScript projection; update it over HTTP with a type of native:…"

    def to_event(self, common: LogPosition) -> OwnEvent:
        """Return the event that stores the state, together with the common position."""
        # In file format 1, "version" is that of the last reset. If it rises, release 0.1.0 hides all earlier links.
        numbers = {"version": max(self.epoch, FIRST_VERSION), "started": self.version, "written": self.written}
        # Clients read these members, which servers store under the same names.
        definition = {"query": self.query, "emitEnabled": self.emits, "epoch": self.epoch}
        language = {} if self.is_native else {"handlerType": "JS"}
        data = dump({"enabled": self.is_enabled, **numbers, "place": self.position, **definition, **language})
        return OwnEvent(STREAM + self.name, TYPE, data, dump({"$c": common.commit, "$p": common.prepare}), is_json=True)


def read_state(store: Store, name: str, number: int) -> ProjectionState:
    """Return the stored state of a projection, or that of a new one."""
    state = ProjectionState(name, number, store.version.projection_format, USUAL_QUERIES.get(name, ""))
    last = store.storage.last_event(STREAM + name)
    if last is None or last.type != TYPE:
        return state
    try:
        found: dict[str, Any] = json.loads(last.event.data)
        position, version, is_enabled = found["place"], found["version"], bool(found["enabled"])
        # A disabled projection has its own position.
        own = None if position is None and is_enabled else _to_position(*(position or ()))
    except _UNREADABLE:
        return state
    # Release 0.1.0 stores only the version.
    started, written = found.get("started", version), found.get("written", version)
    if all(isinstance(one, int) for one in (version, started, written)) and version >= FIRST_VERSION:
        state.is_enabled, state.position = is_enabled, own
        state.version, state.written = started, written
        state.epoch = FIRST_EPOCH if version == FIRST_VERSION else version
        state.checkpoint = None if is_enabled else own
        state.query = str(found.get("query", state.query))
        state.emits = bool(found.get("emitEnabled", True))
        state.is_native = found.get("handlerType") != "JS"
        state.configure()
    return state


def read_position(metadata: bytes) -> LogPosition | None:
    """Return the position in the metadata of a link: that of the event for which it was written."""
    try:
        tag = json.loads(metadata)
        return _to_position(tag["$c"], tag["$p"])
    except _UNREADABLE:
        return None


def read_epoch(metadata: bytes) -> int:
    """Return the epoch in the metadata of a link."""
    try:
        return int(json.loads(metadata)["$v"].split(":")[1])
    except _UNREADABLE:
        return FIRST_EPOCH


def _to_position(commit: object, prepare: object) -> LogPosition:
    if type(commit) is int and type(prepare) is int and 0 <= commit < WIDE_TOMBSTONE and 0 <= prepare < WIDE_TOMBSTONE:
        return LogPosition(commit, prepare)
    raise ValueError("a position is two numbers")
