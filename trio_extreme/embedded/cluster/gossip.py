"""The reply to `/gossip` about the nodes of a cluster, as each server writes it (docs/internals/protocol.md, 5)."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple
from uuid import UUID

from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.versions import ServerVersion

_1970 = datetime(1970, 1, 1, tzinfo=UTC)


class Endpoints(NamedTuple):
    """The address of a node. A port of 0 means that there is none."""

    host: str
    tcp: int
    http: int
    #: The port for TCP over TLS.
    secure_tcp: int = 0


class Epoch(NamedTuple):
    """The time of one master: where its part of the log begins, how many masters came before it, and its id."""

    position: int
    number: int
    id: UUID


class Member(NamedTuple):
    """One node, as another one knows it."""

    instance: UUID
    #: When this was true, in microseconds since 1970.
    heard: int
    state: State
    endpoints: Endpoints
    #: The positions of its last record and of the next one.
    last: int
    end: int
    epoch: Epoch
    is_alive: bool = True


def as_seed(member: Member, host: str, state: State) -> Member:
    """Return the entry for a gossip seed that leads to this member, under a host that no node advertises."""
    endpoints = member.endpoints._replace(host=host)
    return member._replace(instance=UUID(int=0), state=state, endpoints=endpoints, last=-1, end=-1)


def encode_gossip(members: Iterable[Member], speaker: Endpoints, version: ServerVersion) -> dict[str, Any]:
    """Return what the node at `speaker` replies."""
    encoded = [_encode_member(member, version) for member in members]
    return {"members": encoded, "serverIp": speaker.host, "serverPort": speaker.http}


def _encode_member(member: Member, version: ServerVersion) -> dict[str, Any]:
    host, tcp, http, secure_tcp = member.endpoints
    if version.has_one_http_endpoint:
        web = {"httpEndPointIp": host, "httpEndPointPort": http}
    else:
        # Real nodes answer this request on both ports. This node has only one.
        web = {"internalHttpIp": host, "internalHttpPort": http, "externalHttpIp": host, "externalHttpPort": http}
    fields = {
        "instanceId": str(member.instance),
        "timeStamp": encode_time(member.heard),
        "state": member.state.name_at(version),
        "isAlive": member.is_alive,
        # The nodes are in one process and need no internal ports.
        "internalTcpIp": host,
        "internalTcpPort": 0,
        "internalSecureTcpPort": 0,
        "externalTcpIp": host,
        "externalTcpPort": tcp,
        "externalSecureTcpPort": secure_tcp,
        **web,
        "lastCommitPosition": member.last,
        "writerCheckpoint": member.end,
        "chaserCheckpoint": member.end,
        "epochPosition": member.epoch.position,
        "epochNumber": member.epoch.number,
        "epochId": str(member.epoch.id),
        "nodePriority": 0,
    }
    if version.has_one_http_endpoint:
        fields["isReadOnlyReplica"] = "ReadOnly" in member.state.name_at(version)
    if version.gossips_version:
        fields["esVersion"] = f"{version.name}.0"
    return fields


def encode_time(microseconds: int, *, zone: str = "Z") -> str:
    """Return a time as .NET writes it: without zeros at the end of the fraction."""
    text = (_1970 + timedelta(microseconds=microseconds)).strftime("%Y-%m-%dT%H:%M:%S.%f")
    return text.rstrip("0").rstrip(".") + zone
