"""The pages about the node itself: its gossip, health, version, statistics and scavenges.

See docs/internals/protocol.md, 5.
"""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol
from xml.sax.saxutils import escape

import trio

from trio_extreme.embedded.cluster.gossip import Endpoints, Member, encode_gossip, encode_time
from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS
from trio_extreme.embedded.requests.clients import Client, NeverAnswered
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.web.http import (
    ANY_KIND,
    ANY_USER,
    ANYBODY,
    JSON,
    TEXT,
    XML,
    Later,
    PageRequest,
    Web,
    as_json,
    plain,
)
from trio_extreme.net.http import Response

_REQUEST_TIMEOUT = 10.0
"""Seconds after which the web interface gives up a request."""
_PING = "Ping request successfully handled"


class Traffic(NamedTuple):
    """The addresses, client name and byte counts of one connection."""

    peer: str
    here: str
    name: str
    received: int
    sent: int
    unsent: int
    is_secure: bool = False


class NodeInfo(Protocol):
    """The part of `Node` that these pages describe."""

    started: int

    @property
    def endpoints(self) -> Endpoints: ...
    @property
    def web_address(self) -> str: ...
    def members(self) -> Iterable[Member]: ...
    def peer_of(self, client: Client) -> str: ...
    def traffic(self) -> Sequence[Traffic]: ...
    def traffic_of_all(self) -> tuple[int, int]: ...


class NodePages:
    """The pages about one node. `/gossip` answers only if `gossips` is true."""

    def __init__(self, service: Service, node: NodeInfo, web: Web, *, gossips: bool) -> None:
        self._service = service
        self._version = service.store.version
        self._node = node
        self._web = web
        kinds = (JSON, TEXT, XML)
        # By default, a single server before 20.6 never answers this.
        web.add("GET", "/gossip", self.gossip if gossips else _never_answer, kinds=kinds, reads_log=False)
        web.add("GET", "/info", self.info, kinds=kinds, reads_log=False)
        web.add("GET", "/ping", self.ping, kinds=kinds, reads_log=False)
        web.add("GET", "/", partial(self._redirect, "index.html"), reads_log=False)
        web.add("GET", "/projections", partial(self._redirect, "projections.htm"), reads_log=False)
        for_statistics = ANYBODY if self._version.has_public_statistics else ANY_USER
        web.add("GET", "/stats", lambda _: as_json(statistics_of(service, node)), roles=for_statistics)
        web.add("GET", "/stats/tcp", self.connections, roles=for_statistics)
        web.add("GET", "/stats/replication", _never_answer, roles=for_statistics)
        web.add("GET", "/streams/{stream}", self.stream, roles=ANY_USER)
        for_operators = frozenset((ADMINS, OPERATORS))
        if self._version.has_scavenge_points:
            web.add("GET", "/admin/scavenge/current", self.current_scavenge, roles=for_operators, reads_log=False)
        if self._version.shows_last_scavenge:
            web.add("GET", "/admin/scavenge/last", self.last_scavenge, roles=for_operators, reads_log=False)
        if self._version.stops_scavenges:
            web.add("DELETE", "/admin/scavenge/{id}", self.stop_scavenge, roles=for_operators, reads_log=False)
            # Otherwise the two pages above would answer 405 in the versions that lack them.
            web.add("GET", "/admin/scavenge/{id}", lambda _: web.empty(404), reads_log=False)
        if web.rules.has_health_check:
            is_new = web.rules.has_new_health_check
            for method in ("GET", "HEAD"):
                web.add(method, "/health/live", self.health, kinds=(ANY_KIND,), reads_log=False, checks_login=is_new)
            if is_new:
                web.add("POST", "/health/live", lambda _: web.empty(404), kinds=(ANY_KIND,), reads_log=False)

    def health(self, visit: PageRequest) -> Response:
        """Answer 204 once the node is ready, and 503 before."""
        if self._service.state is State.INITIALIZING:
            return self._web.empty(503)
        wanted = visit.query.get("liveCode", "") if self._web.rules.has_new_health_check else ""
        return self._web.empty(int(wanted) if re.fullmatch("[2-5][0-9][0-9]", wanted) else 204)

    def gossip(self, visit: PageRequest) -> Response:
        document = encode_gossip(self._node.members(), self._node.endpoints, self._version)
        kind = visit.content_type
        return _as_xml("ClusterInfoDto", document) if kind == XML else as_json(document, kind=kind)

    def info(self, visit: PageRequest) -> Response:
        projects = self._service.projections is not None
        state = self._service.state.name_at(self._version).lower()
        document: dict[str, Any] = {"esVersion": f"{self._version.name}.0", "state": state}
        is_new = self._web.rules.shows_db_version
        if is_new:
            document = {"dbVersion": document["esVersion"], **document}
        if self._version.shows_features:
            document["features"] = {"projections": projects, "userManagement": True, "atomPub": False}
            document["authentication"] = {"type": "internal", "properties": [] if is_new else None}
        else:
            document["projectionsMode"] = "System" if projects else "None"
        # Servers send JSON for every content type.
        return as_json(document, kind=visit.content_type)

    def ping(self, visit: PageRequest) -> Response:
        if visit.content_type == TEXT:
            return plain(200, f"Text: {_PING}")
        if visit.content_type == XML:
            return _as_xml("TextMessage", {"Text": _PING})
        return as_json(self._web.document("ping", {"text": _PING}))

    def current_scavenge(self, _: PageRequest) -> Response:
        scavenging = self._service.scavenging
        return as_json(_describe_scavenge(scavenging.id if scavenging.is_running else ""))

    def last_scavenge(self, _: PageRequest) -> Response:
        scavenging = self._service.scavenging
        return as_json(_describe_scavenge(scavenging.id) | {"scavengeResult": scavenging.result})

    def stop_scavenge(self, visit: PageRequest) -> Later:
        return partial(self._stop_scavenge, visit.parts["id"])

    async def _stop_scavenge(self, id: str) -> Response:
        scavenging = self._service.scavenging
        stopped = None
        with trio.move_on_after(_REQUEST_TIMEOUT) as waiting:
            stopped = await scavenging.stop_by_id(id)
        if waiting.cancelled_caught:
            return self._web.empty(408)
        if stopped:
            return as_json(stopped)
        if scavenging.is_running and self._version.names_running_scavenge:
            return as_json(scavenging.id, status=404)
        return self._web.empty(404)

    def _redirect(self, page: str, _: PageRequest) -> Response:
        return plain(302, "Moved", ("location", f"{self._node.web_address}/web/{page}"))

    def stream(self, visit: PageRequest) -> Response:
        """`/streams/NAME`: 200 if the stream exists. Servers also show its events."""
        store, stream = self._service.store, visit.parts["stream"]
        exists = store.last_number(stream) >= 0 and not store.is_soft_deleted(stream)
        return as_json({"streamId": stream}) if exists else self._web.empty(404)

    def connections(self, _: PageRequest) -> Response:
        return as_json([_describe_connection(traffic) for traffic in self._node.traffic()])


def statistics_of(service: Service, node: NodeInfo) -> dict[str, Any]:
    """Return the document of `/stats`: the statistics of a server that also apply to the node."""
    end = service.store.log.end
    received, sent = node.traffic_of_all()
    traffic = node.traffic()
    tcp = {
        "connections": len(traffic),
        "receivedBytesTotal": received,
        "sentBytesTotal": sent,
        "pendingSend": sum(one.unsent for one in traffic),
    }
    process = {"startTime": encode_time(node.started), "id": os.getpid(), "tcp": tcp}
    return {"proc": process, "es": {"checksum": end, "checksumNonFlushed": end}}


def _never_answer(_: PageRequest) -> Response:
    raise NeverAnswered


def _as_xml(name: str, document: Mapping[str, Any]) -> Response:
    """Return a page of XML as .NET writes it."""
    spaces = 'xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xmlns:xsd="http://www.w3.org/2001/XMLSchema"'
    text = f'<?xml version="1.0" encoding="utf-8"?><{name} {spaces}>{_elements(document)}</{name}>'
    return plain(200, text, kind=XML)


def _elements(value: object) -> str:
    if isinstance(value, dict):
        named = ((name[0].upper() + name[1:], inner) for name, inner in value.items())
        return "".join(f"<{name}>{_elements(inner)}</{name}>" for name, inner in named)
    if isinstance(value, list):
        return "".join(f"<MemberInfoDto>{_elements(inner)}</MemberInfoDto>" for inner in value)
    return escape(str(value).lower() if isinstance(value, bool) else str(value))


def _describe_scavenge(id: str) -> dict[str, str]:
    return {"scavengeId": id, "scavengeLink": id and f"/admin/scavenge/{id}"}


def _describe_connection(traffic: Traffic) -> dict[str, Any]:
    return {
        "remoteEndPoint": traffic.peer,
        "localEndPoint": traffic.here,
        "clientConnectionName": traffic.name,
        "totalBytesSent": traffic.sent,
        "totalBytesReceived": traffic.received,
        "pendingSendBytes": traffic.unsent,
        "pendingReceivedBytes": 0,
        "isExternalConnection": True,
        "isSslConnection": traffic.is_secure,
    }
