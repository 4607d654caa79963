"""The pages that show, start, stop and reset projections (docs/protocol.md, 5)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from trio_extreme.embedded.projections.links import MAKE_LINK
from trio_extreme.embedded.projections.projections import Projections
from trio_extreme.embedded.projections.state import ProjectionState
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS
from trio_extreme.embedded.storage.metadata import dump
from trio_extreme.embedded.storage.records import LogPosition
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.web.http import ANY_USER, ANYBODY, JSON, PageRequest, Web, as_json, may_see, plain
from trio_extreme.net.http import Response

_JAVASCRIPT = "application/javascript"
_CONFIG = {
    "emitEnabled": True,
    "checkpointHandledThreshold": 4000,
    "checkpointUnhandledBytesThreshold": 10_000_000,
    "pendingEventsThreshold": 5000,
    "maxWriteBatchLength": 500,
}
"""How servers run the standard projections."""
_NO_POSITION = "C:0/P:-1"


class ProjectionPages:
    """The pages below `/projections` and `/projection`."""

    def __init__(self, projections: Projections, store: Store, web: Web) -> None:
        self._projections = projections
        self._store = store
        self._web = web
        self._version = version = store.version
        see = ANYBODY if version.has_public_administration else ANY_USER
        self._command_roles = frozenset((ADMINS, OPERATORS) if version.ops_manage_projections else (ADMINS,))
        # The standard projections are all continuous.
        for kind in ("any", "all-non-transient", "continuous"):
            web.add("GET", f"/projections/{kind}", self.all, roles=see)
        for kind in ("onetime", "transient"):
            web.add("GET", f"/projections/{kind}", lambda _: as_json({"projections": []}), roles=see)
        for page in ("", "/statistics", "/state", "/result"):
            web.add("GET", "/projection/{name}" + page, partial(self._show, page), roles=see)
        web.add("GET", "/projection/{name}/query", partial(self._show, "/query"), roles=see, kinds=(JSON, _JAVASCRIPT))
        if version.web.messages["config"][0]:
            configure = ANYBODY if version.has_public_administration else self._command_roles
            web.add("GET", "/projection/{name}/config", partial(self._show, "/config"), roles=configure)
        commands = {"enable": projections.enable, "disable": projections.disable, "reset": projections.reset}
        for name, act in commands.items():
            web.add("POST", f"/projection/{{name}}/command/{name}", partial(self._command, act), roles=see)

    def all(self, visit: PageRequest) -> Response:
        states = filter(None, map(self._projections.state, MAKE_LINK))
        return as_json({"projections": [self._describe(state, visit) for state in states]})

    def _show(self, page: str, visit: PageRequest) -> Response:
        """Show a page about one projection. The standard ones have no source code, state or result."""
        state = self._projections.state(visit.parts["name"])
        if state is None:
            return plain(404, "Not Found")
        if page == "/query":
            return plain(200, "", kind=_JAVASCRIPT)
        if page == "/config":
            return as_json(self._web.document("config", _CONFIG))
        if page in ("/state", "/result"):
            commit, prepare = self._projections.position_of(state)
            return plain(200, "", ("es-position", dump({"$c": commit, "$p": prepare}).decode()), kind=JSON)
        document = self._describe(state, visit)
        return as_json({"projections": [document]} if page == "/statistics" else document)

    def _command(self, act: Callable[[ProjectionState], None], visit: PageRequest) -> Response:
        """Start, stop or reset one projection."""
        if not may_see(visit.identity, self._command_roles):
            return plain(401, "Not authorized", ("www-authenticate", self._version.web.page_challenge))
        state = self._projections.state(visit.parts["name"])
        if state is None:
            return plain(404, "Not Found")
        act(state)
        return as_json(self._web.document("projections", {"name": state.name}))

    def _describe(self, state: ProjectionState, visit: PageRequest) -> dict[str, Any]:
        here = self._web.url(visit, f"/projection/{state.name}")
        return {
            **figures_of(self._projections, self._store, state),
            "statusUrl": here,
            "stateUrl": f"{here}/state",
            "resultUrl": f"{here}/result",
            "queryUrl": f"{here}/query%3Fconfig=yes",
            **({"resultStreamUrl": None} if self._version.web.writes_nulls else {}),
            "enableCommandUrl": f"{here}/command/enable",
            "disableCommandUrl": f"{here}/command/disable",
        }


def figures_of(projections: Projections, store: Store, state: ProjectionState) -> dict[str, Any]:
    """Return the status and statistics of a projection."""
    position = projections.position_of(state)
    is_new = not state.is_enabled and state.checkpoint is None
    is_done = not store.storage.forward(position, 1)
    progress = 100.0 if is_done or not store.log.end else round(100 * position.commit / store.log.end, 2)
    return {
        "coreProcessingTime": 0,
        "version": state.version,
        "epoch": state.epoch,
        "effectiveName": state.name,
        "writesInProgress": 0,
        "readsInProgress": 0,
        "partitionsCached": 1 if state.is_enabled or is_new else 2,
        "status": "Running" if state.is_enabled else "Stopped",
        "stateReason": "",
        "name": state.name,
        "mode": "Continuous",
        "position": _NO_POSITION if is_new else _encode_position(position),
        "progress": -1.0 if is_new else progress,
        "lastCheckpoint": _NO_POSITION if state.checkpoint is None else _encode_position(state.checkpoint),
        "eventsProcessedAfterRestart": state.processed,
        "checkpointStatus": "",
        "bufferedEvents": 0,
        "writePendingEventsBeforeCheckpoint": 0,
        "writePendingEventsAfterCheckpoint": 0,
    }


def _encode_position(position: LogPosition) -> str:
    return f"C:{position.commit}/P:{position.prepare}"
