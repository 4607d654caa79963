"""The pages that show and change projections (docs/internals/protocol.md, 5)."""

import json
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any
from urllib.parse import quote
from uuid import UUID

from trio_extreme.embedded.projections.own.definition import CONFIG, ENGINE_2, Definition, Mode
from trio_extreme.embedded.projections.own.progress import stream_of
from trio_extreme.embedded.projections.projections import CommandRefused, Projections, Refusal
from trio_extreme.embedded.projections.state import ProjectionState
from trio_extreme.embedded.requests.acl import SYSTEM, Identity
from trio_extreme.embedded.storage.metadata import dump
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.web.http import ANY_USER, ANYBODY, JSON, Later, Page, PageRequest, Web, as_json, plain
from trio_extreme.net.http import Response

_JAVASCRIPT = "application/javascript"
_MODES = {"continuous": Mode.CONTINUOUS, "onetime": Mode.ONE_TIME, "transient": Mode.TRANSIENT}
_STATUSES = {Refusal.NOT_FOUND: 404, Refusal.CONFLICT: 409, Refusal.FAILED: 500, Refusal.NO_ENGINE: 501}
_CACHE = {"partitionStateCacheSize": 0, "partitionStateCacheEvictions": 0}


class ProjectionPages:
    """The pages below `/projections` and `/projection`."""

    def __init__(self, projections: Projections, store: Store, web: Web) -> None:
        self._projections = projections
        self._store = store
        self._web = web
        self._version = version = store.version
        see = ANYBODY if version.has_public_administration else ANY_USER

        def add(method: str, path: str, page: Page, roles: frozenset[str] = see, *kinds: str) -> None:
            web.add(method, path, partial(self._answer, page), roles=roles, kinds=(JSON, *kinds))

        add("GET", "/projections/any", partial(self._list, [*Mode]))
        add("GET", "/projections/all-non-transient", partial(self._list, [Mode.CONTINUOUS, Mode.ONE_TIME]))
        for kind, mode in _MODES.items():
            add("GET", f"/projections/{kind}", partial(self._list, [mode]))
            add("POST", f"/projections/{kind}", partial(self._create, mode), ANY_USER)
        if version.restarts_subsystems:
            web.add("POST", "/projections/restart", self._restart, roles=projections.managers, reads_json=True)
        here = "/projection/{name}"
        add("GET", here, lambda visit: as_json(self._describe(visit.parts["name"], visit)))
        add("GET", f"{here}/statistics", self._show_statistics)
        add("GET", f"{here}/state", partial(self._show_state, "state"))
        add("GET", f"{here}/result", partial(self._show_state, "result"))
        add("GET", f"{here}/query", self._show_query, see, _JAVASCRIPT)
        if version.web.messages["config"][0]:
            add("GET", f"{here}/config", self._show_config, see if see is ANYBODY else projections.managers)
        add("PUT", f"{here}/query", self._update)
        add("DELETE", here, self._delete)
        commands: dict[str, Callable[[str, Identity | None], None]] = {
            "enable": projections.enable,
            "disable": projections.disable,
            "abort": partial(projections.disable, with_checkpoint=False),
            "reset": projections.reset,
        }
        for name, act in commands.items():
            add("POST", f"{here}/command/{name}", partial(self._command, act))

    def _answer(self, page: Page, visit: PageRequest) -> Response | Later:
        try:
            return page(visit)
        except CommandRefused as error:
            return self._refuse(error)

    def _refuse(self, error: CommandRefused) -> Response:
        if error.refusal is Refusal.NOT_AUTHORIZED:
            return plain(401, str(error), ("www-authenticate", self._version.web.page_challenge))
        return plain(_STATUSES[error.refusal], str(error))

    # Showing

    def _list(self, modes: Collection[Mode], visit: PageRequest) -> Response:
        return as_json({"projections": [self._describe(name, visit) for name in self._projections.names(modes)]})

    def _show_statistics(self, visit: PageRequest) -> Response:
        return as_json({"projections": [self._describe(visit.parts["name"], visit)]})

    def _describe(self, name: str, visit: PageRequest) -> dict[str, Any]:
        here = self._url(name, visit)
        document = {
            **self._projections.figures(name),
            **(_CACHE if self._version.has_new_projections else {}),
            "statusUrl": here,
            "stateUrl": f"{here}/state",
            "resultUrl": f"{here}/result",
            "queryUrl": f"{here}/query%3Fconfig=yes",
            "resultStreamUrl": None,
            "enableCommandUrl": f"{here}/command/enable",
            "disableCommandUrl": f"{here}/command/disable",
        }
        return {key: value for key, value in document.items() if value is not None or self._version.web.writes_nulls}

    def _url(self, name: str, visit: PageRequest) -> str:
        return self._web.url(visit, f"/projection/{quote(name, safe='$')}")

    def _show_state(self, kind: str, visit: PageRequest) -> Response:
        """Show the state or the result of a partition. The standard projections have neither."""
        name = visit.parts["name"]
        found = self._projections.find(name)
        if isinstance(found, ProjectionState):
            commit, prepare = self._projections.standard.position_of(found)
            return plain(200, "", ("es-position", dump({"$c": commit, "$p": prepare}).decode()), kind=JSON)
        state, result = self._projections.read(name, visit.query.get("partition", ""))
        value = state if kind == "state" else result
        # Servers take a text for JSON.
        text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
        return plain(200, "" if value is None else text, kind=JSON)

    def _show_query(self, visit: PageRequest) -> Response:
        """Show a query, or with `config` the whole definition."""
        found = self._projections.find(visit.parts["name"])
        if isinstance(found, ProjectionState):
            definition, plan = Definition(found.query, SYSTEM, emits=found.emits), None
        else:
            definition, plan = found.definition, found.plan
        if not _flag(visit, "config"):
            return plain(200, definition.query, kind=_JAVASCRIPT)
        members = {
            "name": found.name,
            "query": definition.query,
            "emitEnabled": definition.emits,
            "trackEmittedStreams": definition.tracks_emitted,
            "checkpointsEnabled": definition.mode is not Mode.TRANSIENT,
            "type": definition.mode,
            "definition": plan and plan.document(),
            "outputConfig": {"resultStreamName": (plan and plan.result_stream) or stream_of(found.name, "result")},
        }
        return as_json(self._web.document("config", members, -1))

    def _show_config(self, visit: PageRequest) -> Response:
        found = self._projections.find(visit.parts["name"])
        emits = found.emits if isinstance(found, ProjectionState) else found.definition.emits
        return as_json(self._web.document("config", {"emitEnabled": emits, **CONFIG}))

    # Changing

    def _restart(self, _: PageRequest) -> Response:
        return as_json("Restarting") if self._projections.restarts.begin() else self._web.empty(400)

    def _create(self, mode: Mode, visit: PageRequest) -> Later:
        name = visit.query.get("name", "")
        if not name and mode is not Mode.CONTINUOUS:
            name = str(UUID(bytes=self._store.new_id(), version=4))
        assert visit.identity is not None
        emits = mode is not Mode.TRANSIENT and bool(_flag(visit, "emit"))
        definition = Definition(
            _query(visit),
            visit.identity,
            mode,
            is_enabled=_flag(visit, "enabled") is not False,
            emits=emits,
            tracks_emitted=emits and bool(_flag(visit, "trackemittedstreams")),
            handler_type=_parameter(visit, "type") or "JS",
            is_engine_2=self._version.has_new_projections and _parameter(visit, "engineversion") == str(ENGINE_2),
        )
        created = as_json(
            self._web.document("projections", {"name": name}), ("location", self._url(name, visit)), status=201
        )
        return partial(self._finish, partial(self._projections.create, name, definition), created)

    def _update(self, visit: PageRequest) -> Later:
        name = visit.parts["name"]
        update = partial(
            self._projections.update,
            name,
            visit.identity,
            _query(visit),
            emits=_flag(visit, "emit"),
            handler_type=_parameter(visit, "type"),
        )
        return partial(self._finish, update, self._done(name))

    async def _finish(self, command: Callable[[], Awaitable[None]], success: Response) -> Response:
        try:
            await command()
        except CommandRefused as error:
            return self._refuse(error)
        return success

    def _delete(self, visit: PageRequest) -> Response:
        self._projections.delete(
            visit.parts["name"],
            visit.identity,
            emitted=bool(_flag(visit, "deleteemittedstreams")),
            state=bool(_flag(visit, "deletestatestream")),
            checkpoint=bool(_flag(visit, "deletecheckpointstream")),
        )
        return self._done(visit.parts["name"])

    def _command(self, act: Callable[[str, Identity | None], None], visit: PageRequest) -> Response:
        act(visit.parts["name"], visit.identity)
        return self._done(visit.parts["name"])

    def _done(self, name: str) -> Response:
        return as_json(self._web.document("projections", {"name": name}))


def _query(visit: PageRequest) -> str:
    return visit.request.body.decode(errors="replace")


def _parameter(visit: PageRequest, name: str) -> str | None:
    """Return a parameter of the request, whose name may be in any case. None if it is missing."""
    return next((value for key, value in visit.query.items() if key.lower() == name), None)


def _flag(visit: PageRequest, name: str) -> bool | None:
    value = _parameter(visit, name)
    return None if value is None else value.lower() in ("true", "yes", "1")
