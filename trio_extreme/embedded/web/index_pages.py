"""The pages that define and delete user-defined indexes, as the source of server 26.0 has them.

The node stores a definition in the same streams as a server, so that copies and backups meet those streams. It cannot
build such an index, and therefore accepts only one that is not started.
"""

import json
import re
from typing import Any

from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.metadata import dump
from trio_extreme.embedded.storage.store import OwnEvent
from trio_extreme.embedded.web.http import ANY_USER, PageRequest, Web, as_json
from trio_extreme.grpc.calls import Status
from trio_extreme.net.http import Response

_INDEX = "$UserIndex-"
_ALL_INDEXES = "$all-indexes"
_CREATED = "$IndexCreated"
_DELETED = "$IndexDeleted"
_NAME = re.compile(r"[a-z0-9_-]+")
_MANAGERS = frozenset((ADMINS, OPERATORS))
_HTTP_STATUSES = {
    Status.INVALID_ARGUMENT: 400,
    Status.NOT_FOUND: 404,
    Status.ALREADY_EXISTS: 409,
    Status.UNIMPLEMENTED: 501,
}


class IndexPages:
    """The pages below `/v2/indexes`."""

    def __init__(self, service: Service, web: Web) -> None:
        self._store = service.store
        self._hub = service.hub
        here = "/v2/indexes/{name}"
        web.add("POST", here, self._create, roles=_MANAGERS, reads_json=True)
        web.add("GET", here, self._show, roles=ANY_USER)
        web.add("DELETE", here, self._delete, roles=_MANAGERS)

    def _create(self, page_request: PageRequest) -> Response:
        name = page_request.parts["name"]
        members = _parse(page_request.request.body)
        if members is None or not _NAME.fullmatch(name):
            text = "An index needs a JSON object, and a name of lowercase letters, digits, underscores and hyphens"
            return _refuse(Status.INVALID_ARGUMENT, text)
        if members.get("start") is not False:
            return _refuse(Status.UNIMPLEMENTED, 'The embedded node cannot build this index; pass "start": false')
        wanted = {"name": name, "filter": members.get("filter", ""), "fields": members.get("fields", [])}
        stored = self._find(name)
        if stored is None:
            self._write(name, _CREATED, wanted)
        elif stored != wanted:
            return _refuse(Status.ALREADY_EXISTS, f"Index '{name}' already exists")
        return as_json({})

    def _show(self, page_request: PageRequest) -> Response:
        name = page_request.parts["name"]
        stored = self._find(name)
        return _missing(name) if stored is None else as_json({"index": stored | {"state": "INDEX_STATE_STOPPED"}})

    def _delete(self, page_request: PageRequest) -> Response:
        name = page_request.parts["name"]
        if self._store.last_number(_INDEX + name) < 0:
            return _missing(name)
        if self._find(name) is not None:
            self._write(name, _DELETED, {"name": name})
        return as_json({})

    def _find(self, name: str) -> dict[str, Any] | None:
        """Return the definition of an index. As on servers, only its stream counts, whoever has written it."""
        for record in reversed(self._store.records(_INDEX + name)):
            if record.type in (_CREATED, _DELETED):
                return _parse(record.event.data) if record.type == _CREATED else None
        return None

    def _write(self, name: str, type: str, members: dict[str, Any]) -> None:
        events = [OwnEvent(stream, type, dump(members), is_json=True) for stream in (_INDEX + name, _ALL_INDEXES)]
        self._hub.publish(self._store.emit(events))


def _parse(data: bytes) -> dict[str, Any] | None:
    """Return a JSON object, with its keys in lower case, because servers accept any case."""
    try:
        members = json.loads(data)
    except ValueError, RecursionError:
        return None
    return {key.lower(): value for key, value in members.items()} if isinstance(members, dict) else None


def _missing(name: str) -> Response:
    return _refuse(Status.NOT_FOUND, f"Index '{name}' does not exist")


def _refuse(status: Status, text: str) -> Response:
    return as_json({"code": status, "message": text, "details": []}, status=_HTTP_STATUSES[status])
