"""The services Gossip, Monitoring and ServerFeatures, which describe the node."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import trio

from trio_extreme.embedded.cluster.gossip import Member
from trio_extreme.embedded.grpc.calls import Call, Methods
from trio_extreme.embedded.grpc.core import Core
from trio_extreme.embedded.grpc.events import set_uuid
from trio_extreme.embedded.web.node_pages import statistics_of
from trio_extreme.grpc.messages import gossip, monitoring, server_features, shared

_FEATURES = {
    "persistent_subscriptions": ["stream", "all"],
    "read": ["position", "events"],
    "batchappend": ["deadline_duration"],
}
"""The optional features of a whole service, or of one method of Streams."""
_TICKS = 10
"""Ticks in a microsecond."""


class Gossip:
    """The nodes of a cluster, as this one knows them. Reading them needs no rights."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.methods: Methods = {"Read": self.read}

    async def read(self, call: Call) -> None:
        """Return all nodes."""
        await call.receive_only(shared.Empty)
        members = [self._describe(member) for member in self._core.subject.members()]
        await call.send(gossip.ClusterInfo(members=members))

    def _describe(self, member: Member) -> Any:
        info = gossip.MemberInfo(
            time_stamp=member.heard * _TICKS,
            state=gossip.MemberInfo.VNodeState.Value(member.state.name_at(self._core.store.version)),
            is_alive=member.is_alive,
            http_end_point=gossip.EndPoint(address=member.endpoints.host, port=member.endpoints.http),
        )
        set_uuid(info.instance_id, member.instance.bytes_le, structured=True)
        return info


class Monitoring:
    """The figures that `/stats` has too."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.methods: Methods = {"Stats": self.send_statistics}

    async def send_statistics(self, call: Call) -> None:
        """Send the statistics periodically, until the client cancels."""
        request = await call.receive_only(monitoring.StatsReq)
        while True:
            figures = dict(_flatten(statistics_of(self._core.service, self._core.subject)))
            await call.send(monitoring.StatsResp(stats=figures))
            await trio.sleep(request.refresh_time_period_in_ms / 1000)


def _flatten(figures: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield each figure with its path as its name, such as "es-checksum"."""
    for name, value in figures.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{name}-")
        else:
            yield prefix + name, str(value)


class ServerFeatures:
    """Which methods there are. `services` has them by the names of services."""

    def __init__(self, core: Core, services: Mapping[str, Mapping[str, object]]) -> None:
        self._core = core
        self._services = services
        self.methods: Methods = {"GetSupportedMethods": self.list_methods}

    async def list_methods(self, call: Call) -> None:
        """Return all methods, in lower case, and the server's version."""
        await call.receive_only(shared.Empty)
        found = [
            server_features.SupportedMethod(
                method_name=method.lower(),
                service_name=service.lower(),
                features=_FEATURES.get(service.split(".")[-2])
                or (_FEATURES.get(method.lower(), []) if service.endswith("Streams") else []),
            )
            for service, methods in self._services.items()
            for method in methods
        ]
        version = self._core.store.version.name
        await call.send(server_features.SupportedMethods(methods=found, event_store_server_version=version))
