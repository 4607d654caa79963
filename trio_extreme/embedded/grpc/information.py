"""The services Gossip, Monitoring and ServerFeatures, which describe the node."""

from collections.abc import Iterable, Iterator, Mapping
from math import inf
from typing import Any

import trio

from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.events import TICKS_PER_MICROSECOND, set_uuid
from trio_extreme.embedded.web.node_pages import statistics_of
from trio_extreme.grpc.messages import METHODS

_FEATURES = {
    "PersistentSubscriptions": ["stream", "all"],
    "Streams/Read": ["position", "events"],
    "Streams/BatchAppend": ["deadline_duration"],
    "Projections/Create": ["track_emitted_streams"],
}
"""The optional features of a whole service, or of one method."""


async def read_gossip(core: Core, call: Call) -> None:
    await call.receive_only()
    cluster = call.method.response()
    for member in core.node.members():
        info = cluster.members.add(
            time_stamp=member.heard * TICKS_PER_MICROSECOND,
            state=member.state.name_at(core.store.version),
            is_alive=member.is_alive,
            http_end_point={"address": member.endpoints.host, "port": member.endpoints.http},
        )
        set_uuid(info.instance_id, member.instance.bytes_le, structured=True)
    await call.send_encoded([cluster.SerializeToString()])


async def send_statistics(core: Core, call: Call) -> None:
    """Send the figures of `/stats` periodically, until the client cancels."""
    request = await call.receive_only()
    while True:
        await call.send(stats=dict(_flatten(statistics_of(core.service, core.node))))
        # For the timers of .NET, a period of 0 means only once.
        await trio.sleep(request.refresh_time_period_in_ms / 1000 or inf)


def _flatten(figures: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield each figure with its path as its name, such as "es-checksum"."""
    for name, value in figures.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{name}-")
        else:
            yield prefix + name, str(value)


async def list_methods(names: Iterable[str], core: Core, call: Call) -> None:
    await call.receive_only()
    methods = []
    for name in names:
        _, service, method = METHODS[name].path.lower().split("/")
        features = _FEATURES.get(name) or _FEATURES.get(name.partition("/")[0])
        methods.append({"method_name": method, "service_name": service, "features": features})
    await call.send(methods=methods, event_store_server_version=core.store.version.name)


HANDLERS: Handlers = {"Gossip/Read": read_gossip, "Monitoring/Stats": send_statistics}
